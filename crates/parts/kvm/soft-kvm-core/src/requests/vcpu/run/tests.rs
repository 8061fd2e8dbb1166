use std::thread;

use crate::devices::irqchip::Access;
use crate::{CopiedArgument, RunPage, Vm, codes};

#[test]
fn second_sipi_leaves_no_pending_event() {
    const COMMAND: u64 = 0xfee0_0300;
    let vm = Vm::new();
    let none = CopiedArgument::new(Vec::new(), Vec::new());
    vm.ioctl(codes::CREATE_IRQCHIP, none.argument()).unwrap();
    let [_, second] = [0, 1].map(|id| vm.create_vcpu(id, RunPage::anonymous().unwrap()).unwrap());
    let send = |command: u32| {
        let mut irqchip = vm.irqchip().unwrap();
        irqchip.access_mmio(COMMAND + 16, 0, Access::Write(&[0, 0, 0, 1]));
        irqchip.access_mmio(COMMAND, 0, Access::Write(&command.to_le_bytes()));
    };
    let has_event = || vm.irqchip().unwrap().has_event(1, true);
    let is_started = || second.is_started(&mut second.handle.lock());
    assert!(!is_started());
    for command in [0x4500, 0x4608, 0x4608] {
        send(command);
        assert!(has_event());
        assert_eq!(is_started(), command != 0x4500);
        assert!(!has_event(), "{command:#x} was consumed");
    }
}

#[test]
fn cpu_model_is_fixed_after_first_run() {
    let vm = Vm::new();
    let vcpu = vm.create_vcpu(0, RunPage::anonymous().unwrap()).unwrap();
    let model = || vcpu.handle.lock().cpuid.clone();
    let first = model();
    // Setting an empty CPUID list after the first run succeeds without effect, because no entries
    // were set before.
    vcpu.handle.lock().has_run = true;
    assert_eq!(vcpu.set_cpuid(&mut vcpu.handle.lock(), Vec::new()), Ok(0));
    assert_eq!(model(), first);
    vcpu.handle.lock().has_run = false;
    assert_eq!(vcpu.set_cpuid(&mut vcpu.handle.lock(), Vec::new()), Ok(0));
    assert_ne!(model(), first);
}

#[test]
fn waiter_gets_the_vcpu_before_the_next_time_slice() {
    let vm = Vm::new();
    let file = vm.create_vcpu(0, RunPage::anonymous().unwrap()).unwrap();
    let handle = &file.handle;
    for _ in 0..100 {
        thread::scope(|scope| {
            let mut vcpu = handle.lock();
            vcpu.has_run = false;
            scope.spawn(|| handle.lock().has_run = true);
            // The waiter has only just started to wait, so it is probably not parked yet.
            while !handle.has_waiters() {
                thread::yield_now();
            }
            handle.serve_waiters(&mut vcpu);
            assert!(vcpu.has_run);
        });
    }
}
