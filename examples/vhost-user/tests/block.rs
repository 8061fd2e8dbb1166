//! The block device, with a front end of our own, and as the disk from which QEMU's firmware boots.

use std::fs;
use std::io::Write;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::thread;

use disk_image::{Access, DiskImage};
use test_support::require;
use vhost_user::front_end::{self, DriverRing};
use vhost_user::vhost::vhost_user::VhostUserFrontend;
use vhost_user::vhost::vhost_user::message::VhostUserConfigFlags;
use vhost_user::{Counters, Daemon};
use virtio_blk::{BlkConfig, BlkCounters, BlkFeatures, VirtioBlk};
use virtio_rng::{RngFeatures, VirtioRng};
use virtqueue::driver::IndirectTables;
use virtqueue::features::{EVENT_IDX, INDIRECT_DESC, RING_PACKED, VERSION_1};
use virtqueue::{Segment, testing};
use vm_memory::{Bytes, GuestAddress};

const MEMORY: usize = 1 << 20;
const TABLES: u64 = 0x8000;
const HEADERS: u64 = 0x1_0000;
const STATUSES: u64 = 0x2_0000;
const PAGES: u64 = 0x4_0000;
const DEPTH: u64 = 32;

/// A driver with one ring, whose device runs in another thread.
struct FrontEnd {
    inner: front_end::FrontEnd,
    ring: DriverRing,
}

impl FrontEnd {
    fn connect(stream: UnixStream, wanted: u64) -> Self {
        let features = VERSION_1 | EVENT_IDX | INDIRECT_DESC | wanted;
        let mut inner = front_end::FrontEnd::connect(stream, features, 0, MEMORY).unwrap();
        let tables = IndirectTables {
            address: TABLES,
            entries: 4,
        };
        let config = testing::config(features, 64, 0x1000);
        let ring = inner.add_ring(0, &config, Some(tables)).unwrap();
        Self { inner, ring }
    }

    fn configuration(&mut self, offset: u32, length: u8) -> Vec<u8> {
        let flags = VhostUserConfigFlags::empty();
        let zeros = vec![0; length.into()];
        let reply = (self.inner.connection).get_config(offset, length.into(), flags, &zeros);
        reply.unwrap().1
    }

    /// Sends a batch of requests of 4 KiB each for consecutive sectors, and waits for all of them.
    fn batch(&mut self, kind: u32, first: u64) {
        let memory = Arc::clone(&self.inner.memory);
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
                0 => self.ring.queue.add(&[header], &[page, status]),
                _ => self.ring.queue.add(&[header, page], &[status]),
            };
            added.unwrap();
        }
        self.finish(DEPTH);
        let mut statuses = [0xff; 32];
        let at = GuestAddress(STATUSES);
        memory.read_slice(&mut statuses, at).unwrap();
        assert_eq!(statuses, [0; 32]);
        let _ = self.ring.queue.enable_interrupts().unwrap();
    }

    /// Kicks the device, and waits for this many chains.
    fn finish(&mut self, count: u64) {
        self.ring.publish().unwrap();
        for _ in 0..count {
            self.ring.wait().unwrap();
        }
    }
}

/// Serves an image while `test` runs as the front end. Returns the counters.
fn serve(path: &Path, format: u64, test: impl FnOnce(FrontEnd)) -> (BlkCounters, Counters) {
    let (ours, theirs) = UnixStream::pair().unwrap();
    let disk = DiskImage::open(path, Access::Write).unwrap();
    let device = thread::spawn(move || {
        let device = VirtioBlk::new(BlkConfig::new(disk.sectors()));
        let mut daemon = Daemon::new(theirs, device, disk).unwrap();
        daemon.run().unwrap();
        (daemon.with(|device, _| *device.counts()), daemon.counters())
    });
    let wanted = BlkFeatures::FLUSH.with(BlkFeatures::CONFIG_WCE);
    test(FrontEnd::connect(ours, format | wanted.0));
    device.join().unwrap()
}

#[test]
fn a_disk_is_read_and_written_with_few_notifications() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("disk.img");
    for format in [0, RING_PACKED] {
        let bytes: Vec<u8> = (0..=250).cycle().take(1 << 20).collect();
        fs::write(&path, &bytes).unwrap();
        let (counts, passed) = serve(&path, format, |mut front_end| {
            let sectors = front_end.configuration(0, 8);
            assert_eq!(sectors, 2048_u64.to_le_bytes());
            for round in 0..7 {
                front_end.batch(0, 256 * round);
                // The last part of the disk contains a copy of each.
                front_end.batch(1, 1792);
                if round == 3 {
                    front_end.inner.stop(&mut front_end.ring).unwrap();
                    front_end.inner.start(&front_end.ring).unwrap();
                }
            }
        });
        let after = fs::read(&path).unwrap();
        assert!(after[..7 << 17] == bytes[..7 << 17]);
        assert!(after[7 << 17..] == bytes[6 << 17..7 << 17]);
        let batches = 14;
        assert_eq!(counts.reads + counts.writes, batches * DEPTH);
        assert_eq!((counts.refused, counts.malformed), (0, 0));
        // A batch costs at most one kick and one interrupt, and each start may interrupt too.
        assert!(
            passed.kicks <= batches && passed.interrupts <= batches + 2,
            "{passed:?}"
        );
    }
}

#[test]
fn driver_toggles_write_cache() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("disk.img");
    fs::write(&path, vec![0; 1 << 20]).unwrap();
    serve(&path, 0, |mut front_end| {
        assert_eq!(front_end.configuration(32, 1), [1]);
        let flags = VhostUserConfigFlags::empty();
        front_end
            .inner
            .connection
            .set_config(32, flags, &[0])
            .unwrap();
        assert_eq!(front_end.configuration(32, 1), [0]);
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
        let mut daemon = Daemon::new(theirs, device, count).unwrap();
        daemon.run().unwrap();
        daemon.with(|device, _| *device.counts())
    });
    let mut front_end = FrontEnd::connect(ours, RING_PACKED);
    let memory = Arc::clone(&front_end.inner.memory);
    // More than the device handles at a time: there is no second kick for the remaining requests.
    let pages = (0..DEPTH).map(|page| PAGES + page * 4096);
    for page in pages.clone() {
        let buffer = Segment {
            address: GuestAddress(page),
            length: 8,
        };
        front_end.ring.queue.add(&[], &[buffer]).unwrap();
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
