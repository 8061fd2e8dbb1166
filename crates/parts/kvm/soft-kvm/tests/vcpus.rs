//! The configuration and lifetime of vCPUs.

use std::os::fd::AsRawFd;
use std::os::unix::thread::JoinHandleExt;
use std::ptr;
use std::sync::atomic::{AtomicU16, Ordering};
use std::thread;

use kvm_bindings::{CpuId, KVM_MAX_CPUID_ENTRIES, kvm_xcrs, kvm_xsave};
use kvm_ioctls::{Kvm, VcpuFd};

use crate::guest::{CODE, Guest};

fn supported_cpuid() -> CpuId {
    let kvm = Kvm::new().unwrap();
    kvm.get_supported_cpuid(KVM_MAX_CPUID_ENTRIES).unwrap()
}

#[test]
fn cpuid_change_fails_after_first_run() {
    // hlt; hlt
    let mut guest = Guest::new(&[0xf4, 0xf4]);
    let mut cpuid = supported_cpuid();
    guest.vcpu.set_cpuid2(&cpuid).unwrap();
    guest.expect_halt();
    guest.vcpu.set_cpuid2(&cpuid).unwrap();
    cpuid.as_mut_slice()[1].ecx ^= 1;
    assert!(guest.vcpu.set_cpuid2(&cpuid).is_err());
}

#[test]
fn xsave_preserves_ymm_upper_halves() {
    const AVX2: u32 = 1 << 5;
    let cpuid = supported_cpuid();
    let mut leaves = cpuid.as_slice().iter();
    let has_avx2 = leaves.any(|leaf| leaf.function == 7 && leaf.ebx & AVX2 != 0);
    test_support::require!("avx2", has_avx2);
    let guest = Guest::new(&[]);
    guest.vcpu.set_cpuid2(&cpuid).unwrap();
    let mut xcrs = kvm_xcrs {
        nr_xcrs: 1,
        ..Default::default()
    };
    xcrs.xcrs[0].value = 7;
    guest.vcpu.set_xcrs(&xcrs).unwrap();
    assert_eq!(guest.vcpu.get_xcrs().unwrap().xcrs[0].value, 7);
    let mut area = kvm_xsave::default();
    // XSTATE_BV, and the upper half of YMM1.
    (area.region[128], area.region[144 + 4]) = (7, 0x1234);
    // SAFETY: the area has the size that KVM reads.
    unsafe { guest.vcpu.set_xsave(&area) }.unwrap();
    let back = guest.vcpu.get_xsave().unwrap();
    assert_eq!((back.region[128], back.region[148]), (7, 0x1234));
}

#[test]
fn descriptor_is_reusable_after_raw_close() {
    for _ in 0..20 {
        let guest = Guest::new(&[0xf4]);
        for file in [guest.vcpu.as_raw_fd(), guest.vm.as_raw_fd()] {
            // Close the descriptor with a raw system call, which bypasses the interposed `close`.
            // SAFETY: nobody uses the descriptor any more.
            assert_eq!(unsafe { libc::syscall(libc::SYS_close, file) }, 0);
        }
        std::mem::forget((guest.vcpu, guest.vm));
        // The first VM is dropped when the second reuses its descriptor numbers.
        Guest::new(&[0xf4]).expect_halt();
    }
}

/// Sets up a vCPU to increment the word at `counter`.
fn start_to_count(vcpu: &VcpuFd, counter: u64) {
    let mut sregs = vcpu.get_sregs().unwrap();
    (sregs.cs.base, sregs.cs.selector) = (0, 0);
    vcpu.set_sregs(&sregs).unwrap();
    let mut registers = vcpu.get_regs().unwrap();
    (registers.rip, registers.rbx, registers.rflags) = (CODE, counter, 2);
    vcpu.set_regs(&registers).unwrap();
}

#[test]
fn vcpu_can_close_while_another_runs() {
    extern "C" fn ignore(_: i32) {}
    // SAFETY: all zeros is a valid value of this C structure.
    let mut action: libc::sigaction = unsafe { std::mem::zeroed() };
    action.sa_sigaction = ignore as *const () as usize;
    // SAFETY: an action whose handler does nothing.
    let installed = unsafe { libc::sigaction(libc::SIGUSR2, &raw const action, ptr::null_mut()) };
    assert_eq!(installed, 0);
    for _ in 0..50 {
        // again: inc word [bx]; jmp again
        let guest = Guest::new(&[0xff, 0x07, 0xeb, 0xfc]);
        let second = guest.vm.create_vcpu(1).unwrap();
        let mut threads = Vec::new();
        for (offset, mut vcpu) in [(0x1000, guest.vcpu), (0x1100, second)] {
            start_to_count(&vcpu, CODE + offset as u64);
            // SAFETY: the descriptor is open.
            let copy = unsafe { libc::dup(vcpu.as_raw_fd()) };
            // SAFETY: `copy` is a vCPU descriptor without another owner.
            let copy = unsafe { guest.vm.create_vcpu_from_rawfd(copy) }.unwrap();
            let thread = thread::spawn(move || vcpu.run().unwrap_err().errno());
            let word = &raw const guest.memory.0[offset];
            // SAFETY: the word is aligned, and the guest writes it as a whole.
            let word = unsafe { &*word.cast::<AtomicU16>() };
            threads.push((thread, copy, word));
        }
        for (_, _, word) in &threads {
            while word.load(Ordering::Relaxed) == 0 {
                thread::yield_now();
            }
        }
        for (thread, mut copy, _) in threads {
            copy.set_kvm_immediate_exit(1);
            drop(copy);
            // SAFETY: the thread has not been joined.
            unsafe { libc::pthread_kill(thread.as_pthread_t(), libc::SIGUSR2) };
            assert_eq!(thread.join().unwrap(), libc::EINTR);
        }
    }
}

#[test]
fn supported_cpuid_has_the_hosts_vendor() {
    let leaf = supported_cpuid().as_slice()[0];
    let vendor = [leaf.ebx, leaf.edx, leaf.ecx]
        .map(u32::to_le_bytes)
        .concat();
    let vendor = String::from_utf8(vendor).unwrap();
    let cpuinfo = std::fs::read_to_string("/proc/cpuinfo").unwrap();
    assert!(
        cpuinfo
            .replace("HygonGenuine", "AuthenticAMD")
            .contains(&vendor),
        "{vendor}"
    );
}

#[test]
fn vcpu_that_is_stopped_during_a_read_can_be_interrupted() {
    for mp_state in [
        kvm_bindings::KVM_MP_STATE_HALTED,
        kvm_bindings::KVM_MP_STATE_INIT_RECEIVED,
    ] {
        // in al, dx
        let mut guest = Guest::with_irqchip(&[0xec]);
        guest.complete_read(&[1]);
        guest
            .vcpu
            .set_mp_state(kvm_bindings::kvm_mp_state { mp_state })
            .unwrap();
        guest.vcpu.set_kvm_immediate_exit(1);
        assert_eq!(guest.vcpu.run().unwrap_err().errno(), libc::EINTR);
    }
}
