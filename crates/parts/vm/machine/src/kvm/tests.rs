//! Small guests on the host's KVM, or on `soft-kvm` where there is none.

use std::io;
use std::sync::{Arc, Mutex};

use pc_board::{BoardConfig, Outcome};
use vm_memory::{Bytes, GuestAddress};

mod engine_switch;
mod split_irqchip;
mod state_conversion;

use super::*;
use guest_boot::kernel::{allocate_ram, write_boot_tables};
use soft_kvm as _;

#[derive(Clone, Default)]
struct Shared(Arc<Mutex<Vec<u8>>>);

impl io::Write for Shared {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().extend(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct Run {
    stop: Stop,
    output: String,
    board: Board,
}

/// Runs `code` from `start` in 1 MiB of RAM. Without KVM, reports a skip and returns `None`.
fn run(code: &[u8], start: &StartState, chipset: Chipset, controllers: Controllers) -> Option<Run> {
    let ram = allocate_ram(1 << 20).unwrap();
    write_boot_tables(&ram).unwrap();
    ram.write_slice(code, GuestAddress(CODE)).unwrap();
    let engine = KvmEngine::new(&ram, start, chipset, controllers);
    let mut engine = test_support::require!("kvm", engine);
    let output = Shared::default();
    let mut board = Board::new(BoardConfig {
        chipset,
        processors: 1,
        ram: 1 << 20,
        unix_seconds: 0,
        ns_per_instruction: 1,
        test_device: None,
        disk: None,
        firmware_files: Vec::new(),
        console: Box::new(output.clone()),
        network: None,
        x2apic: true,
        iommu: None,
    });
    let stop = engine.run(&mut board, Duration::from_secs(20)).unwrap();
    let output = String::from_utf8(output.0.lock().unwrap().clone()).unwrap();
    Some(Run {
        stop,
        output,
        board,
    })
}

/// mov dx, 0x3f8; mov al, 'o'; out dx, al; mov al, 'k'; out dx, al; mov al, 7; out 0xf4, al
const PRINT_16: &[u8] = &[
    0xba, 0xf8, 0x03, 0xb0, b'o', 0xee, 0xb0, b'k', 0xee, 0xb0, 0x07, 0xe6, 0xf4, 0xf4,
];
/// Like `PRINT_16`, but for 64-bit mode, where the port is loaded into EDX as a 32-bit immediate.
const PRINT_64: &[u8] = &[
    0xba, 0xf8, 0x03, 0x00, 0x00, 0xb0, b'o', 0xee, 0xb0, b'k', 0xee, 0xb0, 0x07, 0xe6, 0xf4, 0xf4,
];
const CODE: u64 = 0x1_0000;

#[test]
fn kvm_real_mode_guest_prints_and_exits() {
    let start = StartState::real_mode(0x1000, 0);
    let Some(run) = run(PRINT_16, &start, Chipset::Legacy, Controllers::Board) else {
        return;
    };
    assert_eq!(run.stop, Stop::Outcome(Outcome::DebugExit(7)));
    assert_eq!(run.output, "ok");
}

#[test]
fn kvm_long_mode_guest_prints_and_exits_with_kernel_or_userspace_irqchip() {
    for controllers in [Controllers::Kernel, Controllers::Board] {
        let start = StartState::linux_64(CODE);
        let Some(run) = run(PRINT_64, &start, Chipset::Acpi, controllers) else {
            return;
        };
        assert_eq!(
            run.stop,
            Stop::Outcome(Outcome::DebugExit(7)),
            "{controllers:?}"
        );
        assert_eq!(run.output, "ok");
        assert_eq!(run.board.exits().count(), 2);
    }
}

#[test]
fn kvm_halt_without_interrupts_ends_the_run() {
    let start = StartState::linux_64(CODE);
    let Some(run) = run(&[0xf4], &start, Chipset::Legacy, Controllers::Board) else {
        return;
    };
    assert_eq!(run.stop, Stop::Halted);
}

#[test]
fn kvm_masked_interrupt_does_not_wake_hlt() {
    // Set the PIC's vector base to 0x20 and unmask only IRQ 0.
    let mut code = vec![0xb0, 0x11, 0xe6, 0x20, 0xb0, 0x20, 0xe6, 0x21];
    code.extend([
        0xb0, 4, 0xe6, 0x21, 0xb0, 1, 0xe6, 0x21, 0xb0, 0xfe, 0xe6, 0x21,
    ]);
    // A one-shot PIT count of 1, which expires before the HLT.
    code.extend([
        0xb0, 0x30, 0xe6, 0x43, 0xb0, 1, 0xe6, 0x40, 0xb0, 0, 0xe6, 0x40,
    ]);
    // Delay; cli; hlt; unreachable: mov al, 5; out 0xf4, al
    code.extend([0xe4, 0x61, 0xe4, 0x61, 0xfa, 0xf4, 0xb0, 5, 0xe6, 0xf4]);
    let start = StartState::real_mode(0x1000, 0);
    let Some(run) = run(&code, &start, Chipset::Legacy, Controllers::Board) else {
        return;
    };
    assert_eq!(run.stop, Stop::Halted);
}

#[test]
fn kvm_triple_fault_is_a_shutdown() {
    // Execute UD2 with an empty IDT, which causes a triple fault.
    let mut start = StartState::linux_64(CODE);
    start.idt.limit = 0;
    let Some(run) = run(&[0x0f, 0x0b], &start, Chipset::Legacy, Controllers::Board) else {
        return;
    };
    assert_eq!(run.stop, Stop::Shutdown);
}

#[test]
fn kvm_userspace_pit_interrupts_real_mode_guest() {
    let mut code = Vec::new();
    let out = |code: &mut Vec<u8>, port: u8, value: u8| code.extend([0xb0, value, 0xe6, port]);
    // Interrupt vector 0x20 leads to the handler at 0x1000:0x100.
    code.extend([0x31, 0xc0, 0x8e, 0xd8]); // xor ax, ax; mov ds, ax
    code.extend([0xc7, 0x06, 0x80, 0x00, 0x00, 0x01]); // mov word [0x80], 0x100
    code.extend([0xc7, 0x06, 0x82, 0x00, 0x00, 0x10]); // mov word [0x82], 0x1000
    for (port, value) in [
        (0x20, 0x11),
        (0x21, 0x20),
        (0x21, 4),
        (0x21, 1),
        (0x21, 0xfe),
    ] {
        out(&mut code, port, value);
    }
    // A one-shot PIT count of 100.
    for (port, value) in [(0x43, 0x30), (0x40, 100), (0x40, 0)] {
        out(&mut code, port, value);
    }
    code.extend([0xfb, 0xf4, 0xeb, 0xfd]); // sti; again: hlt; jmp again
    code.resize(0x100, 0x90);
    out(&mut code, 0xf4, 9);
    let start = StartState::real_mode(0x1000, 0);
    let Some(run) = run(&code, &start, Chipset::Legacy, Controllers::Board) else {
        return;
    };
    assert_eq!(run.stop, Stop::Outcome(Outcome::DebugExit(9)));
    assert_eq!(run.board.acknowledged()[0], 1);
}

#[test]
fn string_pio_uses_operand_size() {
    // Two byte accesses and one word access have the same data length in a KVM exit.
    let mut code = vec![
        0xbe, 0x80, 0x00, // mov si, 0x80
        0xb9, 0x02, 0x00, // mov cx, 2
        0xba, 0xf8, 0x03, // mov dx, 0x3f8
        0xfc, 0x2e, 0xf3, 0x6e, // cld; rep outsb cs:[si]
        0xb0, 0x07, 0xe6, 0xf4, 0xf4, // mov al, 7; out 0xf4, al; hlt
    ];
    code.resize(0x80, 0x90);
    code.extend(b"ok");
    let start = StartState::real_mode(0x1000, 0);
    let Some(run) = run(&code, &start, Chipset::Legacy, Controllers::Board) else {
        return;
    };
    assert_eq!(run.stop, Stop::Outcome(Outcome::DebugExit(7)));
    assert_eq!(run.output, "ok");
}
