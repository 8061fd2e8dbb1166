//! Tests the device with a simulated driver.

use virtio_fs::virtqueue::testing::{self, segment};
use virtio_fs::virtqueue::vm_memory::{Bytes, GuestAddress};
use virtio_fs::virtqueue::{Device, Notify, VirtioDevice};
use virtio_fs::{RETRY, Request, Server, VirtioFs};

/// Replies with the node and the arguments, or fails with the opcode as the error.
struct Echo;

impl Server for Echo {
    fn handle(&mut self, request: Request<'_>, reply: &mut Vec<u8>) -> Result<(), u16> {
        reply.push(request.node.try_into().unwrap());
        reply.extend(request.arguments);
        match request.opcode {
            0 => Ok(()),
            error => Err(error.try_into().unwrap()),
        }
    }
}

/// Builds a request with ID 7 for node 3. The header's length field is set to `length`.
fn request(length: u32, opcode: u32, arguments: &[u8]) -> Vec<u8> {
    let header = [u64::from(length) | u64::from(opcode) << 32, 7, 3, 0, 0];
    [header.map(u64::to_le_bytes).as_flattened(), arguments].concat()
}

fn reply(error: i32, body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(16 + body.len()).unwrap().to_le_bytes();
    [&length, &error.to_le_bytes(), &7u64.to_le_bytes()[..], body].concat()
}

/// Sends `request` to the device with a reply buffer of `room` bytes, and returns the reply.
fn exchange_request(request: &[u8], room: u32) -> Vec<u8> {
    const VERSION_1: u64 = 1 << 32;
    let (memory, mut device) = (testing::memory(0x1_0000), VirtioFs::new("tag").unwrap());
    assert!(device.negotiate(VERSION_1));
    let (mut driver, mut queue) = testing::driver_and_device(&memory, VERSION_1, 8, 0x1000);
    memory.write_slice(request, GuestAddress(0x8000)).unwrap();
    let readable = [segment(0x8000, request.len().try_into().unwrap())];
    let writable = Vec::from_iter((room > 0).then(|| segment(0x9000, room)));
    driver.add(&readable, &writable).unwrap();
    let _ = driver.publish().unwrap();
    let _ = queue.serve(1, &mut device, &memory, &mut Echo, 0).unwrap();
    assert_eq!(device.wants(&Echo), 0);
    let written = driver.take_used().unwrap().unwrap().written;
    let mut reply = vec![0; written as usize];
    memory.read_slice(&mut reply, GuestAddress(0x9000)).unwrap();
    reply
}

#[test]
fn reply_carries_length_and_request_id() {
    assert_eq!(
        exchange_request(&request(42, 0, b"abc"), 19),
        reply(0, b"\x03ab")
    );
    assert_eq!(exchange_request(&request(42, 2, b"ab"), 99), reply(-2, b""));
    assert_eq!(
        exchange_request(&request(40, 0, b""), 0),
        b"",
        "as for FORGET"
    );
}

#[test]
fn request_with_wrong_length_gets_error_reply() {
    for (length, room) in [(39, 99), (43, 99), (u32::MAX, 99), (42, 18)] {
        assert_eq!(
            exchange_request(&request(length, 0, b"ab"), room),
            reply(-5, b"")
        );
    }
    assert_eq!(exchange_request(&request(40, 0, b"")[..39], 99), b"");
}

#[test]
fn config_space_holds_tag_and_one_request_queue() {
    let mut config = [0xff; 44];
    VirtioFs::new("tools").unwrap().read_config(0, &mut config);
    assert_eq!(
        config[..],
        [&b"tools"[..], &[0; 31], &[1], &[0; 7]].concat()
    );
    assert!(VirtioFs::new(&"x".repeat(36)).is_ok());
    for tag in ["", "a\0", &"x".repeat(37)] {
        assert!(VirtioFs::new(tag).is_err(), "{tag:?}");
    }
}

#[test]
fn postponed_request_completes_after_later_ones() {
    let (memory, mut device) = (testing::memory(0x1_0000), VirtioFs::new("tag").unwrap());
    let (mut driver, mut queue) = testing::driver_and_device(&memory, 1 << 32, 8, 0x1000);
    let store = |at, opcode| {
        memory
            .write_slice(&request(40, opcode, b""), GuestAddress(at))
            .unwrap();
    };
    for (at, opcode) in [(0x8000, RETRY.into()), (0x8100, 2)] {
        store(at, opcode);
        driver
            .add(&[segment(at, 40)], &[segment(at + 64, 64)])
            .unwrap();
    }
    let _ = driver.publish().unwrap();
    let mut serve = |device: &mut VirtioFs| {
        let now = Device::<Echo>::next_deadline(device).unwrap_or(0);
        let _ = queue.serve(1, device, &memory, &mut Echo, now).unwrap();
        (
            driver.take_used().unwrap().map(|used| used.written),
            device.wants(&Echo),
        )
    };
    assert_eq!(serve(&mut device), (Some(16), 0b10));
    assert_eq!(serve(&mut device), (None, 0b10));
    store(0x8000, 0);
    assert_eq!(serve(&mut device), (Some(17), 0));
}

#[test]
fn forget_requests_are_polled_without_kicks_while_they_keep_arriving() {
    let memory = testing::memory(0x1_0000);
    let mut device = VirtioFs::new("tag").unwrap().with_batched_forgets();
    let (mut driver, mut queue) = testing::driver_and_device(&memory, 1 << 32, 8, 0x1000);
    let mut forget_kicks = || {
        driver.add(&[segment(0x8000, 40)], &[]).unwrap();
        driver.publish().unwrap() == Notify::Send
    };
    let mut serve_interrupts = || {
        let now = Device::<Echo>::next_deadline(&device).unwrap_or(0);
        queue.serve(0, &mut device, &memory, &mut Echo, now) == Ok(Notify::Send)
    };
    assert!(forget_kicks() && serve_interrupts());
    assert!(!forget_kicks() && !forget_kicks() && serve_interrupts());
    assert!(!serve_interrupts() && forget_kicks());
}
