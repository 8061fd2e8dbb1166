//! Tests the device with a simulated driver.

use virtio_9p::virtqueue::testing::TestRing;
use virtio_9p::virtqueue::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use virtio_9p::virtqueue::{DeviceQueue, DriverQueue, Notify, Segment, testing};
use virtio_9p::{Folder, InvalidState, P9Features, P9State, Server, TagTooLong, Virtio9p};

use crate::client::Field::{Name, Word};
use crate::client::message;

/// Replies with the request itself, or with as many bytes as it requests.
#[derive(Default)]
struct Echo {
    resets: u32,
}

impl Server for Echo {
    fn handle(&mut self, request: &[u8], reply: &mut Vec<u8>) {
        reply.extend_from_slice(request);
        if request[4] == 200 {
            reply.resize(500, 0xaa);
        }
    }

    fn reset(&mut self) {
        self.resets += 1;
    }
}

fn memory() -> GuestMemoryMmap {
    testing::memory(0x20_0000)
}

fn device(extra: P9Features) -> Virtio9p {
    let mut device = Virtio9p::new("share", P9Features::ALL).unwrap();
    assert!(device.negotiate(P9Features(P9Features::VERSION_1.0 | extra.0)));
    device
}

fn queues<'m>(
    device: &Virtio9p,
    memory: &'m GuestMemoryMmap,
) -> (DriverQueue<TestRing<'m>>, DeviceQueue<TestRing<'m>>) {
    testing::driver_and_device(memory, device.features().0, 16, 0x1000)
}

const REQUEST: GuestAddress = GuestAddress(0x1_0000);
const REPLY: GuestAddress = GuestAddress(0x10_0000);

/// Returns the reply to `request`, with a buffer of `room` bytes.
fn exchange_request(
    device: &mut Virtio9p,
    memory: &GuestMemoryMmap,
    server: &mut dyn Server,
    request: &[u8],
    room: u32,
) -> Vec<u8> {
    let (mut driver, mut queue) = queues(device, memory);
    memory.write_slice(request, REQUEST).unwrap();
    let length = u32::try_from(request.len()).unwrap();
    let writable = [Segment {
        address: REPLY,
        length: room,
    }];
    let readable = [Segment {
        address: REQUEST,
        length,
    }];
    driver.add(&readable, &writable).unwrap();
    let _ = driver.publish().unwrap();
    let notify = device.serve(&mut queue, memory, server).unwrap();
    assert_eq!(notify, Notify::Send);
    let used = driver.take_used().unwrap().unwrap();
    let mut reply = vec![0; usize::try_from(used.written).unwrap()];
    memory.read_slice(&mut reply, REPLY).unwrap();
    reply
}

#[test]
fn requests_reach_server_and_replies_reach_driver() {
    for extra in [
        P9Features::EVENT_IDX,
        P9Features::RING_PACKED,
        P9Features::INDIRECT_DESC,
        P9Features::IN_ORDER,
    ] {
        let memory = memory();
        let mut device = device(extra);
        let folder = tempfile::tempdir().unwrap();
        let mut folder = Folder::open(folder.path(), false).unwrap();
        let request = message(100, &[Word(8192), Name(b"9P2000.L")]);
        let reply = exchange_request(&mut device, &memory, &mut folder, &request, 8192);
        assert_eq!(
            reply,
            [
                &[21, 0, 0, 0, 101, 0x34, 0x12, 0, 32, 0, 0, 8, 0][..],
                b"9P2000.L"
            ]
            .concat()
        );
        assert_eq!(
            (device.counts().requests, device.counts().reply_bytes),
            (1, 21)
        );
    }
}

/// A request that cannot be served gets an error reply, because without any reply the driver would
/// wait forever.
#[test]
fn unanswerable_request_is_an_error() {
    let memory = memory();
    let mut device = device(P9Features::MOUNT_TAG);
    let mut echo = Echo::default();
    let error = [11, 0, 0, 0, 7, 1, 2, 5, 0, 0, 0];
    let long = exchange_request(
        &mut device,
        &memory,
        &mut echo,
        &[7, 0, 0, 0, 200, 1, 2],
        100,
    );
    assert_eq!((&long[..], device.counts().too_long), (&error[..], 1));
    let fits = exchange_request(
        &mut device,
        &memory,
        &mut echo,
        &[7, 0, 0, 0, 200, 1, 2],
        500,
    );
    assert_eq!(fits.len(), 500);
    // Try sizes that exceed the message, exceed the limit, or are smaller than a header.
    for size in [[8, 0, 0, 0], [0, 0, 0x10, 0], [6, 0, 0, 0], [0xff; 4]] {
        let request = [&size[..], &[200, 1, 2]].concat();
        assert_eq!(
            exchange_request(&mut device, &memory, &mut echo, &request, 100),
            error
        );
    }
    assert!(
        exchange_request(&mut device, &memory, &mut echo, &[7, 0, 0, 0, 200, 1], 100).is_empty()
    );
    assert!(
        exchange_request(
            &mut device,
            &memory,
            &mut echo,
            &[7, 0, 0, 0, 200, 1, 2],
            10
        )
        .is_empty()
    );
    assert_eq!(device.counts().malformed, 5);
}

/// Linux before 4.19 sets the size of a Twrite to that of its header if it does not copy the data.
#[test]
fn twrite_accepts_header_only_size() {
    let memory = memory();
    let mut device = device(P9Features::MOUNT_TAG);
    let mut echo = Echo::default();
    let header = |count: u32| {
        let fields = [
            &[23, 0, 0, 0, 118, 1, 2][..],
            &[0; 12],
            &count.to_le_bytes(),
        ];
        fields.concat()
    };
    let request = [&header(3000)[..], &[7; 3000]].concat();
    let mut whole = request.clone();
    whole[..4].copy_from_slice(&3023_u32.to_le_bytes());
    assert_eq!(
        exchange_request(&mut device, &memory, &mut echo, &request, 4000),
        whole
    );
    // Test a Twrite without data, and then Twrites with less data than their count field announces.
    assert_eq!(
        exchange_request(&mut device, &memory, &mut echo, &header(0), 100),
        header(0)
    );
    let error = [11, 0, 0, 0, 7, 1, 2, 5, 0, 0, 0];
    for count in [3001, u32::MAX] {
        let request = [&header(count)[..], &[7; 3000]].concat();
        assert_eq!(
            exchange_request(&mut device, &memory, &mut echo, &request, 4000),
            error
        );
    }
}

#[test]
fn config_holds_tag_length_and_tag() {
    let device = device(P9Features::MOUNT_TAG);
    let mut config = [0xff; 9];
    device.read_config(0, &mut config);
    assert_eq!(&config, b"\x05\0share\0\0");
    device.read_config(4, &mut config[..2]);
    assert_eq!(&config[..2], b"ar");
    device.read_config(u64::MAX, &mut config);
    assert_eq!((config, device.config_length()), ([0; 9], 7));
    let long = Virtio9p::new(&"x".repeat(65_536), P9Features::ALL);
    assert_eq!(long.unwrap_err(), TagTooLong { length: 65_536 });
}

#[test]
fn reset_is_passed_to_server_and_saved_state_is_restored() {
    let memory = memory();
    let mut device = device(P9Features::EVENT_IDX);
    let mut echo = Echo::default();
    let request = [7, 0, 0, 0, 1, 1, 2];
    exchange_request(&mut device, &memory, &mut echo, &request, 100);
    assert_eq!(echo.resets, 0);
    let state = device.state();
    let json = serde_json::to_string(&state).unwrap();
    device.reset();
    assert_eq!(device.features(), P9Features(0));
    device
        .restore(serde_json::from_str(&json).unwrap())
        .unwrap();
    assert_eq!(device.state(), state);
    exchange_request(&mut device, &memory, &mut echo, &request, 100);
    assert_eq!(echo.resets, 0, "it was restored too, by whom it belongs to");
    device.reset();
    assert!(device.negotiate(P9Features::VERSION_1));
    exchange_request(&mut device, &memory, &mut echo, &request, 100);
    exchange_request(&mut device, &memory, &mut echo, &request, 100);
    assert_eq!(echo.resets, 1);
    let features = P9Features(1 << 63);
    let forged = P9State { features, ..state };
    let refused = InvalidState::Features { features: 1 << 63 };
    assert_eq!(device.restore(forged), Err(refused));
}

#[test]
fn required_features_are_enforced() {
    let platform = P9Features::ACCESS_PLATFORM;
    let offered = P9Features(P9Features::ALL.0 | platform.0);
    let mut device = Virtio9p::new("share", offered).unwrap();
    assert!(!device.negotiate(P9Features::VERSION_1));
    assert!(!device.negotiate(platform));
    assert!(device.negotiate(P9Features(P9Features::VERSION_1.0 | platform.0)));
}
