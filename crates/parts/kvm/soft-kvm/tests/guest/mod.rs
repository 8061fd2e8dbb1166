//! A real-mode test guest, driven through `kvm-ioctls`.

use kvm_bindings::kvm_userspace_memory_region;
use kvm_ioctls::{Kvm, VcpuExit, VcpuFd, VmFd};
use soft_kvm as _;

pub(crate) const CODE: u64 = 0x1000;
pub(crate) const BYTES: usize = 0x4000;

/// A real-mode guest with a little RAM; all other addresses are MMIO.
pub(crate) struct Guest {
    pub(crate) vcpu: VcpuFd,
    pub(crate) vm: VmFd,
    pub(crate) memory: Box<Memory>,
}

#[repr(align(4096))]
pub(crate) struct Memory(pub(crate) [u8; BYTES]);

impl Guest {
    pub(crate) fn new(code: &[u8]) -> Self {
        Self::from_vm_fd(Kvm::new().unwrap().create_vm().unwrap(), code)
    }

    /// Like [`Self::new`], with `KVM_CREATE_IRQCHIP`.
    pub(crate) fn with_irqchip(code: &[u8]) -> Self {
        let vm = Kvm::new().unwrap().create_vm().unwrap();
        vm.create_irq_chip().unwrap();
        Self::from_vm_fd(vm, code)
    }

    fn from_vm_fd(vm: VmFd, code: &[u8]) -> Self {
        let mut memory = Box::new(Memory([0; BYTES]));
        memory.0[..code.len()].copy_from_slice(code);
        set_slot(&vm, 0, CODE, &memory, 0);
        let vcpu = vm.create_vcpu(0).unwrap();
        let mut sregs = vcpu.get_sregs().unwrap();
        (sregs.cs.base, sregs.cs.selector) = (0, 0);
        vcpu.set_sregs(&sregs).unwrap();
        let mut registers = vcpu.get_regs().unwrap();
        (registers.rip, registers.rsp, registers.rflags) = (CODE, 0x3000, 2);
        (registers.rdx, registers.rax) = (0x3f8, 1);
        vcpu.set_regs(&registers).unwrap();
        Self { vcpu, vm, memory }
    }

    pub(crate) fn rip(&self) -> u64 {
        self.vcpu.get_regs().unwrap().rip
    }

    pub(crate) fn rax(&self) -> u64 {
        self.vcpu.get_regs().unwrap().rax
    }

    /// Runs to a PIO or MMIO read, supplies `bytes`, and returns the address.
    #[track_caller]
    pub(crate) fn complete_read(&mut self, bytes: &[u8]) -> u64 {
        match self.vcpu.run().unwrap() {
            VcpuExit::IoIn(port, data) => {
                data.copy_from_slice(bytes);
                port.into()
            }
            VcpuExit::MmioRead(address, data) => {
                data.copy_from_slice(bytes);
                address
            }
            other => panic!("not a read: {other:?}"),
        }
    }

    #[track_caller]
    pub(crate) fn expect_write(&mut self) -> (u64, Vec<u8>) {
        match self.vcpu.run().unwrap() {
            VcpuExit::IoOut(port, data) => (port.into(), data.to_vec()),
            VcpuExit::MmioWrite(address, data) => (address, data.to_vec()),
            other => panic!("not a write: {other:?}"),
        }
    }

    #[track_caller]
    pub(crate) fn expect_halt(&mut self) {
        let exit = self.vcpu.run().unwrap();
        assert!(matches!(exit, VcpuExit::Hlt), "{exit:?}");
    }
}

/// Maps `memory` at guest address `at`. The memory must outlive the VM.
pub(crate) fn set_slot(vm: &VmFd, slot: u32, at: u64, memory: &Memory, flags: u32) {
    let region = kvm_userspace_memory_region {
        slot,
        flags,
        guest_phys_addr: at,
        memory_size: BYTES as u64,
        userspace_addr: memory.0.as_ptr() as u64,
    };
    // SAFETY: the caller upholds this function's contract.
    unsafe { vm.set_user_memory_region(region) }.unwrap();
}
