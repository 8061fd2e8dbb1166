//! Attaches an existing device model. `e1000` has no bus, clock or network: the VMM passes in
//! register accesses, time and frames, and reads back frames and the interrupt level.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use e1000::{Backend, Busy, Compat, E1000, E1000Config};
use pc_chipset::{BusMemory, Claimed, Claims, Context, Device, PciFunction, Place};
use pci_config::{BarKind, ConfigSpace, Header, InterruptPin, MsiMessage};

const GUEST_MAC: [u8; 6] = [0x52, 0x54, 0, 0, 0, 1];
const PEER_MAC: [u8; 6] = [0x52, 0x54, 0, 0, 0, 2];
/// Without a limit, a guest that sends but never receives could use up the host's memory.
const WAITING_FRAMES_MAX: usize = 64;

pub(crate) struct Nic {
    model: E1000,
    memory: Arc<BusMemory>,
    network: Reflector,
}

impl Nic {
    pub(crate) fn new(memory: Arc<BusMemory>) -> Self {
        let (mac, compat) = (GUEST_MAC, Compat::Datasheet);
        let model = E1000::new(E1000Config { mac, compat });
        let network = Reflector::default();
        Self {
            model,
            memory,
            network,
        }
    }

    /// Does the NIC's DMA. A frame that the network has no room for stays in the guest's ring, and
    /// one that the guest has no buffer for stays in the network, until a later poll.
    fn poll(&mut self, board: &Context<'_>) {
        if !board.is_bus_master() {
            return;
        }
        // The loop ends, because the vCPU is not running and so cannot add frames or buffers.
        while self.model.poll(&*self.memory, &mut self.network).timeout == Some(Duration::ZERO) {
            self.model.advance(board.now());
        }
    }
}

impl Claimed for Nic {
    /// A PCI function with the registers in BAR 0 and the ports in BAR 1.
    fn claims(&mut self) -> Claims {
        let mut space = ConfigSpace::new(Header {
            vendor: E1000::VENDOR,
            device: E1000::DEVICE,
            revision: E1000::REVISION,
            class: E1000::CLASS,
            subsystem_vendor: E1000::SUBSYSTEM_VENDOR,
            subsystem: E1000::SUBSYSTEM,
            ..Header::default()
        });
        let prefetchable = false;
        let registers = space.add_bar(0, BarKind::Memory32 { prefetchable }, E1000::MEMORY_LENGTH);
        let ports = space.add_bar(1, BarKind::Io, E1000::IO_LENGTH);
        registers.and(ports).expect("both sizes are powers of two");
        space.set_interrupt_pin(InterruptPin::A);
        Claims::function(space)
    }
}

impl Device for Nic {
    fn name(&self) -> &str {
        "e1000"
    }

    fn read(&mut self, address: Place, data: &mut [u8], _: &mut Context<'_>) {
        match address {
            Place::Window { bar: 0, offset } => self.model.read(offset, data),
            Place::Window { bar: 1, offset } => self.model.io_read(offset, data),
            _ => data.fill(0xff),
        }
    }

    fn write(&mut self, address: Place, data: &[u8], board: &mut Context<'_>) {
        match address {
            Place::Window { bar: 0, offset } => self.model.write(offset, data),
            Place::Window { bar: 1, offset } => self.model.io_write(offset, data),
            _ => {}
        }
        // A write only queues work, or provides buffers for the frames that wait.
        self.poll(board);
    }

    /// The NIC delays interrupts to batch them. The board calls `advance` when a delay ends.
    fn next_deadline(&self) -> Option<u64> {
        self.model.next_deadline()
    }

    fn advance(&mut self, board: &mut Context<'_>) {
        self.model.advance(board.now());
    }

    fn pci(&mut self) -> Option<&mut dyn PciFunction> {
        Some(self)
    }
}

impl PciFunction for Nic {
    /// The level of INTA#, which the board polls after each access and routes to the I/O APIC.
    fn interrupt(&mut self, _: &mut Context<'_>, _send_msi: &mut dyn FnMut(MsiMessage)) -> bool {
        self.model.interrupt()
    }
}

/// The network backend, in place of a TAP interface. It holds the frames for the guest.
#[derive(Default)]
struct Reflector(VecDeque<Vec<u8>>);

impl Backend for Reflector {
    fn send(&mut self, frame: &[u8]) -> Result<(), Busy> {
        if self.0.len() == WAITING_FRAMES_MAX {
            return Err(Busy);
        }
        self.0.extend(reflect(frame));
        Ok(())
    }

    fn peek(&mut self) -> Option<&[u8]> {
        self.0.front().map(Vec::as_slice)
    }

    fn pop(&mut self) {
        self.0.pop_front();
    }
}

/// Swaps a frame's IP addresses, so the guest reaches itself under any neighbour's address.
/// Checksums are sums, which a swap leaves valid.
fn reflect(frame: &[u8]) -> Option<Vec<u8>> {
    let mut reply = [&GUEST_MAC, &PEER_MAC, frame.get(12..)?].concat();
    let (source, destination) = match frame.get(12..14)? {
        [0x08, 0x00] => (26..30, 30..34), // IPv4
        [0x08, 0x06] => {
            // ARP repeats the sender's MAC address (RFC 826).
            reply.get_mut(22..28)?.copy_from_slice(&PEER_MAC);
            (28..32, 38..42)
        }
        _ => return None,
    };
    let [source, destination] = reply.get_disjoint_mut([source, destination]).ok()?;
    source.swap_with_slice(destination);
    Some(reply)
}
