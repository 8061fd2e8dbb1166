//! MSIs in the encodings that VMMs use.

use kvm_bindings::kvm_msi;

use crate::guest::Guest;

/// Registers of the local APIC.
const SPURIOUS: usize = 0xf0;
const TMR: usize = 0x180;
const IRR: usize = 0x200;

const VECTOR: u32 = 0x41;
const LEVEL: u32 = 1 << 15;

/// Sends an MSI, and returns whether its vector is set in IRR and in TMR.
fn send_msi_and_read_irr_tmr(address_lo: u32, data: u32) -> [bool; 2] {
    let guest = Guest::with_irqchip(&[0xf4]);
    let mut lapic = guest.vcpu.get_lapic().unwrap();
    // Enables the APIC.
    lapic.regs[SPURIOUS + 1] = 1;
    guest.vcpu.set_lapic(&lapic).unwrap();
    let message = kvm_msi {
        address_lo,
        data,
        ..kvm_msi::default()
    };
    guest.vm.signal_msi(message).unwrap();
    let lapic = guest.vcpu.get_lapic().unwrap();
    // Vectors 0x40 to 0x47 are in the first byte of the third register.
    [IRR, TMR].map(|first| lapic.regs[first + 0x20] == 1 << (VECTOR % 8))
}

#[test]
fn msi_ignores_address_base() {
    assert_eq!(
        send_msi_and_read_irr_tmr(0xfee0_0000, VECTOR),
        [true, false]
    );
    assert_eq!(
        send_msi_and_read_irr_tmr(0, VECTOR),
        [true, false],
        "as QEMU's devices"
    );
    assert_eq!(
        send_msi_and_read_irr_tmr(0x1000, VECTOR),
        [false, false],
        "for vCPU 1"
    );
}

#[test]
fn level_msi_needs_no_assert_bit() {
    // QEMU's I/O APIC sends this encoding with a split irqchip.
    assert_eq!(
        send_msi_and_read_irr_tmr(0xfee0_0000, VECTOR | LEVEL),
        [true, true]
    );
}

#[test]
fn disabled_apic_page_causes_no_mmio_exit() {
    const OFF: u64 = 0xfee0_0100;
    const X2APIC: u64 = 0xfee0_0d00;
    for apic_base in [OFF, X2APIC] {
        // mov [0], al; mov al, [0x30]; out dx, al
        let mut guest = Guest::with_irqchip(&[0xa2, 0, 0, 0xa0, 0x30, 0, 0xee]);
        let mut sregs = guest.vcpu.get_sregs().unwrap();
        (sregs.ds.base, sregs.apic_base) = (0xfee0_0000, apic_base);
        guest.vcpu.set_sregs(&sregs).unwrap();
        assert_eq!(guest.expect_write(), (0x3f8, vec![0xff]), "{apic_base:#x}");
    }
}
