//! Access to the graphics and sound devices.

use ac97::{Ac97, Played};
use pc_chipset::memory::Ram;
use pc_chipset::{PlugError, VirtioSlot};
use virtio_gpu::{GpuFeatures, VirtioGpu};

use super::Board;
use crate::devices::{GraphicsCard, SoundCard};

impl Board {
    /// Adds a virtio-gpu [device](Self::graphics) with a display of `width` by `height` pixels.
    /// [`VirtioGpu::picture`] returns its framebuffer.
    ///
    /// # Errors
    ///
    /// As [`plug`](Self::plug).
    ///
    /// # Panics
    ///
    /// When a side is not one of [`VirtioGpu::SIDES`].
    pub fn add_graphics(&mut self, ram: &Ram, width: u16, height: u16) -> Result<(), PlugError> {
        let device = VirtioGpu::new(GpuFeatures::ALL, width, height);
        self.plug(|socket| VirtioSlot::new(GraphicsCard::new(device), ram, socket))
    }

    /// The graphics card, if there is one.
    #[must_use]
    pub fn graphics(&self) -> Option<&VirtioGpu> {
        let slot: &VirtioSlot<GraphicsCard> = self.device()?;
        Some(slot.device().device())
    }

    /// Calls `action` with the graphics card, for example to [resize its
    /// display](VirtioGpu::set_monitor). Returns `None` if there is no card.
    pub fn with_graphics<A>(&mut self, action: impl FnOnce(&mut VirtioGpu) -> A) -> Option<A> {
        self.with_device(|slot: &mut VirtioSlot<GraphicsCard>| {
            action(slot.device_mut().device_mut())
        })
    }

    /// Registers `watcher` to be called before the graphics card processes guest requests.
    pub fn watch_graphics(&mut self, watcher: impl FnMut(&VirtioGpu) + Send + 'static) {
        self.with_device(|slot: &mut VirtioSlot<GraphicsCard>| {
            slot.device_mut().watch(Box::new(watcher));
        });
    }

    /// Adds a sound card. [`Ac97::listen`] starts capturing its output.
    ///
    /// # Errors
    ///
    /// As [`plug`](Self::plug).
    pub fn add_sound(&mut self, ram: &Ram) -> Result<(), PlugError> {
        self.plug(|socket| SoundCard::new(ram, socket))
    }

    /// Calls `action` with the sound card, for example to [capture its output](Ac97::listen).
    /// Returns `None` if there is no card.
    pub fn with_sound<A>(&mut self, action: impl FnOnce(&mut Ac97) -> A) -> Option<A> {
        self.with_device(|card: &mut SoundCard| action(card.device_mut()))
    }

    /// Takes the samples played since the last call. Requires [`Ac97::listen`].
    pub fn take_played(&mut self) -> Vec<Played> {
        self.with_sound(Ac97::take_played).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::BoardConfig;
    use guest_boot::kernel::allocate_ram;
    use pc_platform::PortIo;
    use vm_memory::{Bytes, GuestAddress};

    const SIZE: u64 = 1 << 20;

    /// Selects a configuration register of the sound card at 00:07.0.
    fn select(board: &mut Board, register: u32) {
        let address = 0x8000_3800 | register;
        board.port_write(0xcf8, &address.to_le_bytes());
    }

    fn set_command(board: &mut Board, bits: u8) {
        select(board, 4);
        board.port_write(0xcfc, &[bits, 0]);
    }

    fn board(ram: &Ram) -> Board {
        let mut board = Board::new(BoardConfig::new(SIZE, Box::new(std::io::sink())));
        board.add_graphics(ram, 800, 600).unwrap();
        board.add_sound(ram).unwrap();
        board.with_sound(Ac97::listen);
        board
    }

    fn playing_board(ram: &Ram) -> Board {
        // A descriptor list with two buffers of one millisecond each. The second raises an
        // interrupt on completion.
        let list = [0x2000_u32, 96, 0x2000, 96 | 1 << 31];
        ram.write_obj(list, GuestAddress(0x1000)).unwrap();
        ram.write_slice(&[5; 192], GuestAddress(0x2000)).unwrap();
        let mut board = board(ram);
        // Enable I/O decoding and bus mastering.
        set_command(&mut board, 5);
        select(&mut board, 0x14);
        let mut window = [0; 4];
        board.port_read(0xcfc, &mut window);
        let ports = u16::from_le_bytes([window[0] & !3, window[1]]);
        board.port_write(ports + 0x10, &0x1000_u32.to_le_bytes());
        board.port_write(ports + 0x15, &[1]);
        board.port_write(ports + 0x1b, &[0x11]);
        board
    }

    #[test]
    fn sound_card_has_no_timer_without_bus_mastering_and_then_continues() {
        let ram = allocate_ram(SIZE).unwrap();
        let mut board = playing_board(&ram);
        set_command(&mut board, 1);
        board.skip_idle_to(board.now() + 3_000_000);
        assert!(board.take_played().is_empty());
        assert!(board.next_deadline().is_none_or(|at| at > board.now()));
        set_command(&mut board, 5);
        board.skip_idle_to(board.now() + 3_000_000);
        assert_eq!(board.take_played()[0].frames, [[0x0505; 2]; 96]);
    }

    #[test]
    fn restored_sound_card_plays_and_interrupts() {
        let ram = allocate_ram(SIZE).unwrap();
        let mut first = playing_board(&ram);
        let began = first.now();
        first.skip_idle_to(began + 1_500_000);
        // Samples are delivered one buffer at a time.
        assert_eq!(first.take_played()[0].frames.len(), 48);
        assert_eq!(first.lines() & 1 << 11, 0);

        let mut second = board(&ram);
        second.restore(&first.save().unwrap()).unwrap();
        assert_eq!(second.graphics().unwrap().monitor(), (800, 600));
        for board in [&mut first, &mut second] {
            board.skip_idle_to(began + 2_100_000);
            let played = board.take_played();
            assert_eq!(played[0].frames, [[0x0505; 2]; 48]);
            assert_eq!(board.lines() & 1 << 11, 1 << 11);
        }
        let same = first.save().unwrap() == second.save().unwrap();
        assert!(same, "nothing could tell them apart");
    }
}
