//! The block device, with a front end of our own, and as the disk from which QEMU's firmware boots.

use std::fs;
use std::io::Write;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::thread;

use disk_image::{Access, DiskImage};
use example_vhost_user::layout::{
    EVENT_IDX, INDIRECT_DESC, RING_PACKED, RingKind, VERSION_1, ring_features,
};
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use test_support::require;
use vhost_user::linux::config_space::{CONFIG, GET_CONFIG, Part, SET_CONFIG};
use vhost_user::linux::memory::{Memory, shared};
use vhost_user::linux::served::{Notifications, Served};
use vhost_user::linux::socket::Socket;
use vhost_user::{Region, Reply, Request, VHOST_USER_F_PROTOCOL_FEATURES, VringAddresses};
use virtio_blk::{BlkConfig, BlkCounters, BlkFeatures, VirtioBlk};
use virtio_rng::{RngFeatures, VirtioRng};
use virtqueue::driver::IndirectTables;
use virtqueue::{Config, DriverQueue, HostRing, Segment};
use vm_memory::{Bytes, GuestAddress};

const MEMORY: u64 = 1 << 20;
const USER: u64 = 0x7000_0000_0000;
const TABLES: u64 = 0x8000;
const HEADERS: u64 = 0x1_0000;
const STATUSES: u64 = 0x2_0000;
const PAGES: u64 = 0x4_0000;
const DEPTH: u64 = 32;

/// A driver with one ring, whose device runs in another thread.
struct FrontEnd {
    socket: Socket,
    memory: Arc<Memory>,
    queue: DriverQueue<HostRing<Arc<Memory>>>,
    kick: OwnedFd,
    call: OwnedFd,
}

impl FrontEnd {
    /// `wanted` are the device features to enable.
    fn connect(stream: UnixStream, kind: RingKind, wanted: u64) -> Self {
        let mut socket = Socket::new(stream);
        let features = negotiate(&mut socket, kind, wanted);
        let (memory, file) = shared(MEMORY).unwrap();
        let region = Region {
            guest_address: 0,
            size: MEMORY,
            user_address: USER,
            file_offset: 0,
        };
        let table = Request::SetMemoryTable(vec![region]);
        socket.ask(&table, &[file.as_fd()]).unwrap();
        let config = Config {
            layout: kind.layout(),
            size: 64,
            descriptors: 0x1000,
            driver: 0x2000,
            device: 0x3000,
            features: ring_features(features),
        };
        let config = config.activate().unwrap();
        let ring = HostRing::new(&config, Arc::clone(&memory)).unwrap();
        let tables = IndirectTables {
            address: TABLES,
            entries: 4,
        };
        let mut front_end = Self {
            socket,
            memory,
            queue: DriverQueue::new(&config, ring, Some(tables)).unwrap(),
            kick: eventfd(0, EventfdFlags::CLOEXEC).unwrap(),
            call: eventfd(0, EventfdFlags::CLOEXEC).unwrap(),
        };
        let base = match kind {
            RingKind::Split => 0,
            RingKind::Packed => 0x8000_8000,
        };
        front_end.start(base);
        front_end
    }

    fn start(&mut self, base: u32) {
        let config = self.queue.config().config();
        let addresses = VringAddresses {
            ring: 0,
            flags: 0,
            descriptors: config.descriptors + USER,
            device: config.device + USER,
            driver: config.driver + USER,
            log: 0,
        };
        let (ring, has_fd) = (0, true);
        let (call, kick) = (self.call.as_fd(), self.kick.as_fd());
        for (request, descriptors) in [
            (Request::SetVringSize { ring, size: 64 }, &[][..]),
            (Request::SetVringBase { ring, base }, &[]),
            (Request::SetVringAddresses(addresses), &[]),
            (Request::SetVringCall { ring: 0, has_fd }, &[call]),
            (Request::SetVringKick { ring: 0, has_fd }, &[kick]),
            (
                Request::SetVringEnable {
                    ring,
                    enabled: true,
                },
                &[],
            ),
        ] {
            self.socket.ask(&request, descriptors).unwrap();
        }
    }

    /// The ring's position after it was stopped.
    fn stop(&mut self) -> u32 {
        match self.socket.ask(&Request::VringBase { ring: 0 }, &[]) {
            Ok(Reply::VringBase { base, .. }) => base,
            other => panic!("{other:?}"),
        }
    }

    /// Sends a batch of requests of 4 KiB each for consecutive sectors, and waits for all of them.
    fn batch(&mut self, kind: u32, first: u64) {
        let memory = Arc::clone(&self.memory);
        for index in 0..DEPTH {
            let at = |base, length, size: u64| Segment {
                address: GuestAddress(base + index * size),
                length,
            };
            let header = at(HEADERS, 16, 16);
            let status = at(STATUSES, 1, 1);
            let page = at(PAGES, 4096, 4096);
            let words = [u64::from(kind), first + index * 8];
            memory.write_obj(words, header.address).unwrap();
            memory.write_obj(0xff_u8, status.address).unwrap();
            let added = match kind {
                0 => self.queue.add(&[header], &[page, status]),
                _ => self.queue.add(&[header, page], &[status]),
            };
            added.unwrap();
        }
        self.finish(DEPTH);
        let mut statuses = [0xff; 32];
        let at = GuestAddress(STATUSES);
        memory.read_slice(&mut statuses, at).unwrap();
        assert_eq!(statuses, [0; 32]);
        let _ = self.queue.enable_interrupts().unwrap();
    }

    /// Kicks the device, and waits for this many chains.
    fn finish(&mut self, count: u64) {
        if self.queue.publish().unwrap().is_due() {
            rustix::io::write(&self.kick, &1_u64.to_ne_bytes()).unwrap();
        }
        for _ in 0..count {
            while self.queue.take_used().unwrap().is_none() {
                self.sleep();
            }
        }
    }

    fn sleep(&self) {
        let patience = Timespec {
            tv_sec: 20,
            tv_nsec: 0,
        };
        let mut fds = [PollFd::new(&self.call, PollFlags::IN)];
        let ready = poll(&mut fds, Some(&patience)).unwrap();
        assert_eq!(ready, 1, "an interrupt");
        rustix::io::read(&self.call, &mut [0; 8]).unwrap();
    }
}

fn ask(socket: &mut Socket, request: &Request) -> u64 {
    match socket.ask(request, &[]) {
        Ok(Reply::Number(number)) => number,
        other => panic!("{other:?}"),
    }
}

fn negotiate(socket: &mut Socket, kind: RingKind, wanted: u64) -> u64 {
    let offered = ask(socket, &Request::Features);
    let known = ask(socket, &Request::ProtocolFeatures);
    assert!(known & CONFIG != 0);
    ask(socket, &Request::SetProtocolFeatures(CONFIG));
    let packed = match kind {
        RingKind::Split => 0,
        RingKind::Packed => RING_PACKED,
    };
    let wanted = VERSION_1 | EVENT_IDX | INDIRECT_DESC | packed | wanted;
    let features = wanted | VHOST_USER_F_PROTOCOL_FEATURES;
    assert_eq!(offered & features, features);
    ask(socket, &Request::SetFeatures(features));
    features
}

fn configuration(socket: &mut Socket, offset: u32, length: usize) -> Vec<u8> {
    let bytes = vec![0; length];
    let asked = Part { offset, bytes }.message(GET_CONFIG, false);
    socket.send(&asked, &[]).unwrap();
    let answer = socket.message().unwrap().unwrap();
    assert_eq!(
        (answer.header.code, answer.header.is_reply),
        (GET_CONFIG, true)
    );
    let part = Part::decode(&answer.payload).unwrap();
    assert_eq!(part.offset, offset);
    part.bytes
}

/// Serves an image while `test` runs as the front end. Returns the counters.
fn serve(path: &Path, kind: RingKind, test: impl FnOnce(FrontEnd)) -> (BlkCounters, Notifications) {
    let (ours, theirs) = UnixStream::pair().unwrap();
    let disk = DiskImage::open(path, Access::Write).unwrap();
    let device = thread::spawn(move || {
        let device = VirtioBlk::new(BlkConfig::new(disk.sectors()));
        let mut server = Served::new(Socket::new(theirs), device, disk);
        server.run().unwrap();
        (*server.device.counts(), *server.passed())
    });
    let wanted = BlkFeatures::FLUSH.with(BlkFeatures::CONFIG_WCE);
    test(FrontEnd::connect(ours, kind, wanted.0));
    device.join().unwrap()
}

#[test]
fn a_disk_is_read_and_written_with_few_notifications() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("disk.img");
    for kind in [RingKind::Split, RingKind::Packed] {
        let bytes: Vec<u8> = (0..=250).cycle().take(1 << 20).collect();
        fs::write(&path, &bytes).unwrap();
        let (counts, passed) = serve(&path, kind, |mut front_end| {
            let sectors = configuration(&mut front_end.socket, 0, 8);
            assert_eq!(sectors, 2048_u64.to_le_bytes());
            for round in 0..7 {
                front_end.batch(0, 256 * round);
                // The last part of the disk contains a copy of each.
                front_end.batch(1, 1792);
                if round == 3 {
                    let base = front_end.stop();
                    front_end.start(base);
                }
            }
        });
        let after = fs::read(&path).unwrap();
        assert!(after[..7 << 17] == bytes[..7 << 17]);
        assert!(after[7 << 17..] == bytes[6 << 17..7 << 17]);
        let batches = 14;
        assert_eq!(counts.reads + counts.writes, batches * DEPTH);
        assert_eq!((counts.refused, counts.malformed), (0, 0));
        // A batch costs at most one kick and one interrupt, and the start interrupts too.
        assert!(
            passed.kicks <= batches && passed.calls <= batches + 1,
            "{passed:?}"
        );
    }
}

#[test]
fn driver_toggles_write_cache() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("disk.img");
    fs::write(&path, vec![0; 1 << 20]).unwrap();
    serve(&path, RingKind::Split, |mut front_end| {
        let socket = &mut front_end.socket;
        assert_eq!(configuration(socket, 32, 1), [1]);
        let off = Part {
            offset: 32,
            bytes: vec![0],
        };
        socket.send(&off.message(SET_CONFIG, false), &[]).unwrap();
        assert_eq!(configuration(socket, 32, 1), [0]);
    });
}

#[test]
fn server_also_runs_other_virtio_device() {
    let (ours, theirs) = UnixStream::pair().unwrap();
    let device = thread::spawn(move || {
        let mut next = 0;
        let count = |bytes: &mut [u8]| {
            next += 1;
            bytes.fill(next);
        };
        let device = VirtioRng::new(RngFeatures::ALL);
        let mut server = Served::new(Socket::new(theirs), device, count);
        server.run().unwrap();
        *server.device.counts()
    });
    let mut front_end = FrontEnd::connect(ours, RingKind::Packed, 0);
    let memory = Arc::clone(&front_end.memory);
    // More than the device handles at a time: there is no second kick for the remaining requests.
    let pages = (0..DEPTH).map(|page| PAGES + page * 4096);
    for page in pages.clone() {
        let buffer = Segment {
            address: GuestAddress(page),
            length: 8,
        };
        front_end.queue.add(&[], &[buffer]).unwrap();
    }
    front_end.finish(DEPTH);
    for (number, page) in (1..).zip(pages) {
        let numbers: [u8; 9] = memory.read_obj(GuestAddress(page)).unwrap();
        assert_eq!(numbers, [[number; 8].as_slice(), &[0]].concat()[..]);
    }
    drop(front_end);
    assert_eq!(device.join().unwrap().bytes, 8 * DEPTH);
}

/// A boot sector that copies sectors 1 to 8 to sector 16 with firmware calls, then ends QEMU.
const BOOT: &[u8] = &[
    0x31, 0xc0, // xor ax, ax
    0x8e, 0xd8, // mov ds, ax
    0xbe, 0x40, 0x7c, // mov si, 0x7c40: what to read
    0xb4, 0x42, // mov ah, 0x42
    0xcd, 0x13, // int 0x13
    0x72, 0x0e, // jc end
    0xc6, 0x06, 0x48, 0x7c, 0x10, // mov byte [0x7c48], 16: the sector
    0xb8, 0x00, 0x43, // mov ax, 0x4300
    0xcd, 0x13, // int 0x13
    0x72, 0x02, // jc end
    0xb0, 0x10, // mov al, 0x10
    // end:
    0xba, 0x01, 0x05, // mov dx, 0x501
    0xee, // out dx, al
    0xf4, // hlt
];

/// A transfer of 8 sectors, from sector 1 on, at 0x8000.
const PACKET: [u8; 16] = [16, 0, 8, 0, 0, 0x80, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0];

#[test]
fn qemu_boots_from_served_disk() {
    require!(program "qemu-system-x86_64");
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("disk.img");
    let mut disk: Vec<u8> = (0..=250).cycle().take(1 << 20).collect();
    disk[..512].fill(0);
    disk[..BOOT.len()].copy_from_slice(BOOT);
    disk[0x40..0x50].copy_from_slice(&PACKET);
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    fs::File::create(&path).unwrap().write_all(&disk).unwrap();
    let socket = folder.path().join("blk.sock");
    let mut device = Command::new(env!("CARGO_BIN_EXE_vhost-user"))
        .args(["blk", "--socket"])
        .arg(&socket)
        .arg("--disk")
        .arg(&path)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    // Only a connection shows that the process listens. It takes just one, which QEMU inherits.
    let connection = loop {
        if let Ok(connection) = UnixStream::connect(&socket) {
            break connection;
        }
        assert_eq!(device.try_wait().unwrap(), None, "the device has ended");
        thread::yield_now();
    };
    let ended = Command::new("timeout")
        .args(["60", "qemu-system-x86_64", "-accel", "tcg", "-nodefaults"])
        .args([
            "-display",
            "none",
            "-m",
            "64M",
            "-machine",
            "memory-backend=m",
        ])
        .args(["-object", "memory-backend-memfd,id=m,size=64M,share=on"])
        .args(["-device", "isa-debug-exit,iobase=0x501"])
        .args(["-device", "vhost-user-blk-pci,chardev=c,bootindex=0"])
        .args(["-chardev", "socket,id=c,fd=0"])
        .stdin(OwnedFd::from(connection))
        .output()
        .unwrap();
    let said = device.wait_with_output().unwrap();
    assert_eq!(ended.status.code(), Some(0x21), "{ended:?} {said:?}");
    assert!(said.status.success());
    disk.copy_within(512..9 * 512, 16 * 512);
    assert!(fs::read(&path).unwrap() == disk);
}
