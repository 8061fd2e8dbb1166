//! Tests of `KVM_SET_GUEST_DEBUG`.

use kvm_bindings::{
    KVM_GUESTDBG_ENABLE, KVM_GUESTDBG_SINGLESTEP, KVM_GUESTDBG_USE_HW_BP, KVM_GUESTDBG_USE_SW_BP,
    kvm_guest_debug,
};
use kvm_ioctls::VcpuExit;

use crate::guest::{CODE, Guest};

/// Runs to a debug exit, and returns its exception, DR6 and address.
#[track_caller]
fn run_to_debug_exit(guest: &mut Guest) -> (u32, u64, u64) {
    match guest.vcpu.run().unwrap() {
        VcpuExit::Debug(debug) => (debug.exception, debug.dr6, debug.pc),
        other => panic!("not a debug exit: {other:?}"),
    }
}

/// Sets hardware breakpoint `number`; `fields` holds its LEN and R/W bits for DR7.
fn set_hardware_breakpoint(guest: &Guest, number: usize, address: u64, fields: u64) {
    let mut debug = kvm_guest_debug {
        control: KVM_GUESTDBG_ENABLE | KVM_GUESTDBG_USE_HW_BP,
        ..Default::default()
    };
    debug.arch.debugreg[number] = address;
    debug.arch.debugreg[7] = 2 << (2 * number) | fields << (16 + 4 * number);
    guest.vcpu.set_guest_debug(&debug).unwrap();
}

#[test]
fn single_step_causes_debug_exit() {
    // inc ax; inc ax; hlt
    let mut guest = Guest::new(&[0x40, 0x40, 0xf4]);
    let steps = kvm_guest_debug {
        control: KVM_GUESTDBG_ENABLE | KVM_GUESTDBG_SINGLESTEP,
        ..Default::default()
    };
    guest.vcpu.set_guest_debug(&steps).unwrap();
    for at in [1, 2] {
        assert_eq!(run_to_debug_exit(&mut guest), (1, 0xffff_4ff0, CODE + at));
        assert_eq!((guest.rip(), guest.rax()), (CODE + at, 1 + at));
    }
}

#[test]
fn int3_causes_debug_exit() {
    // inc ax; int3; hlt
    let mut guest = Guest::new(&[0x40, 0xcc, 0xf4]);
    let breakpoints = kvm_guest_debug {
        control: KVM_GUESTDBG_ENABLE | KVM_GUESTDBG_USE_SW_BP,
        ..Default::default()
    };
    guest.vcpu.set_guest_debug(&breakpoints).unwrap();
    assert_eq!(run_to_debug_exit(&mut guest), (3, 0xffff_0ff0, CODE + 1));
    let mut registers = guest.vcpu.get_regs().unwrap();
    registers.rip += 1;
    guest.vcpu.set_regs(&registers).unwrap();
    guest.expect_halt();
}

#[test]
fn hardware_breakpoints_stop_before_execution_and_after_writes() {
    // inc ax; inc ax; mov [0x2000], ax; mov bx, [0x2000]; hlt
    let mut guest = Guest::new(&[0x40, 0x40, 0xa3, 0x00, 0x20, 0x8b, 0x1e, 0x00, 0x20, 0xf4]);
    set_hardware_breakpoint(&guest, 2, CODE + 1, 0);
    for _ in 0..2 {
        assert_eq!(
            run_to_debug_exit(&mut guest),
            (1, 0xffff_0ff4, CODE + 1),
            "each time"
        );
    }
    // Two-byte watchpoints: first on writes, then on any access.
    for (number, kind, at) in [(1, 0b0101, 5), (3, 0b0111, 9)] {
        set_hardware_breakpoint(&guest, number, 0x2000, kind);
        assert_eq!(
            run_to_debug_exit(&mut guest),
            (1, 0xffff_0ff0 | 1 << number, CODE + at)
        );
    }
    let none = kvm_guest_debug::default();
    guest.vcpu.set_guest_debug(&none).unwrap();
    guest.expect_halt();
}
