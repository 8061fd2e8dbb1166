//! `Served` with devices that answer on another queue, hold buffers, or complete requests later.

use std::collections::VecDeque;
use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;

use rustix::event::{EventfdFlags, eventfd};
use vhost_user::linux::frontend::{enable_ring, negotiate, start_ring};
use vhost_user::linux::memory::{Memory, shared};
use vhost_user::linux::served::Served;
use vhost_user::linux::socket::Socket;
use vhost_user::{Region, Reply, Request, VringAddresses};
use virtio_net::{Cable, NetFeatures, VirtioNet};
use virtqueue::features::{RING_PACKED, VERSION_1};
use virtqueue::testing::{self, segment};
use virtqueue::vm_memory::{Bytes, GuestAddress, GuestMemoryAtomic};
use virtqueue::{
    AsyncServer, DriverQueue, HostRing, Identity, RequestQueue, ServeAsync, VirtioDevice,
};

mod pause;
mod withdrawal;

const MEMORY_BYTES: u64 = 2 << 20;

struct FrontEnd {
    socket: Socket,
    memory: Arc<Memory>,
    file: File,
}

struct Ring {
    driver: DriverQueue<HostRing<Arc<Memory>>>,
    kick: OwnedFd,
    call: OwnedFd,
}

impl FrontEnd {
    fn connect(features: u64, serve: impl FnOnce(Socket) + Send + 'static) -> Self {
        let (memory, file) = shared(MEMORY_BYTES).unwrap();
        Self::connect_with(memory, file, features, serve)
    }

    fn connect_with(
        memory: Arc<Memory>,
        file: File,
        features: u64,
        serve: impl FnOnce(Socket) + Send + 'static,
    ) -> Self {
        let (ours, theirs) = UnixStream::pair().unwrap();
        thread::spawn(|| serve(Socket::new(theirs)));
        let mut socket = Socket::new(ours);
        negotiate(&mut socket, features, 0).unwrap();
        let mut front_end = Self {
            socket,
            memory,
            file,
        };
        front_end.send_memory_table();
        front_end
    }

    fn send_memory_table(&mut self) {
        self.share(MEMORY_BYTES);
    }

    /// Shares the first `size` bytes of memory.
    fn share(&mut self, size: u64) {
        let region = Region {
            guest_address: 0,
            size,
            user_address: 0,
            file_offset: 0,
        };
        let table = Request::SetMemoryTable(vec![region]);
        self.socket.ask(&table, &[self.file.as_fd()]).unwrap();
        self.socket.ask(&Request::Features, &[]).unwrap();
    }

    fn start(&mut self, index: u8) -> Ring {
        self.start_with(index, 0)
    }

    fn start_with(&mut self, index: u8, features: u64) -> Ring {
        let config = testing::config(features, 8, 0x1000 * (1 + u64::from(index)));
        let ring = HostRing::new(&config, Arc::clone(&self.memory)).unwrap();
        let driver = DriverQueue::new(&config, ring, None).unwrap();
        let [kick, call] = [(); 2].map(|()| eventfd(0, EventfdFlags::CLOEXEC).unwrap());
        start_ring(
            &mut self.socket,
            index,
            config.config(),
            0,
            kick.as_fd(),
            call.as_fd(),
        )
        .unwrap();
        enable_ring(&mut self.socket, index.into(), true).unwrap();
        Ring { driver, kick, call }
    }

    /// Starts a ring that has run before, here or under another back end. This does not wait for
    /// the back end, which may refuse the ring.
    fn restart(&mut self, index: u8, queue: &mut Ring, base: u32) {
        queue.kick = eventfd(0, EventfdFlags::CLOEXEC).unwrap();
        let (ring, config) = (index.into(), *queue.driver.config().config());
        let addresses = VringAddresses {
            ring,
            flags: 0,
            descriptors: config.descriptors,
            device: config.device,
            driver: config.driver,
            log: 0,
        };
        self.send(&Request::SetVringEnable {
            ring,
            enabled: true,
        });
        self.send(&Request::SetVringSize { ring, size: 8 });
        self.send(&Request::SetVringAddresses(addresses));
        self.send(&Request::SetVringBase { ring, base });
        let (ring, has_fd) = (index, true);
        let (call, kick) = (
            Request::SetVringCall { ring, has_fd },
            Request::SetVringKick { ring, has_fd },
        );
        self.socket.ask(&call, &[queue.call.as_fd()]).unwrap();
        self.socket.ask(&kick, &[queue.kick.as_fd()]).unwrap();
    }

    fn send(&mut self, request: &Request) {
        self.socket.ask(request, &[]).unwrap();
    }

    /// Returns when the back end has handled all earlier messages.
    fn synchronize(&mut self) {
        self.send(&Request::Features);
    }

    fn stop(&mut self, ring: u32) -> u32 {
        match self.socket.ask(&Request::VringBase { ring }, &[]).unwrap() {
            Reply::VringBase { base, .. } => base,
            other => panic!("{other:?}"),
        }
    }
}

impl Ring {
    fn send(&mut self, readable: &[virtqueue::Segment], writable: &[virtqueue::Segment]) {
        self.driver.add(readable, writable).unwrap();
        if self.driver.publish().unwrap().is_due() {
            rustix::io::write(&self.kick, &1_u64.to_ne_bytes()).unwrap();
        }
    }

    /// Waits for interrupts, and returns the used length of the next chain.
    fn receive(&mut self) -> u32 {
        loop {
            if let Some(used) = self.driver.take_used().unwrap() {
                return used.written;
            }
            rustix::io::read(&self.call, &mut [0; 8]).unwrap();
        }
    }
}

#[derive(Default)]
struct Echo(VecDeque<Vec<u8>>);

impl Cable for Echo {
    fn send(&mut self, frame: &[u8], _: u64) {
        self.0.push_back(frame.to_vec());
    }

    fn waiting(&self) -> &VecDeque<Vec<u8>> {
        &self.0
    }

    fn forget(&mut self, count: usize) {
        self.0.drain(..count);
    }
}

/// Starts `virtio-net` with one receive buffer, and sends a broadcast frame of 100 bytes.
fn send_frame_to_echo(buffer_bytes: u32) -> (FrontEnd, Ring) {
    let mut front_end = FrontEnd::connect(VERSION_1 | NetFeatures::MRG_RXBUF.0, |socket| {
        let net = VirtioNet::new([2, 0, 0, 0, 0, 1], NetFeatures::ALL);
        Served::new(socket, net, Echo::default()).run().unwrap();
    });
    let (mut receive, mut transmit) = (front_end.start(0), front_end.start(1));
    receive.send(&[], &[segment(0x9000, buffer_bytes)]);
    // The device has handled that kick when it replies.
    front_end.send_memory_table();
    front_end
        .memory
        .write_slice(&[0xff; 100], GuestAddress(0x8000 + 12))
        .unwrap();
    transmit.send(&[segment(0x8000, 12 + 100)], &[]);
    assert_eq!(transmit.receive(), 0);
    (front_end, receive)
}

#[test]
fn reply_to_a_transmitted_frame_is_delivered_without_a_kick() {
    let (_front_end, mut receive) = send_frame_to_echo(2048);
    assert_eq!(receive.receive(), 12 + 100);
}

#[test]
fn ring_stops_before_the_receive_buffers_that_the_device_holds() {
    let (mut front_end, _receive) = send_frame_to_echo(64);
    front_end.send_memory_table();
    assert_eq!(front_end.stop(0), 0);
}

type Handle = GuestMemoryAtomic<Memory>;

/// A device that passes its requests to the test, and reports when the transport waits for them.
struct Forwarder {
    requests: Sender<virtqueue::Request<Handle>>,
    stops: Sender<()>,
    resets: Arc<AtomicU32>,
}

impl Forwarder {
    fn new(requests: Sender<virtqueue::Request<Handle>>, stops: Sender<()>) -> Self {
        let resets = Arc::default();
        Self {
            requests,
            stops,
            resets,
        }
    }
}

impl VirtioDevice for Forwarder {
    fn offered(&self) -> u64 {
        VERSION_1 | RING_PACKED
    }

    fn negotiate(&mut self, _: u64) -> bool {
        true
    }

    fn read_config(&self, _: u64, _: &mut [u8]) {}

    fn reset(&mut self) {
        self.resets.fetch_add(1, Ordering::Relaxed);
    }
}

impl ServeAsync<Handle> for Forwarder {
    fn identity(&self) -> Identity {
        Identity {
            device_type: 4,
            class: [0xff, 0, 0],
            queues: 256,
            queue_size: 8,
            config_length: 0,
        }
    }

    fn notify(&mut self, _: u16, queue: &RequestQueue<Handle>) {
        while let Some(request) = queue.pop() {
            self.requests.send(request).unwrap();
        }
    }

    fn stop_queue(&mut self, _: u16) {
        let _ = self.stops.send(());
    }
}

/// Starts a `Forwarder`, and returns once it has popped one request.
fn start_request() -> (FrontEnd, Ring, virtqueue::Request<Handle>, Receiver<()>) {
    let ((requests, popped), (stops, stopping)) = (mpsc::channel(), mpsc::channel());
    let mut front_end = FrontEnd::connect(VERSION_1, |socket| {
        let device = |memory: &_| AsyncServer::new(Forwarder::new(requests, stops), memory);
        Served::with_memory(socket, device, ()).run().unwrap();
    });
    let mut ring = front_end.start(0);
    ring.send(&[], &[segment(0x8000, 4)]);
    (front_end, ring, popped.recv().unwrap(), stopping)
}

#[test]
fn request_completes_on_another_thread_after_a_new_memory_table() {
    let (mut front_end, mut ring, request, _) = start_request();
    front_end.send_memory_table();
    request.write(request.memory(), 0, b"data").unwrap();
    request.complete(4);
    assert_eq!(ring.receive(), 4);
    assert_eq!(
        front_end
            .memory
            .read_obj::<[u8; 4]>(GuestAddress(0x8000))
            .unwrap(),
        *b"data"
    );
}

#[test]
fn stop_is_answered_after_the_request_in_flight_has_been_published() {
    let (mut front_end, mut ring, request, stopping) = start_request();
    thread::spawn(move || {
        stopping.recv().unwrap();
        request.complete(3);
    });
    assert_eq!(front_end.stop(0), 1);
    assert_eq!(ring.driver.take_used().unwrap().unwrap().written, 3);
    assert_eq!(front_end.stop(0), 1, "a second stop has the same answer");
}

#[test]
fn stop_lets_the_caller_complete_requests_from_its_own_events() {
    let ((requests, popped), (stops, stopping)) = (mpsc::channel(), mpsc::channel());
    let (completions, mut disk) = UnixStream::pair().unwrap();
    let mut front_end = FrontEnd::connect(VERSION_1, move |socket| {
        let device = |memory: &_| AsyncServer::new(Forwarder::new(requests, stops), memory);
        let mut served = Served::with_memory(socket, device, ());
        completions.set_nonblocking(true).unwrap();
        while served.poll(&[completions.as_fd()]).unwrap() {
            if rustix::io::read(&completions, &mut [0]) == Ok(1) {
                popped.recv().unwrap().complete(3);
            }
        }
    });
    let mut ring = front_end.start(0);
    ring.send(&[], &[segment(0x8000, 4)]);
    let disk = thread::spawn(move || {
        stopping.recv().unwrap();
        std::io::Write::write_all(&mut disk, &[1]).unwrap();
        disk
    });
    assert_eq!(front_end.stop(0), 1);
    assert_eq!(ring.receive(), 3);
    drop((front_end, disk.join()));
}
