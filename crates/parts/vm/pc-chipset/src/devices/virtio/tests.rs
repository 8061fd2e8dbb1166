use std::cell::Cell;
use std::rc::Rc;

use guest_boot::kernel::allocate_ram;
use pc_platform::{Mmio, PortIo};

use virtio_pci::virtqueue::vm_memory::GuestMemory;
use virtio_pci::virtqueue::{Handled, Identity, Request};

use super::*;
use crate::board::{Board, BoardConfig};

/// A device without work that counts how often it is polled.
struct Idle(Rc<Cell<u32>>);

impl VirtioDevice for Idle {
    fn reset(&mut self) {}
}

impl VirtioFunction for Idle {
    fn name(&self) -> &'static str {
        "idle"
    }
}

impl virtqueue::Device for Idle {
    fn identity(&self) -> Identity {
        Identity {
            device_type: 0x3f,
            class: [0xff, 0, 0],
            queues: 1,
            queue_size: 16,
            config_length: 0,
        }
    }

    fn is_ready(&self, _: u16, _: &()) -> bool {
        true
    }

    fn handle<M: GuestMemory + ?Sized>(&mut self, _: Request<'_, M>, _: &mut ()) -> Handled {
        unreachable!("no queue was kicked")
    }

    fn wants(&self, _: &()) -> u64 {
        self.0.set(self.0.get() + 1);
        0
    }
}

/// Reads a configuration register of 00:06.0, the slot of the first added device.
fn config(board: &mut Board, register: u8) -> [u8; 4] {
    board.port_write(0xcf8, &[register, 0x30, 0, 0x80]);
    let mut value = [0; 4];
    board.port_read(0xcfc, &mut value);
    value
}

#[test]
fn each_access_polls_device_once() {
    let ram = allocate_ram(1 << 20).unwrap();
    let mut board = Board::new(BoardConfig::new(1 << 20, Box::new(io::sink())));
    let asked = Rc::new(Cell::new(0));
    let device = Idle(Rc::clone(&asked));
    board
        .plug(|socket| VirtioSlot::new(device, &ram, socket))
        .unwrap();
    config(&mut board, 4);
    // Enable memory decoding and bus mastering.
    board.port_write(0xcfc, &[6, 0]);
    let bars = (0x10..0x28).step_by(4);
    let window = bars.map(|bar| u32::from_le_bytes(config(&mut board, bar)));
    let window = window.into_iter().find(|bar| *bar > 0xffff).unwrap() & !0xf;

    let mut count = |access: &mut dyn FnMut(&mut Board)| {
        asked.set(0);
        access(&mut board);
        asked.get()
    };
    // Access the feature select register, which does not kick a queue.
    let write = count(&mut |board| board.mmio_write(u64::from(window) + 8, &[0; 4]));
    let read = count(&mut |board| board.mmio_read(u64::from(window) + 8, &mut [0; 4]));
    assert_eq!((write, read), (1, 1));
    // A host event also polls the device.
    let from_outside = count(&mut |board| {
        board.with_device(|_: &mut VirtioSlot<Idle>| ());
    });
    assert_eq!(from_outside, 1);
}
