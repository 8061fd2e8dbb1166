use std::io;

use pc_chipset::layout::PCI_CONFIGURATION;
use pc_chipset::memory::Ram;
use pc_platform::Mmio;

use super::*;
use crate::UserNetwork;
use crate::{BoardConfig, SavedBoard};
use guest_boot::kernel::allocate_ram;

fn board(ram: &Ram, functions: u8) -> Result<Board, PlugError> {
    let mut board = Board::new(BoardConfig::new(1 << 20, Box::new(io::sink())));
    let network = NetworkConfig::new(ram, Box::new(UserNetwork::new()));
    board.add_shared_network(network, functions)?;
    Ok(board)
}

/// The address of a register of 00:06.
fn register(function: u64, offset: u64) -> u64 {
    u64::from(PCI_CONFIGURATION) | 6 << 15 | function << 12 | offset
}

fn read(board: &mut Board, address: u64) -> u32 {
    let mut word = [0; 4];
    board.mmio_read(address, &mut word);
    u32::from_le_bytes(word)
}

/// Enables two virtual functions, with their registers at `0xe000_0000`.
fn enable(board: &mut Board) {
    board.mmio_write(register(0, 0x124), &0xe000_0000_u32.to_le_bytes());
    board.mmio_write(register(0, 0x110), &[2, 0]);
    board.mmio_write(register(0, 0x108), &[9, 0]);
}

/// The status register of the first virtual function.
const STATUS: u64 = 0xe000_0014;

#[test]
fn vf_registers_exist_only_while_enabled() {
    let ram = allocate_ram(1 << 20).unwrap();
    let mut board = board(&ram, 3).unwrap();
    assert_eq!(read(&mut board, register(0, 0x100)), 0x0001_0010);
    assert_eq!(read(&mut board, register(1, 8)), u32::MAX);
    enable(&mut board);
    assert_eq!(read(&mut board, register(1, 8)) >> 16, 0x0200);
    assert_eq!(read(&mut board, register(3, 8)), u32::MAX, "two of three");
    board.mmio_write(STATUS, &[1]);
    assert_eq!(read(&mut board, STATUS) & 0xff, 1);
    assert_eq!(
        read(&mut board, STATUS + 0x8000) & 0xff,
        0,
        "another device"
    );
    board.mmio_write(register(0, 0x108), &[0, 0]);
    assert_eq!(read(&mut board, STATUS), u32::MAX);
    enable(&mut board);
    assert_eq!(read(&mut board, STATUS) & 0xff, 0, "it begins anew");
}

#[test]
fn vf_state_survives_restore() {
    let ram = allocate_ram(1 << 20).unwrap();
    let mut saved = board(&ram, 3).unwrap();
    enable(&mut saved);
    board_writes(&mut saved);
    let state = saved.save().unwrap();
    let mut other = board(&ram, 3).unwrap();
    other.restore(&state).unwrap();
    assert_eq!(read(&mut other, STATUS) & 0xff, 1);
    assert_eq!(other.save().unwrap().difference(&state), None);
    // Roll back to before the VFs were enabled, then forward again.
    let before = board(&ram, 3).unwrap().save().unwrap();
    other.restore(&before).unwrap();
    assert_eq!(read(&mut other, STATUS), u32::MAX);
    other.restore(&state).unwrap();
    assert_eq!(read(&mut other, STATUS) & 0xff, 1);
    let refused = |saved: &SavedBoard, functions| {
        let mut other = board(&ram, functions).unwrap();
        other.restore(saved).unwrap_err()
    };
    refused(&state, 2);
}

fn board_writes(board: &mut Board) {
    board.mmio_write(register(1, 4), &[4, 0]);
    board.mmio_write(STATUS, &[1]);
}

#[test]
fn invalid_vf_count_is_rejected() {
    let ram = allocate_ram(1 << 20).unwrap();
    for functions in [0, 8] {
        let refused = board(&ram, functions).unwrap_err();
        assert!(refused.to_string().contains("1 to 7"), "{refused}");
    }
}
