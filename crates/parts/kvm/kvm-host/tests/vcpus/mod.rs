//! A host's duties to its vCPUs, and the hooks on their threads.

use std::sync::{Arc, Mutex};
use std::{io, thread};

use kvm_bindings::{
    KVM_GUESTDBG_ENABLE, KVM_GUESTDBG_SINGLESTEP, Msrs, kvm_guest_debug, kvm_msr_entry,
};
use kvm_host::{Error, VcpuHooks, VcpuThreads, vcpu};
use kvm_ioctls::{VcpuExit, VcpuFd};
use vm_memory::{Bytes, GuestAddress};

use crate::create_vm;

fn msr(index: u32, data: u64) -> Msrs {
    let entry = kvm_msr_entry {
        index,
        data,
        ..kvm_msr_entry::default()
    };
    Msrs::from_entries(&[entry]).unwrap()
}

#[test]
fn boot_msrs_enable_fast_strings_and_write_back() {
    let (_, _, _slots, _irqchip, vcpu) = create_vm();
    assert_eq!(vcpu.set_msrs(&msr(0x1a0, 0x1800)), Ok(1));
    vcpu::set_boot_msrs(&vcpu).unwrap();
    for (index, expected) in [(0x1a0, 0x1801), (0x2ff, 0x806)] {
        let mut read = msr(index, 0);
        assert_eq!(vcpu.get_msrs(&mut read), Ok(1));
        assert_eq!(read.as_slice()[0].data, expected);
    }
}

#[test]
fn resumed_guest_finds_the_pause_in_its_kvmclock() {
    let (_, ram, _slots, irqchip, vcpu) = create_vm();
    // `mov byte [0x900], 1; hlt`
    let code = [0xc6, 0x06, 0x00, 0x09, 0x01, 0xf4_u8];
    ram.write_obj(code, GuestAddress(0x800)).unwrap();
    // MSR_KVM_SYSTEM_TIME_NEW enables the clock at 0x2000. Its flags are at offset 29.
    assert_eq!(vcpu.set_msrs(&msr(0x4b56_4d01, 0x2001)), Ok(1));
    let threads = VcpuThreads::start(vec![vcpu], &Arc::default(), &irqchip).unwrap();
    while ram.read_obj::<u8>(GuestAddress(0x900)).unwrap() == 0 {
        thread::yield_now();
    }
    threads.stop().unwrap();
    let flags: u8 = ram.read_obj(GuestAddress(0x2000 + 29)).unwrap();
    assert_eq!(flags & 2, 2, "PVCLOCK_GUEST_STOPPED");
}

/// Steps through three instructions, and records the thread and the address after each.
#[derive(Default)]
struct Stepping(Mutex<Vec<String>>);

impl VcpuHooks for Stepping {
    fn before_run(&self, _: usize, vcpu: &mut VcpuFd) -> io::Result<()> {
        let name = thread::current().name().unwrap().into();
        self.0.lock().unwrap().push(name);
        Ok(vcpu.set_guest_debug(&kvm_guest_debug {
            control: KVM_GUESTDBG_ENABLE | KVM_GUESTDBG_SINGLESTEP,
            ..kvm_guest_debug::default()
        })?)
    }

    fn handle_exit(&self, _: usize, exit: VcpuExit<'_>) -> Result<(), Error> {
        match exit {
            VcpuExit::Debug(step) if step.pc < 0x804 => {
                self.0.lock().unwrap().push(format!("{:x}", step.pc));
                Ok(())
            }
            other => Err(Error::unhandled(&other)),
        }
    }
}

struct Failing;

impl VcpuHooks for Failing {
    fn before_run(&self, _: usize, _: &mut VcpuFd) -> io::Result<()> {
        Err(io::Error::other("no filter"))
    }
}

fn run_nops(hooks: &Arc<dyn VcpuHooks>) -> Error {
    let (_, ram, _slots, irqchip, vcpu) = create_vm();
    ram.write_obj([0x90_u8; 8], GuestAddress(0x800)).unwrap();
    let threads = VcpuThreads::start_with_hooks(vec![vcpu], &Arc::default(), &irqchip, hooks);
    let threads = threads.unwrap();
    while !threads.has_ended() {
        thread::yield_now();
    }
    threads.stop().unwrap_err()
}

#[test]
fn hooks_prepare_the_thread_and_handle_other_exits() {
    let hooks = Arc::new(Stepping::default());
    assert!(matches!(run_nops(&(hooks.clone() as _)), Error::Exit(_)));
    assert_eq!(*hooks.0.lock().unwrap(), ["vcpu 0", "801", "802", "803"]);
}

#[test]
fn failed_hook_ends_the_thread() {
    let error = run_nops(&(Arc::new(Failing) as _));
    assert_eq!(error.to_string(), "cannot prepare a vCPU thread: no filter");
}
