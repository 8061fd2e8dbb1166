//! MSR exits, exception injection, hypercalls and irqchip state.

use kvm_bindings::{
    KVM_CAP_X86_USER_SPACE_MSR, KVM_IRQCHIP_PIC_SLAVE, KVM_MP_STATE_RUNNABLE,
    KVM_MSR_EXIT_REASON_FILTER, KVM_MSR_EXIT_REASON_UNKNOWN, Msrs, kvm_enable_cap, kvm_irqchip,
    kvm_mp_state, kvm_msr_entry,
};
use kvm_ioctls::{
    Kvm, MsrExitReason, MsrFilterDefaultAction, MsrFilterRange, MsrFilterRangeFlags, VcpuExit,
};

use crate::guest::{BYTES, CODE, Guest, Memory, set_slot};

const TSC_ADJUST: u32 = 0x3b;

/// Points all exception vectors at a HLT at 0x1800.
fn catch_exceptions(guest: &mut Guest) {
    let mut sregs = guest.vcpu.get_sregs().unwrap();
    sregs.idt.base = 0x2000;
    guest.vcpu.set_sregs(&sregs).unwrap();
    for entry in guest.memory.0[0x1000..0x1080].as_chunks_mut::<4>().0 {
        entry.copy_from_slice(&[0x00, 0x18, 0, 0]);
    }
    guest.memory.0[0x800] = 0xf4;
}

fn enable_msr_exits(guest: &Guest, reasons: u32) {
    let mut capability = kvm_enable_cap {
        cap: KVM_CAP_X86_USER_SPACE_MSR,
        ..Default::default()
    };
    capability.args[0] = reasons.into();
    guest.vm.enable_cap(&capability).unwrap();
}

#[test]
fn filtered_msr_exits_to_vmm() {
    // mov ecx, 0x3b; rdmsr; inc ax; wrmsr; hlt
    let mut guest = Guest::new(&[
        0x66, 0xb9, 0x3b, 0, 0, 0, 0x0f, 0x32, 0x40, 0x0f, 0x30, 0xf4,
    ]);
    catch_exceptions(&mut guest);
    let range = MsrFilterRange {
        flags: MsrFilterRangeFlags::READ | MsrFilterRangeFlags::WRITE,
        base: TSC_ADJUST,
        msr_count: 1,
        bitmap: &[0],
    };
    let allow = MsrFilterDefaultAction::ALLOW;
    guest.vm.set_msr_filter(allow, &[range]).unwrap();
    enable_msr_exits(&guest, KVM_MSR_EXIT_REASON_FILTER);
    match guest.vcpu.run().unwrap() {
        VcpuExit::X86Rdmsr(read) => {
            assert_eq!(
                (read.index, read.reason),
                (TSC_ADJUST, MsrExitReason::Filter)
            );
            *read.data = 0x55;
        }
        other => panic!("not a read: {other:?}"),
    }
    assert_eq!(guest.rip(), CODE + 6, "the read is not completed");
    match guest.vcpu.run().unwrap() {
        VcpuExit::X86Wrmsr(write) => {
            assert_eq!((write.index, write.data), (TSC_ADJUST, 0x56));
            *write.error = 1;
        }
        other => panic!("not a write: {other:?}"),
    }
    guest.expect_halt();
    assert_eq!(guest.rip(), 0x1801, "the handler of #GP");
}

#[test]
fn unknown_msr_exits_to_vmm() {
    // mov ecx, 0xdeadbeef; rdmsr; hlt
    let code = [0x66, 0xb9, 0xef, 0xbe, 0xad, 0xde, 0x0f, 0x32, 0xf4];
    let mut guest = Guest::new(&code);
    catch_exceptions(&mut guest);
    guest.expect_halt();
    assert_eq!(guest.rip(), 0x1801, "the handler of #GP");
    let mut guest = Guest::new(&code);
    enable_msr_exits(&guest, KVM_MSR_EXIT_REASON_UNKNOWN);
    match guest.vcpu.run().unwrap() {
        VcpuExit::X86Rdmsr(read) => *read.data = 7,
        other => panic!("not a read: {other:?}"),
    }
    guest.expect_halt();
    assert_eq!(guest.rax(), 7);
}

#[test]
fn tsc_adjust_round_trips() {
    // mov ecx, 0x3b; rdmsr; hlt
    let mut guest = Guest::new(&[0x66, 0xb9, 0x3b, 0, 0, 0, 0x0f, 0x32, 0xf4]);
    let entry = kvm_msr_entry {
        index: TSC_ADJUST,
        data: 0x1234,
        ..Default::default()
    };
    let mut msrs = Msrs::from_entries(&[entry]).unwrap();
    assert_eq!(guest.vcpu.set_msrs(&msrs).unwrap(), 1);
    guest.expect_halt();
    assert_eq!(guest.rax(), 0x1234);
    msrs.as_mut_slice()[0].data = 0;
    assert_eq!(guest.vcpu.get_msrs(&mut msrs).unwrap(), 1);
    assert_eq!(msrs.as_slice()[0].data, 0x1234);
}

#[test]
fn hypercalls_return_results() {
    // mov ecx, 0; mov ebx, 0x2000; mov eax, 9; vmcall; mov edx, eax; mov eax, 99; vmmcall; hlt
    let mut guest = Guest::new(&[
        0x66, 0x31, 0xc9, 0x66, 0xbb, 0, 0x20, 0, 0, 0x66, 0xb8, 9, 0, 0, 0, 0x0f, 0x01, 0xc1,
        0x66, 0x89, 0xc2, 0x66, 0xb8, 99, 0, 0, 0, 0x0f, 0x01, 0xd9, 0xf4,
    ]);
    guest.expect_halt();
    let registers = guest.vcpu.get_regs().unwrap();
    let no_such_call = (-1000_i32).cast_unsigned();
    assert_eq!((registers.rdx, registers.rax), (0, no_such_call.into()));
    // `kvm_clock_pairing`: the seconds since 1970, and nanoseconds.
    let word = |at: usize| u64::from_le_bytes(guest.memory.0[at..at + 8].try_into().unwrap());
    assert!(word(0x1000) > 1_600_000_000 && word(0x1008) < 1_000_000_000);
}

#[test]
fn kick_cpu_hypercall_ends_halt() {
    let vm = Kvm::new().unwrap().create_vm().unwrap();
    vm.create_irq_chip().unwrap();
    let mut memory = Box::new(Memory([0; BYTES]));
    // mov eax, 5; mov ecx, 1; vmcall; out dx, al
    let kicks = [
        0x66, 0xb8, 5, 0, 0, 0, 0x66, 0xb9, 1, 0, 0, 0, 0x0f, 0x01, 0xc1, 0xee,
    ];
    memory.0[..kicks.len()].copy_from_slice(&kicks);
    // cli; hlt; out dx, al
    memory.0[0x100..0x103].copy_from_slice(&[0xfa, 0xf4, 0xee]);
    set_slot(&vm, 0, CODE, &memory, 0);
    let vcpus = [0, 1].map(|id| vm.create_vcpu(id).unwrap());
    for (mut vcpu, rip) in vcpus.into_iter().zip([CODE, CODE + 0x100]) {
        let mut sregs = vcpu.get_sregs().unwrap();
        (sregs.cs.base, sregs.cs.selector) = (0, 0);
        vcpu.set_sregs(&sregs).unwrap();
        let mut registers = vcpu.get_regs().unwrap();
        (registers.rip, registers.rdx, registers.rflags) = (rip, 0x3f8, 2);
        vcpu.set_regs(&registers).unwrap();
        let runnable = kvm_mp_state {
            mp_state: KVM_MP_STATE_RUNNABLE,
        };
        vcpu.set_mp_state(runnable).unwrap();
        let exit = vcpu.run().unwrap();
        assert!(
            matches!(exit, VcpuExit::IoOut(0x3f8, _)),
            "{rip:#x}: {exit:?}"
        );
    }
}

#[test]
fn injected_exception_comes_before_next_instruction() {
    const PAGE_FAULT: u8 = 14;
    // hlt
    let mut guest = Guest::new(&[0xf4]);
    catch_exceptions(&mut guest);
    let mut events = guest.vcpu.get_vcpu_events().unwrap();
    events.exception.injected = 1;
    events.exception.nr = 2;
    let refused = guest.vcpu.set_vcpu_events(&events);
    assert!(refused.is_err(), "an NMI is no exception");
    events.exception.nr = PAGE_FAULT;
    (events.exception.has_error_code, events.exception.error_code) = (1, 2);
    guest.vcpu.set_vcpu_events(&events).unwrap();
    let exception = guest.vcpu.get_vcpu_events().unwrap().exception;
    assert_eq!(exception, events.exception, "it is saved until then");
    guest.expect_halt();
    assert_eq!(guest.rip(), 0x1801);
    let exception = guest.vcpu.get_vcpu_events().unwrap().exception;
    assert_eq!(exception.injected, 0);
}

#[test]
fn pending_read_completes_before_exception() {
    // in al, dx; hlt
    let mut guest = Guest::new(&[0xec, 0xf4]);
    catch_exceptions(&mut guest);
    guest.complete_read(&[0x66]);
    let mut events = guest.vcpu.get_vcpu_events().unwrap();
    (events.exception.injected, events.exception.nr) = (1, 6);
    guest.vcpu.set_vcpu_events(&events).unwrap();
    guest.expect_halt();
    assert_eq!((guest.rip(), guest.rax() & 0xff), (0x1801, 0x66));
    // Check the saved IP, which the exception pushes last.
    assert_eq!(guest.memory.0[0x1ffa..0x1ffc], [0x01, 0x10]);
}

#[test]
fn set_lapic_preserves_irr() {
    const IRR: usize = 0x200;
    let vm = Kvm::new().unwrap().create_vm().unwrap();
    vm.create_irq_chip().unwrap();
    let vcpu = vm.create_vcpu(0).unwrap();
    let mut state = vcpu.get_lapic().unwrap();
    // Vectors below 16 are never delivered.
    (state.regs[IRR], state.regs[IRR + 2]) = (0x21, 0x42);
    vcpu.set_lapic(&state).unwrap();
    assert_eq!(vcpu.get_lapic().unwrap().regs, state.regs);
}

#[test]
fn set_irqchip_preserves_pic_state() {
    let vm = Kvm::new().unwrap().create_vm().unwrap();
    vm.create_irq_chip().unwrap();
    let mut chip = kvm_irqchip {
        chip_id: KVM_IRQCHIP_PIC_SLAVE,
        ..Default::default()
    };
    // Use an unaligned vector base, which hardware would round down to 0x70.
    chip.chip.pic.irq_base = 0x73;
    vm.set_irqchip(&chip).unwrap();
    let mut back = kvm_irqchip {
        chip_id: KVM_IRQCHIP_PIC_SLAVE,
        ..Default::default()
    };
    vm.get_irqchip(&mut back).unwrap();
    // SAFETY: both structures hold the state of a PIC.
    assert_eq!(unsafe { back.chip.pic }, unsafe { chip.chip.pic });
}

#[test]
fn kvm_run_reports_apic_base() {
    const X2APIC: u64 = 0xfee0_0d00;
    // mov ecx, 0x1b; mov eax, X2APIC; xor edx, edx; wrmsr; out 0x80, al
    let code = [
        0x66, 0xb9, 0x1b, 0, 0, 0, 0x66, 0xb8, 0x00, 0x0d, 0xe0, 0xfe, 0x66, 0x31, 0xd2, 0x0f,
        0x30, 0xe6, 0x80,
    ];
    let mut guest = Guest::with_irqchip(&code);
    assert_eq!(guest.expect_write(), (0x80, vec![0]));
    assert_eq!(guest.vcpu.get_kvm_run().apic_base, X2APIC);
}
