//! TSC scaling, the coalesced MMIO ring, vCPU IDs, RDRAND, and the refusal of SMM.

use std::time::Instant;

use kvm_bindings::{KVM_MAX_CPUID_ENTRIES, Msrs, kvm_msr_entry};
use kvm_ioctls::{IoEventAddress, Kvm};

use crate::guest::{CODE, Guest};

#[test]
fn tsc_and_kvmclock_follow_the_requested_rate() {
    for khz in [1_000, 333_333, 2_500_000, 100_000_000] {
        // rdtsc; hlt; jmp to the start
        let mut guest = Guest::new(&[0x0f, 0x31, 0xf4, 0xeb, 0xfb]);
        guest.vcpu.set_tsc_khz(khz).unwrap();
        assert!(guest.vcpu.set_tsc_khz(1).is_err());
        assert_eq!(guest.vcpu.get_tsc_khz(), Ok(khz));
        let kvmclock = kvm_msr_entry {
            index: 0x4b56_4d01,
            data: CODE + 0x1001,
            ..Default::default()
        };
        guest
            .vcpu
            .set_msrs(&Msrs::from_entries(&[kvmclock]).unwrap())
            .unwrap();
        let samples = [(); 50].map(|()| {
            let before = Instant::now();
            guest.expect_halt();
            let registers = guest.vcpu.get_regs().unwrap();
            (before, registers.rdx << 32 | registers.rax, Instant::now())
        });
        // Bracket each TSC read with host timestamps, so that the bounds hold under any load.
        let [first, .., last] = samples;
        let [least, most] = [last.0 - first.2, last.2 - first.0]
            .map(|time| time.as_nanos() * u128::from(khz) / 1_000_000);
        assert!(
            (least..=most + 1).contains(&(last.1 - first.1).into()),
            "{khz}"
        );
        let info = &guest.memory.0[0x1000..];
        let multiplier = u32::from_le_bytes(info[24..28].try_into().unwrap());
        let millisecond = f64::from(khz)
            * f64::from(multiplier)
            * 2_f64.powi(i32::from(info[28].cast_signed()) - 32);
        assert!((millisecond - 1e6).abs() < 1e-3, "{khz}: {millisecond}");
    }
}

#[test]
fn cpuid_reports_tsc_frequency_only_if_tsc_is_unscaled() {
    let supported = Kvm::new()
        .unwrap()
        .get_supported_cpuid(KVM_MAX_CPUID_ENTRIES)
        .unwrap();
    // In each list of steps, `Some(khz)` sets the TSC frequency, and `None` sets the CPUID entries.
    let scaled = Some(2_500_000);
    for (steps, hz) in [
        (&[scaled][..], None),
        (&[scaled, None], None),
        (&[None, scaled], None),
        (&[scaled, None, Some(0)], Some(1_000_000_000)),
    ] {
        // mov eax, 0x15; cpuid; hlt
        let mut guest = Guest::new(&[0x66, 0xb8, 0x15, 0, 0, 0, 0x0f, 0xa2, 0xf4]);
        for step in steps {
            match *step {
                Some(khz) => guest.vcpu.set_tsc_khz(khz).unwrap(),
                None => guest.vcpu.set_cpuid2(&supported).unwrap(),
            }
        }
        guest.expect_halt();
        let leaf = guest.vcpu.get_regs().unwrap();
        assert_eq!((leaf.rcx * leaf.rbx).checked_div(leaf.rax), hz, "{steps:?}");
    }
}

#[test]
fn all_vcpus_share_the_coalesced_ring() {
    // out dx, al; inc ax; out dx, al; hlt
    let mut guest = Guest::new(&[0xee, 0x40, 0xee, 0xf4]);
    let mut other = guest.vm.create_vcpu(1).unwrap();
    guest
        .vm
        .register_coalesced_mmio(IoEventAddress::Pio(0x3f8), 1)
        .unwrap();
    guest.vcpu.map_coalesced_mmio_ring().unwrap();
    other.map_coalesced_mmio_ring().unwrap();
    guest.expect_halt();
    assert_eq!(other.coalesced_mmio_read().unwrap().unwrap().data[0], 1);
    assert_eq!(
        guest.vcpu.coalesced_mmio_read().unwrap().unwrap().data[0],
        2
    );
    assert!(other.coalesced_mmio_read().unwrap().is_none());
}

#[test]
fn ids_and_count_of_vcpus_have_separate_limits() {
    let guest = Guest::with_irqchip(&[]);
    assert!(guest.vm.create_vcpu(128).is_err());
    let tsc = kvm_msr_entry {
        index: 0x10,
        ..Default::default()
    };
    for id in 97..128 {
        let vcpu = guest.vm.create_vcpu(id).unwrap();
        assert_eq!(vcpu.set_msrs(&Msrs::from_entries(&[tsc]).unwrap()), Ok(1));
        vcpu.set_vcpu_events(&vcpu.get_vcpu_events().unwrap())
            .unwrap();
        assert_eq!(u64::try_from(vcpu.get_lapic().unwrap().regs[0x23]), Ok(id));
    }
    assert!(guest.vm.create_vcpu(1).is_err());
}

#[test]
fn rdrand_and_rdseed_differ_between_identical_guests() {
    let [first, second] = [(); 2].map(|()| {
        // rdrand eax; rdseed ebx; hlt
        let mut guest = Guest::new(&[0x66, 0x0f, 0xc7, 0xf0, 0x66, 0x0f, 0xc7, 0xfb, 0xf4]);
        let cpuid = Kvm::new()
            .unwrap()
            .get_supported_cpuid(KVM_MAX_CPUID_ENTRIES)
            .unwrap();
        guest.vcpu.set_cpuid2(&cpuid).unwrap();
        guest.expect_halt();
        guest.vcpu.get_regs().unwrap()
    });
    assert!(first.rax != second.rax && first.rbx != second.rbx);
}

#[test]
fn firmware_that_needs_smm_is_refused() {
    let mut guest = Guest::new(&[
        0xba, 0xf8, 0x0c, // mov dx, 0xcf8
        0x66, 0xb8, 0x50, 0, 0, 0x80, 0x66, 0xef, // mov eax, 0x80000050; out dx, eax
        0xb2, 0xfc, 0xb8, 0xff, 0xff, 0xef, // mov dl, 0xfc; mov ax, 0xffff; out dx, ax
    ]);
    guest.expect_write();
    assert_eq!(guest.vcpu.run().unwrap_err().errno(), libc::EOPNOTSUPP);
}
