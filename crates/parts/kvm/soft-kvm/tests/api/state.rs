//! Tests that the guest sees the vCPU state that the VMM sets.

use super::*;

#[test]
fn capabilities_that_current_qemu_requires_exist() {
    for capability in [
        KVM_CAP_INTERNAL_ERROR_DATA,
        KVM_CAP_X86_ROBUST_SINGLESTEP,
        KVM_CAP_MCE,
        KVM_CAP_SYNC_MMU,
    ] {
        assert!(
            Kvm::new().unwrap().check_extension_raw(capability.into()) > 0,
            "{capability}"
        );
    }
}

#[test]
fn mp_state_reports_halt_and_setting_it_resumes_the_vcpu() {
    let mut vcpu = Vm::with_irqchip(code!("hlt; out 1, al; out 1, al")).vcpu(0);
    while vcpu.regs().rip == CODE as u64 {
        assert_eq!(vcpu.run_with_signals(), Err(libc::EINTR));
    }
    let halted = vcpu.0.get_mp_state().unwrap();
    assert_eq!(halted.mp_state, KVM_MP_STATE_HALTED);
    vcpu.0.set_mp_state(kvm_mp_state::default()).unwrap();
    assert_eq!(vcpu.run(), IO);
    vcpu.0.set_mp_state(halted).unwrap();
    assert_eq!(vcpu.run_with_signals(), Err(libc::EINTR));
}

#[test]
fn vcpu_is_reset_after_triple_fault_in_x2apic_mode() {
    let vm = Vm::with_irqchip(code!(
        "mov ecx, 0x1b; rdmsr; out 1, al; or ah, 4; wrmsr; ud2"
    ));
    let mut vcpu = vm.vcpu(0);
    for _ in 0..2 {
        assert_eq!(vcpu.result(), 0xfee0_0900);
        assert_eq!(vcpu.run(), Ok(KVM_EXIT_SHUTDOWN));
        assert_eq!(vcpu.msr(0x1b), Some(0xfee0_0d00));
        vcpu.change_sregs(|sregs| sregs.apic_base = 0xfee0_0900)
            .unwrap();
        vcpu.enter_long_mode();
    }
}

#[test]
fn set_debug_regs_accepts_zero_dr6_and_dr7() {
    let mut vcpu = Vm::new(code!("mov rax, dr2; out 1, al")).vcpu(0);
    vcpu.0
        .set_debug_regs(&kvm_debugregs {
            db: [1, 2, 3, 4],
            ..Default::default()
        })
        .unwrap();
    assert_eq!(vcpu.result(), 3);
}

#[test]
fn kvmclock_reports_guest_pause_and_is_disabled_through_old_msr() {
    let vm = Vm::new(code!(
        "mov ecx, 0x4b564d01; mov eax, 0x200001; wrmsr; 2: out 1, al; jmp 2b"
    ));
    let mut vcpu = vm.vcpu(0);
    assert!(vcpu.0.kvmclock_ctrl().is_err());
    assert_eq!((vcpu.run(), vcpu.msr(0x12)), (IO, Some(0x20_0001)));
    let version = vm.ram.get(DATA);
    vcpu.0.kvmclock_ctrl().unwrap();
    assert_eq!(vcpu.run(), IO);
    assert!(vm.ram.get(DATA) > version && vm.ram.get(DATA).is_multiple_of(2));
    assert_eq!(vm.ram.get(DATA + 24) >> 40 & 2, 2, "PVCLOCK_GUEST_STOPPED");
    assert!(vcpu.set_msr(0x12, 0));
    vm.ram.set(DATA + 8, 55);
    vm.fd.set_clock(&kvm_clock_data::default()).unwrap();
    assert_eq!((vcpu.run(), vm.ram.get(DATA + 8)), (IO, 55));
}

#[test]
fn unmasked_signal_interrupts_run_and_stays_pending() {
    let mut vcpu = Vm::with_irqchip(code!("hlt")).vcpu(0);
    let empty_mask = [8_u32, 0, 0];
    // SAFETY: `KVM_SET_SIGNAL_MASK` reads a length, followed by that many bytes.
    check_libc_result(unsafe { libc::ioctl(vcpu.0.as_raw_fd(), 0x4004_ae8b, empty_mask.as_ptr()) })
        .unwrap();
    // Run on a separate thread, so that the pending signal is discarded when the thread exits.
    let runs = thread::spawn(move || {
        let blocked = 1_u64 << (libc::SIGUSR2 - 1);
        // SAFETY: the kernel reads eight bytes.
        unsafe {
            libc::syscall(
                libc::SYS_rt_sigprocmask,
                libc::SIG_BLOCK,
                &raw const blocked,
                0_usize,
                8_usize,
            )
        };
        // SAFETY: the signal is blocked.
        unsafe { libc::raise(libc::SIGUSR2) };
        [vcpu.run(), vcpu.run()]
    });
    assert_eq!(runs.join().unwrap(), [Err(libc::EINTR); 2]);
}

#[test]
fn registers_show_progress_of_string_output() {
    let mut vcpu = Vm::new(code!("mov ecx, 100; mov dx, 1; rep outsb")).vcpu(0);
    assert_eq!(vcpu.run(), IO);
    vcpu.0.set_kvm_immediate_exit(1);
    assert_eq!((vcpu.run(), vcpu.regs().rcx), (Err(libc::EINTR), 99));
}

#[test]
fn set_fpu_leaves_mxcsr_alone() {
    let mut vcpu = Vm::new(code!("stmxcsr [rsp]; mov eax, [rsp]; out 1, al")).vcpu(0);
    vcpu.0
        .set_fpu(&kvm_fpu {
            fcw: 0x37f,
            ..Default::default()
        })
        .unwrap();
    assert_eq!(vcpu.result(), 0x1f80);
}

#[test]
fn cpuid_returns_vmm_entries() {
    let leaves = [
        (1, 0x83_0f10),
        (0x4000_0010, 1_000_000),
        (0x8000_0008, 0x302e),
    ];
    let mut vm = Vm::new(code!("cpuid; out 1, al"));
    vm.cpuid
        .push(kvm_cpuid_entry2 {
            function: 0x4000_0010,
            ..Default::default()
        })
        .unwrap();
    for (leaf, eax) in leaves {
        vm.cpuid
            .as_mut_slice()
            .iter_mut()
            .find(|entry| entry.function == leaf)
            .unwrap()
            .eax = eax;
    }
    let mut vcpu = vm.vcpu(0);
    let start = vcpu.regs();
    for (leaf, eax) in leaves {
        vcpu.0
            .set_regs(&kvm_regs {
                rax: leaf.into(),
                ..start
            })
            .unwrap();
        assert_eq!(vcpu.result(), u64::from(eax));
    }
    assert!(
        vcpu.set_msr(0x200, 1 << 45) && !vcpu.set_msr(0x200, 1 << 46),
        "an MTRR has 46 bits"
    );
}

#[test]
fn sync_regs_and_cr8_are_exchanged_through_kvm_run() {
    let mut vcpu = Vm::new(code!("2: mov rax, cr8; add rax, rbx; out 1, al; jmp 2b")).vcpu(0);
    vcpu.0.get_kvm_run().cr8 = 9;
    vcpu.0.set_sync_valid_reg(kvm_ioctls::SyncReg::Register);
    assert_eq!((vcpu.run(), vcpu.0.sync_regs().regs.rax), (IO, 9));
    vcpu.0.sync_regs_mut().regs.rbx = 100;
    vcpu.0.set_sync_dirty_reg(kvm_ioctls::SyncReg::Register);
    assert_eq!(vcpu.result(), 109);
}
