//! Tests of the split irqchip, where the board's PIC delivers interrupts to KVM's local APIC.

use std::time::Duration;

use guest_boot::StartState;
use guest_boot::kernel::allocate_ram;
use iced_x86::code_asm::*;
use pc_board::{Board, BoardConfig, Chipset};
use vm_memory::{Bytes, GuestAddress};

use crate::dbt::CpuModel;
use crate::kvm::KvmEngine;

const CODE: u16 = 0x1000;
const HANDLER: u32 = 0x2000;
const VECTOR: u8 = 0x20;
const ENTERED: u64 = 0x900;

/// Enables IRQ 0 and the PIT, and waits.
fn program() -> Result<Vec<u8>, IcedError> {
    let mut a = CodeAssembler::new(16)?;
    let pic = [
        (0x20, 0x11),
        (0x21, VECTOR),
        (0x21, 4),
        (0x21, 1),
        (0x21, 0xfe),
    ];
    let pit = [(0x43, 0x34), (0x40, 0), (0x40, 4)];
    for (port, value) in pic.into_iter().chain(pit) {
        a.mov(al, u32::from(value))?;
        a.out(port, al)?;
    }
    a.sti()?;
    a.db(&[0xeb, 0xfe])?; // `jmp .`
    a.assemble(CODE.into())
}

#[test]
fn guest_spinning_in_interrupt_handler_can_be_saved_and_restored() {
    let ram = allocate_ram(1 << 20).unwrap();
    ram.write_slice(&program().unwrap(), GuestAddress(CODE.into()))
        .unwrap();
    ram.write_obj(HANDLER, GuestAddress(4 * u64::from(VECTOR)))
        .unwrap();
    // `inc byte [ENTERED]; jmp .`, which causes no exit.
    let handler = [0xfe, 0x06, 0x00, 0x09, 0xeb, 0xfe_u8];
    ram.write_obj(handler, GuestAddress(HANDLER.into()))
        .unwrap();
    let mut start = StartState::real_mode(0, CODE);
    start.rsp = 0x8000;
    let engine = KvmEngine::portable_with_split_irqchip(&ram, &start, CpuModel::Default);
    let mut engine = test_support::require!("kvm", engine);
    let mut board = Board::new(BoardConfig {
        chipset: Chipset::Acpi,
        ..BoardConfig::new(1 << 20, Box::new(std::io::sink()))
    });
    let entered = || ram.read_obj::<u8>(GuestAddress(ENTERED)).unwrap();
    while entered() == 0 {
        engine.run(&mut board, Duration::from_millis(1)).unwrap();
    }
    let saved = engine.save(&mut board).unwrap();
    engine.restore(&mut board, &saved).unwrap();
    engine.run(&mut board, Duration::from_millis(1)).unwrap();
    assert_eq!(entered(), 1);
}
