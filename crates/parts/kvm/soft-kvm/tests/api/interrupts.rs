//! Interrupt controllers, irqfds and injected events.

use std::io::Write;

use super::*;

/// An entry of the I/O APIC: level-triggered, vector 0x40.
const LEVEL: u64 = 0x8040;

fn ioapic(vm: &Vm) -> kvm_irqchip {
    let mut chip = kvm_irqchip {
        chip_id: KVM_IRQCHIP_IOAPIC,
        ..Default::default()
    };
    vm.fd.get_irqchip(&mut chip).unwrap();
    chip
}

fn set_entry(vm: &Vm, pin: usize, entry: u64) {
    let mut chip = ioapic(vm);
    // SAFETY: the chip is the I/O APIC.
    unsafe { &mut chip.chip.ioapic }.redirtbl[pin].bits = entry;
    vm.fd.set_irqchip(&chip).unwrap();
}

#[test]
fn asserted_level_triggered_irq_survives_snapshot() {
    let source = Vm::with_irqchip(&[]);
    set_entry(&source, 17, LEVEL | 1 << 16);
    source.fd.set_irq_line(17, true).unwrap();
    // Enables the APIC, unmasks the pin, and reads IRR.
    let target = Vm::with_irqchip(code!(
        "mov ebx, 0xfee00000; mov dword ptr [rbx + 0xf0], 0x1ff; mov esi, 0xfec00000",
        "mov dword ptr [rsi], 0x32; mov dword ptr [rsi + 16], 0x8040",
        "mov eax, [rbx + 0x220]; out 1, al"
    ));
    let mut vcpu = target.vcpu(0);
    target.fd.set_irqchip(&ioapic(&source)).unwrap();
    assert_eq!(vcpu.result(), 1);
}

/// The guest exits once when it is ready, and its interrupt handler exits before and after the EOI.
fn expect_resampling(vm: &Vm, gsi: u32) {
    let (mut vcpu, mut event, resample) = (vm.vcpu(0), eventfd(), eventfd());
    if gsi >= 16 {
        set_entry(vm, gsi as usize, LEVEL);
    }
    assert_eq!(vcpu.run(), IO);
    let [fd, resamplefd] = [&event, &resample].map(|file| file.as_raw_fd().cast_unsigned());
    let irqfd = kvm_irqfd {
        fd,
        gsi,
        resamplefd,
        flags: KVM_IRQFD_FLAG_RESAMPLE,
        ..Default::default()
    };
    request(&vm.fd, 0x76, &irqfd).unwrap();
    for _ in 0..2 {
        event.write_all(&1_u64.to_ne_bytes()).unwrap();
        assert_eq!((vcpu.run(), take_count(&resample)), (IO, 0));
        assert_eq!((vcpu.run(), take_count(&resample)), (IO, 1));
        assert_eq!(
            vcpu.run_with_signals(),
            Err(libc::EINTR),
            "the GSI is deasserted"
        );
    }
}

#[test]
fn irqfd_is_resampled_at_ioapics_eoi() {
    let vm = Vm::with_irqchip(code!(
        "mov ebx, 0xfee00000; mov dword ptr [rbx + 0xf0], 0x1ff; out 1, al; sti; 2: hlt; jmp 2b"
    ));
    vm.set_handler(
        0x40,
        code!("out 1, al; mov dword ptr [rbx + 0xb0], 0; out 1, al; iretq"),
    );
    expect_resampling(&vm, 17);
}

#[test]
fn irqfd_is_resampled_at_pics_eoi() {
    // The guest sets the PIC's vector base to 0x40, and makes IRQ 5 level-triggered.
    let vm = Vm::with_irqchip(code!(
        "mov al, 0x11; out 0x20, al; mov al, 0x40; out 0x21, al; mov al, 4; out 0x21, al",
        "mov al, 1; out 0x21, al; mov al, 0x20; mov dx, 0x4d0; out dx, al",
        "out 1, al; sti; 2: hlt; jmp 2b"
    ));
    vm.set_handler(0x45, code!("out 1, al; out 0x20, al; out 1, al; iretq"));
    expect_resampling(&vm, 5);
}

#[test]
fn missed_pit_ticks_are_reinjected() {
    // The guest waits for eight timer periods with interrupts disabled, and then takes all pending
    // ticks.
    let vm = Vm::with_irqchip(code!(
        "mov al, 0x11; out 0x20, al; mov al, 0x40; out 0x21, al; mov al, 4; out 0x21, al",
        "mov al, 1; out 0x21, al; mov al, 0x34; out 0x43, al; mov al, 0; out 0x40, al; out 0x40, al",
        "mov ecx, 9; 2: mov bl, al; in al, 0x40; in al, 0x40; cmp al, bl; jbe 2b; loop 2b",
        "sti; mov ecx, 2; 3: mov bl, al; in al, 0x40; in al, 0x40; cmp al, bl; jbe 3b; loop 3b",
        "mov eax, edi; out 1, al"
    ));
    vm.set_handler(
        0x40,
        code!("inc edi; push rax; mov al, 0x20; out 0x20, al; pop rax; iretq"),
    );
    vm.fd.create_pit2(kvm_pit_config::default()).unwrap();
    let ticks = vm.vcpu(0).result();
    assert!(ticks >= 7, "{ticks}");
}

#[test]
fn speaker_port_exits_without_dummy_flag() {
    for (flags, expected) in [(0, 0), (KVM_PIT_SPEAKER_DUMMY, 7)] {
        let vm = Vm::with_irqchip(code!("in al, 0x61; mov eax, 7; out 1, al"));
        vm.fd
            .create_pit2(kvm_pit_config {
                flags,
                ..Default::default()
            })
            .unwrap();
        assert_eq!(vm.vcpu(0).result(), expected);
    }
}

#[test]
fn injected_interrupt_ignores_interrupt_flag() {
    let vm = Vm::new(code!("out 1, al"));
    vm.set_handler(0x40, code!("mov eax, 7; out 1, al"));
    let mut vcpu = vm.vcpu(0);
    request(&vcpu.0, 0x86, &0x40_u32).unwrap();
    assert_eq!(vcpu.result(), 7);
    assert_eq!(
        request(&Vm::with_irqchip(&[]).vcpu(0).0, 0x86, &0x40_u32),
        Err(libc::ENXIO)
    );
}

#[test]
fn nested_machine_check_shuts_down() {
    let vm = Vm::new(code!("out 1, al"));
    vm.set_handler(18, code!("mov ecx, 0x406; rdmsr; out 1, al"));
    let mut vcpu = vm.vcpu(0);
    request(&vcpu.0, 0x9c, &0x10a_u64).unwrap();
    let error = kvm_x86_mce {
        status: 0xb6 << 56,
        addr: 0x1234,
        mcg_status: 5,
        bank: 1,
        ..Default::default()
    };
    request(&vcpu.0, 0x9e, &error).unwrap();
    assert_eq!(vcpu.result(), 0x1234);
    request(&vcpu.0, 0x9e, &error).unwrap();
    assert_eq!(vcpu.run(), Ok(KVM_EXIT_SHUTDOWN));
}
