//! Tests how the board serves virtio devices that have a backlog or complete requests later.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{self, Receiver, Sender};
use std::task::Waker;

use pc_board::guest_boot::kernel::allocate_ram;
use pc_board::memory::Ram;
use pc_board::virtio::Backed;
use pc_board::virtio_pci::virtqueue::testing::{self, Forwarder, segment};
use pc_board::virtio_pci::virtqueue::vm_memory::GuestMemory;
use pc_board::virtio_pci::virtqueue::{
    Device, DriverQueue, Handled, HostRing, Identity, KeptRequest, Request, Round, VirtioDevice,
};
use pc_board::{Board, BoardConfig, BusMemory, Mmio, PortIo, Socket, VirtioFunction, VirtioSlot};

const IDENTITY: Identity = Identity {
    device_type: 0x3f,
    class: [0xff, 0, 0],
    queues: 1,
    queue_size: 16,
    config_length: 0,
};
// Offsets in the function's BAR.
const STATUS: u64 = 0x14;
const NOTIFY: u64 = 0x3000;

/// Takes one request in each round, while another thread lets it.
#[derive(Default)]
struct OneAtATime {
    is_blocked: Arc<AtomicBool>,
    /// Gets the waker, if the test wakes the device.
    wakers: Option<Sender<Waker>>,
}

impl VirtioDevice for OneAtATime {
    fn reset(&mut self) {}
}

impl Device for OneAtATime {
    fn identity(&self) -> Identity {
        IDENTITY
    }

    fn is_ready(&self, _: u16, (): &()) -> bool {
        !self.is_blocked.load(Relaxed)
    }

    fn begin_round(&mut self, round: &mut Round, (): &mut ()) {
        round.set_limit(1);
    }

    fn handle<M: GuestMemory + ?Sized>(&mut self, request: Request<'_, M>, (): &mut ()) -> Handled {
        request.complete(0)
    }

    fn set_waker(&mut self, waker: &Waker) {
        if let Some(wakers) = &self.wakers {
            wakers.send(waker.clone()).unwrap();
        }
    }
}

fn start_forwarder(
    ram: &Ram,
    stops: Option<Sender<u16>>,
) -> (Guest<'_>, Receiver<KeptRequest<BusMemory>>) {
    let mut requests = None;
    let guest = Guest::start(ram, |socket| {
        let (mut device, receiver) = Forwarder::new(&*socket.memory(ram));
        device.stops = stops;
        requests = Some(receiver);
        Backed::over("test", device, ())
    });
    (guest, requests.unwrap())
}

struct Guest<'r> {
    board: Board,
    bar: u64,
    driver: DriverQueue<HostRing<&'r Ram>>,
}

impl<'r> Guest<'r> {
    /// Plugs the device in at 00:06.0, and starts it as a driver does.
    fn start<D: VirtioFunction>(ram: &'r Ram, device: impl FnOnce(&Socket) -> D) -> Self {
        let mut board = Board::new(BoardConfig::new(1 << 20, Box::new(io::sink())));
        board
            .plug(|socket| VirtioSlot::new(device(socket), ram, socket))
            .unwrap();
        board.port_write(0xcf8, &0x8000_3004_u32.to_le_bytes());
        board.port_write(0xcfc, &[6, 0]);
        board.port_write(0xcf8, &0x8000_3010_u32.to_le_bytes());
        let mut bar = [0; 4];
        board.port_read(0xcfc, &mut bar);
        let bar = u64::from(u32::from_le_bytes(bar) & !0xf);
        let config = testing::config(0, 16, 0x1000);
        let driver = DriverQueue::new(&config, HostRing::new(&config, ram).unwrap(), None).unwrap();
        let rings = config.config();
        for (offset, value, length) in [
            (STATUS, 3, 1),
            (0x08, 1, 4),
            (0x0c, 1, 4),
            (STATUS, 11, 1),
            (0x20, rings.descriptors, 8),
            (0x28, rings.driver, 8),
            (0x30, rings.device, 8),
            (0x1c, 1, 2),
            (STATUS, 15, 1),
        ] {
            board.mmio_write(bar + offset, &u64::to_le_bytes(value)[..length]);
        }
        Self { board, bar, driver }
    }

    fn send(&mut self, count: usize) {
        for _ in 0..count {
            self.driver.add(&[], &[segment(0x8000, 4)]).unwrap();
        }
        let _ = self.driver.publish().unwrap();
        self.board.mmio_write(self.bar + NOTIFY, &[0; 2]);
    }

    /// Lets a millisecond pass without any access by the guest, and returns the used lengths.
    fn wait(&mut self) -> Vec<u32> {
        let end = self.board.now() + 1_000_000;
        self.board.skip_idle_until(|board| board.now() >= end);
        let used = std::iter::from_fn(|| self.driver.take_used().unwrap());
        used.map(|used| used.written).collect()
    }

    fn status(&mut self) -> u8 {
        let mut status = [0];
        self.board.mmio_read(self.bar + STATUS, &mut status);
        status[0]
    }
}

#[test]
fn backlog_is_served_without_another_kick() {
    let ram = allocate_ram(1 << 20).unwrap();
    let mut guest = Guest::start(&ram, |_| Backed::over("test", OneAtATime::default(), ()));
    guest.send(16);
    assert_eq!(guest.wait().len(), 16);
}

#[test]
fn asynchronous_device_completes_later_and_delays_its_reset() {
    let ram = allocate_ram(1 << 20).unwrap();
    let (mut guest, popped) = start_forwarder(&ram, None);
    guest.send(2);
    let (first, second) = (popped.try_recv().unwrap(), popped.try_recv().unwrap());
    assert!(guest.wait().is_empty());
    std::thread::spawn(move || second.complete(4))
        .join()
        .unwrap();
    assert_eq!(guest.wait(), [4]);

    guest.board.mmio_write(guest.bar + STATUS, &[0]);
    assert!(first.is_cancelled());
    assert_ne!(guest.status(), 0);
    drop(first);
    assert_eq!(guest.status(), 0);
}

#[test]
fn end_of_bus_mastering_waits_for_an_asynchronous_request() {
    let ram = allocate_ram(1 << 20).unwrap();
    let (stops, stopping) = mpsc::channel();
    let (mut guest, popped) = start_forwarder(&ram, Some(stops));
    guest.send(1);
    let request = popped.try_recv().unwrap();
    std::thread::spawn(move || {
        stopping.recv().unwrap();
        request.complete(4);
    });
    guest
        .board
        .port_write(0xcf8, &0x8000_3004_u32.to_le_bytes());
    guest.board.port_write(0xcfc, &[2]);
    assert_eq!(guest.driver.take_used().unwrap().unwrap().written, 4);
}

#[test]
fn device_that_becomes_ready_on_another_thread_is_served() {
    let ram = allocate_ram(1 << 20).unwrap();
    let is_blocked = Arc::new(AtomicBool::new(true));
    let (wakers, waker) = mpsc::channel();
    let device = OneAtATime {
        is_blocked: Arc::clone(&is_blocked),
        wakers: Some(wakers),
    };
    let mut guest = Guest::start(&ram, |_| Backed::over("test", device, ()));
    guest.send(2);
    assert!(guest.wait().is_empty());
    is_blocked.store(false, Relaxed);
    waker.recv().unwrap().wake();
    assert_eq!(guest.wait().len(), 2);
}

#[test]
fn device_that_becomes_ready_without_a_waker_is_served() {
    let ram = allocate_ram(1 << 20).unwrap();
    let is_blocked = Arc::new(AtomicBool::new(true));
    let device = OneAtATime {
        is_blocked: Arc::clone(&is_blocked),
        wakers: None,
    };
    let mut guest = Guest::start(&ram, |_| Backed::over("test", device, ()));
    guest.send(2);
    assert!(guest.wait().is_empty());
    is_blocked.store(false, Relaxed);
    let served: usize = (0..8).map(|_| guest.wait().len()).sum();
    assert_eq!(served, 2);
}
