//! Devices that can take a request, and do not say so.

use std::os::unix::net::{UnixDatagram, UnixStream};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;

use vhost_user::Daemon;
use vhost_user::front_end::{DriverRing, FrontEnd};
use virtqueue::features::{EVENT_IDX, VERSION_1};
use virtqueue::testing::{config, segment};
use virtqueue::{Device, Handled, Identity, Request, Round, VirtioDevice};
use vm_memory::GuestMemory;

const REQUESTS: u8 = 8;

/// Completes one request for each byte that `fetch` returns.
struct Forgetful<F> {
    fetch: F,
    byte: Option<u8>,
    /// Whether it claims to be ready without a byte, like a device whose socket is full.
    puts_back: bool,
}

impl<F> VirtioDevice for Forgetful<F> {
    fn reset(&mut self) {}
}

impl<F: FnMut() -> Option<u8>> Device for Forgetful<F> {
    fn identity(&self) -> Identity {
        Identity {
            device_type: 4,
            class: [0xff, 0, 0],
            queues: 1,
            queue_size: REQUESTS.into(),
            config_length: 0,
        }
    }

    fn begin_round(&mut self, _: &mut Round, (): &mut ()) {
        self.byte = self.byte.or_else(&mut self.fetch);
    }

    fn is_ready(&self, _: u16, (): &()) -> bool {
        self.puts_back || self.byte.is_some()
    }

    fn handle<M: GuestMemory + ?Sized>(&mut self, request: Request<'_, M>, (): &mut ()) -> Handled {
        match self.byte.take() {
            Some(byte) => request.complete(byte.into()),
            None => request.put_back(),
        }
    }
}

/// Offers all requests at once, and lets `check` wait for them.
fn run(
    fetch: impl FnMut() -> Option<u8> + Send + 'static,
    puts_back: bool,
    source: Option<UnixDatagram>,
    check: impl FnOnce(&mut DriverRing),
) {
    let (ours, theirs) = UnixStream::pair().unwrap();
    let device = Forgetful {
        fetch,
        byte: None,
        puts_back,
    };
    let mut daemon = Daemon::new(theirs, device, ()).unwrap();
    if let Some(source) = source {
        daemon.watch(source).unwrap();
    }
    let daemon = thread::spawn(move || daemon.run());
    let mut front_end = FrontEnd::connect(ours, VERSION_1 | EVENT_IDX, 0, 0x10000).unwrap();
    let config = config(front_end.features, REQUESTS.into(), 0x1000);
    let mut ring = front_end.add_ring(0, &config, None).unwrap();
    for _ in 0..REQUESTS {
        ring.queue.add(&[], &[segment(0x8000, 8)]).unwrap();
    }
    ring.publish().unwrap();
    check(&mut ring);
    drop(front_end);
    daemon.join().unwrap().unwrap();
}

/// Returns a byte only at every tenth call, which is more than one event gives rounds.
fn reluctant(bytes: Receiver<u8>) -> impl FnMut() -> Option<u8> {
    let mut calls = 0_u32;
    move || {
        calls += 1;
        calls.is_multiple_of(10).then(|| bytes.try_recv().ok())?
    }
}

fn exchange(sender: &Sender<u8>, ring: &mut DriverRing) {
    for byte in 1..=3 {
        sender.send(byte).unwrap();
        assert_eq!(ring.wait().unwrap().written, u32::from(byte));
    }
}

#[test]
fn device_that_becomes_ready_without_a_wake_up_is_served() {
    for puts_back in [false, true] {
        let (sender, bytes) = mpsc::channel();
        run(reluctant(bytes), puts_back, None, |ring| {
            exchange(&sender, ring);
        });
    }
}

#[test]
fn discarded_input_does_not_strand_later_input() {
    let (sender, socket) = UnixDatagram::pair().unwrap();
    socket.set_nonblocking(true).unwrap();
    for byte in [1, 0, 0, 0, 0, 0, 2, 0, 3] {
        sender.send(&[byte]).unwrap();
    }
    let source = socket.try_clone().ok();
    let fetch = move || {
        let mut byte = [0];
        socket.recv(&mut byte).ok()?;
        Some(byte[0]).filter(|byte| *byte != 0)
    };
    run(fetch, false, source, |ring| {
        for byte in 1..=3 {
            assert_eq!(ring.wait().unwrap().written, byte);
        }
    });
}
