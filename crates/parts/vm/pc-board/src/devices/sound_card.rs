//! A sound card on the PCI bus.

use std::sync::Arc;

use ac97::{Ac97, Ac97State};
use pc_chipset::memory::Ram;
use pc_chipset::{
    BusMemory, Claimed, Claims, Context, Device, PciFunction, Place, Saved, Section, Socket,
    StateError,
};
use pci_config::{BarKind, ConfigSpace, Header, InterruptPin, MsiMessage};

/// An Intel 82801AA AC'97 controller, for Linux's `snd-intel8x0` driver.
/// [`Board::add_sound`](crate::Board::add_sound) puts one on the board.
#[derive(Debug)]
pub struct SoundCard {
    card: Ac97,
    memory: Arc<BusMemory>,
    /// Bus Master Enable, as of the last time that the board collected the interrupt.
    is_bus_master: bool,
}

impl SoundCard {
    /// Creates a card that reads samples from `ram`, for [`Board::plug`](crate::Board::plug).
    #[must_use]
    pub fn new(ram: &Ram, socket: &Socket) -> Self {
        Self {
            card: Ac97::new(),
            memory: socket.memory(ram),
            is_bus_master: false,
        }
    }

    /// The controller.
    #[must_use]
    pub fn device(&self) -> &Ac97 {
        &self.card
    }

    /// Mutable access to the device model.
    pub fn device_mut(&mut self) -> &mut Ac97 {
        &mut self.card
    }

    /// Advances playback to the current time, if bus mastering is enabled.
    fn advance_playback(&mut self, board: &Context<'_>) {
        if board.is_bus_master() {
            self.card.advance(board.now(), &*self.memory);
        }
    }
}

impl Claimed for SoundCard {
    fn claims(&mut self) -> Claims {
        let (vendor, device) = Ac97::PCI_ID;
        let mut function = ConfigSpace::new(Header {
            vendor,
            device,
            revision: 1,
            class: [0x04, 0x01, 0x00],
            // These subsystem IDs tell Linux that it runs in a VM, so that it does not read the DMA
            // position twice.
            subsystem_vendor: 0x1af4,
            subsystem: 0x1100,
            ..Header::default()
        });
        for (index, ports) in [Ac97::MIXER_PORTS, Ac97::BUS_MASTER_PORTS]
            .iter()
            .enumerate()
        {
            let added = function.add_bar(index, BarKind::Io, *ports);
            added.expect("a power of two up to 256");
        }
        function.set_interrupt_pin(InterruptPin::A);
        Claims::function(function)
    }
}

impl Device for SoundCard {
    fn name(&self) -> &'static str {
        "sound card"
    }

    fn read(&mut self, at: Place, data: &mut [u8], board: &mut Context<'_>) {
        self.advance_playback(board);
        match at {
            Place::Window { bar: 0, offset } => self.card.read_mixer(offset, data),
            Place::Window { offset, .. } => self.card.read_bus_master(offset, data),
            _ => {}
        }
    }

    fn write(&mut self, at: Place, data: &[u8], board: &mut Context<'_>) {
        self.advance_playback(board);
        match at {
            Place::Window { bar: 0, offset } => self.card.write_mixer(offset, data),
            Place::Window { offset, .. } => self.card.write_bus_master(offset, data),
            _ => {}
        }
        self.advance_playback(board);
    }

    fn advance(&mut self, board: &mut Context<'_>) {
        self.advance_playback(board);
    }

    fn next_deadline(&self) -> Option<u64> {
        // Playback cannot advance without DMA, so its deadline would stay due forever.
        self.card.next_deadline().filter(|_| self.is_bus_master)
    }

    fn pci(&mut self) -> Option<&mut dyn PciFunction> {
        Some(self)
    }

    fn saved(&mut self) -> Option<&mut dyn Saved> {
        Some(self)
    }
}

impl PciFunction for SoundCard {
    fn interrupt(&mut self, board: &mut Context<'_>, _: &mut dyn FnMut(MsiMessage)) -> bool {
        self.is_bus_master = board.is_bus_master();
        self.card.interrupt()
    }
}

impl Saved for SoundCard {
    fn save(&mut self) -> Result<Section, StateError> {
        Ok(Section::new(1, &self.card.state()))
    }

    fn restore(&mut self, saved: &Section) -> Result<(), StateError> {
        let state: Ac97State = saved.get(1)?;
        self.card.restore(state).map_err(StateError::invalid)
    }
}
