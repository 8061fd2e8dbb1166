//! Minimal PCI drivers that set up BARs, MSI-X and virtqueues.

use arbitrary::{Result, Unstructured};
use machine::Board;
use machine::x86_dbt::{Mmio, PortIo};

/// Starts whatever is on the bus.
pub(super) fn start_all(board: &mut Board) {
    for function in functions() {
        let identity = read_config(board, function, 0);
        if identity == u32::MAX {
            continue;
        }
        // Enable memory decoding, I/O decoding and bus mastering.
        write_config(board, function, 4, 7);
        enable_messages(board, function);
        if identity & 0xffff == VIRTIO {
            let base = read_config(board, function, 0x10) & !0xf;
            start_virtio(board, base.into(), function);
        }
    }
}

/// Accesses the BAR of a random function.
pub(super) fn access(u: &mut Unstructured<'_>, board: &mut Board) -> Result<()> {
    let functions: Vec<_> = functions().collect();
    let base = read_config(board, *u.choose(&functions)?, 0x10);
    // Structures are 4 KiB apart; kicks are at the fourth.
    let page: u64 = if u.ratio(1, 2)? {
        3
    } else {
        u.int_in_range(0..=7)?
    };
    let address = u64::from(base & !0xf) + (page << 12) + u64::from(u.int_in_range(0..=24_u8)? * 4);
    let mut data = u.arbitrary::<u32>()?.to_le_bytes();
    if u.ratio(2, 3)? {
        board.mmio_write(address, &data);
    }
    board.mmio_read(address, &mut data);
    Ok(())
}

/// The configuration addresses (mechanism #1) of the functions on bus 0.
fn functions() -> impl Iterator<Item = u32> {
    (1..12).map(|device| 1 << 31 | device << 11)
}

/// 4.1.4.3 and 3.1.1 of virtio 1.3: everything is accepted, and each queue has eight entries.
fn start_virtio(board: &mut Board, base: u64, function: u32) {
    let write = |board: &mut Board, offset: u64, length: usize, value: u64| {
        board.mmio_write(base + offset, &value.to_le_bytes()[..length]);
    };
    for status in [0, 3] {
        write(board, 0x14, 1, status);
    }
    for half in 0..2 {
        write(board, 0x00, 4, half);
        let mut offered = [0; 4];
        board.mmio_read(base + 4, &mut offered);
        write(board, 0x08, 4, half);
        write(board, 0x0c, 4, u32::from_le_bytes(offered).into());
    }
    write(board, 0x14, 1, 11);
    write(board, 0x10, 2, 0);
    let memory = 0x20_0000 + u64::from(function >> 11 & 31) * 0x1_0000;
    for queue in 0..6 {
        write(board, 0x16, 2, queue);
        write(board, 0x18, 2, 8);
        write(board, 0x1a, 2, 1);
        for (part, offset) in (0..).zip([0x20, 0x28, 0x30]) {
            write(board, offset, 8, memory + queue * 0x1000 + part * 0x400);
        }
        write(board, 0x1c, 2, 1);
    }
    write(board, 0x14, 1, 15);
}

/// Switches MSI-X on, with each of its first vectors unmasked; the window must be where the tables
/// are.
fn enable_messages(board: &mut Board, function: u32) {
    let mut at = read_config(board, function, 0x34) & 0xff;
    while at != 0 {
        let capability = read_config(board, function, at);
        if capability & 0xff == MSIX {
            write_config(board, function, at, capability | 1 << 31);
            let base = u64::from(read_config(board, function, 0x10) & !0xf);
            for vector in 0..4_u64 {
                let entry = base + 0x4000 + 16 * vector;
                board.mmio_write(entry, &0xfee0_0000_u64.to_le_bytes());
                board.mmio_write(entry + 8, &(0x40 + vector).to_le_bytes());
            }
        }
        at = capability >> 8 & 0xff;
    }
}

fn read_config(board: &mut Board, function: u32, register: u32) -> u32 {
    board.port_write(0xcf8, &(function | register).to_le_bytes());
    let mut data = [0; 4];
    board.port_read(0xcfc, &mut data);
    u32::from_le_bytes(data)
}

fn write_config(board: &mut Board, function: u32, register: u32, value: u32) {
    board.port_write(0xcf8, &(function | register).to_le_bytes());
    board.port_write(0xcfc, &value.to_le_bytes());
}

const VIRTIO: u32 = 0x1af4;
const MSIX: u32 = 0x11;
