//! Drives the device with requests in Linux's struct layout.

use std::io;
use std::mem::{offset_of, size_of};

use virtio_bindings::virtio_scsi::{
    self as kernel, virtio_scsi_cmd_req as Request, virtio_scsi_cmd_resp as Response,
    virtio_scsi_config as Config, virtio_scsi_ctrl_tmf_req as Task,
};
use virtio_scsi::virtqueue::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use virtio_scsi::virtqueue::{DeviceQueue, DriverQueue, HostRing, Segment, testing};
use virtio_scsi::{Disk, SECTOR, ScsiDisk, ScsiFeatures, VirtioScsi};

const REQUEST: u64 = 0x1_0000;
const RESPONSE: u64 = 0x1_1000;
const DATA: u64 = 0x2_0000;
const SECTORS: u64 = 64;

/// A test disk in which each sector is filled with its own number. It can be set to fail.
struct Numbered {
    bytes: Vec<u8>,
    fails: Option<io::ErrorKind>,
    flushes: u32,
    discarded: Vec<(u64, u64)>,
}

impl Numbered {
    fn new() -> Self {
        let sectors = 0..u8::try_from(SECTORS).unwrap();
        Self {
            bytes: sectors.flat_map(|sector| [sector; SECTOR]).collect(),
            fails: None,
            flushes: 0,
            discarded: Vec::new(),
        }
    }

    fn fail(&self) -> io::Result<()> {
        match self.fails {
            Some(kind) => Err(kind.into()),
            None => Ok(()),
        }
    }
}

impl Disk for Numbered {
    fn sectors(&self) -> u64 {
        self.bytes.sectors()
    }

    fn read(&mut self, sector: u64, into: &mut [u8]) -> io::Result<()> {
        self.fail()?;
        self.bytes.read(sector, into)
    }

    fn write(&mut self, sector: u64, from: &[u8]) -> io::Result<()> {
        self.fail()?;
        self.bytes.write(sector, from)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.flushes += 1;
        Ok(())
    }

    fn discard(&mut self, sector: u64, count: u64) -> io::Result<()> {
        self.discarded.push((sector, count));
        Ok(())
    }
}

struct Host<'m> {
    scsi: VirtioScsi,
    disks: Vec<Numbered>,
    memory: &'m GuestMemoryMmap,
    driver: DriverQueue<HostRing<&'m GuestMemoryMmap>>,
    queue: DeviceQueue<HostRing<&'m GuestMemoryMmap>>,
}

/// A command's result.
#[derive(Debug, PartialEq)]
struct Completion {
    response: u8,
    /// Key, code and qualifier, if the status is CHECK CONDITION.
    sense: Option<[u8; 3]>,
    left: u32,
    data: Vec<u8>,
}

const GOOD: (u8, Option<[u8; 3]>) = (0, None);

impl Completion {
    fn status(&self) -> (u8, Option<[u8; 3]>) {
        (self.response, self.sense)
    }
}

fn memory() -> GuestMemoryMmap {
    testing::memory(0x20_0000)
}

fn segment(address: u64, length: usize) -> Segment {
    let (address, length) = (GuestAddress(address), u32::try_from(length).unwrap());
    Segment { address, length }
}

impl<'m> Host<'m> {
    /// A host with one writable and one read-only disk.
    fn new(memory: &'m GuestMemoryMmap) -> Self {
        let disk = ScsiDisk::new(SECTORS);
        let named = disk.clone().with_names("QEMU", "QEMU HARDDISK", "2.5+");
        let disks = vec![disk.with_serial("one"), named.with_id("hd0").read_only()];
        let mut scsi = VirtioScsi::new(disks);
        assert!(scsi.negotiate(ScsiFeatures::VERSION_1));
        let (driver, queue) = testing::driver_and_device(memory, scsi.features().0, 64, 0x1000);
        Self {
            scsi,
            disks: vec![Numbered::new(), Numbered::new()],
            memory,
            driver,
            queue,
        }
    }

    fn send(&mut self, index: u16, readable: &[Segment], writable: &[Segment]) -> usize {
        self.driver.add(readable, writable).unwrap();
        let _ = self.driver.publish().unwrap();
        let disks = &mut self.disks[..];
        let served = self
            .scsi
            .process(index, &mut self.queue, self.memory, disks);
        assert!(served.is_ok(), "{served:?}");
        let used = self.driver.take_used().unwrap().unwrap();
        let _ = self.driver.enable_interrupts().unwrap();
        usize::try_from(used.written).unwrap()
    }

    fn get(&self, address: u64, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        let address = GuestAddress(address);
        self.memory.read_slice(&mut bytes, address).unwrap();
        bytes
    }

    /// Sends a command with a data-out payload or a data-in buffer.
    fn command(
        &mut self,
        unit: [u8; 4],
        command: &[u8],
        data_out: &[u8],
        data_in_len: usize,
    ) -> Completion {
        let mut request = [0; size_of::<Request>()];
        request[..4].copy_from_slice(&unit);
        let at = offset_of!(Request, cdb);
        request[at..at + command.len()].copy_from_slice(command);
        let put = |bytes: &[u8], at| self.memory.write_slice(bytes, GuestAddress(at)).unwrap();
        put(&request, REQUEST);
        put(&[0xee; size_of::<Response>()], RESPONSE);
        put(data_out, DATA);
        let mut readable = vec![segment(REQUEST, request.len())];
        let mut writable = vec![segment(RESPONSE, size_of::<Response>())];
        if !data_out.is_empty() {
            readable.push(segment(DATA, data_out.len()));
        }
        if data_in_len > 0 {
            writable.push(segment(DATA, data_in_len));
        }
        let written = self.send(2, &readable, &writable);
        let data = written.checked_sub(size_of::<Response>()).unwrap();
        let response = self.get(RESPONSE, size_of::<Response>());
        let sense = offset_of!(Response, sense);
        let left = offset_of!(Response, resid);
        let failed = response[offset_of!(Response, status)] == 2;
        assert_eq!(response[0], if failed { 18 } else { 0 }, "sense_len");
        Completion {
            response: response[offset_of!(Response, response)],
            sense: failed.then(|| {
                [
                    response[sense + 2],
                    response[sense + 12],
                    response[sense + 13],
                ]
            }),
            left: u32::from_le_bytes(response[left..left + 4].try_into().unwrap()),
            data: self.get(DATA, data),
        }
    }

    /// Sends a command without data-out to LUN 0 of target `disk`.
    fn query(&mut self, disk: u8, command: &[u8], data_in_len: usize) -> Completion {
        self.command([1, disk, 0x40, 0], command, &[], data_in_len)
    }
}

#[test]
fn config_layout_matches_linux() {
    let mut scsi = VirtioScsi::new(vec![ScsiDisk::new(1); 3]);
    let field = |scsi: &VirtioScsi, offset: usize, length: usize| {
        let mut bytes = [0; 4];
        scsi.read_config(offset as u64, &mut bytes[..length]);
        u32::from_le_bytes(bytes)
    };
    let (sense, command) = (offset_of!(Config, sense_size), offset_of!(Config, cdb_size));
    for (offset, length, value) in [
        (offset_of!(Config, num_queues), 4, 1),
        (offset_of!(Config, seg_max), 4, 254),
        (offset_of!(Config, event_info_size), 4, 16),
        (sense, 4, kernel::VIRTIO_SCSI_SENSE_DEFAULT_SIZE),
        (command, 4, kernel::VIRTIO_SCSI_CDB_DEFAULT_SIZE),
        (offset_of!(Config, max_channel), 2, 0),
        (offset_of!(Config, max_target), 2, 2),
        (offset_of!(Config, max_lun), 4, 0),
    ] {
        assert_eq!(field(&scsi, offset, length), value, "at {offset}");
    }
    assert_eq!(VirtioScsi::CONFIG_LENGTH, size_of::<Config>() as u64);
    scsi.write_config(sense as u64, &20_u32.to_le_bytes());
    scsi.write_config(command as u64, &256_u32.to_le_bytes());
    assert_eq!((field(&scsi, sense, 4), field(&scsi, command, 4)), (20, 32));
    let mut twin = VirtioScsi::new(vec![ScsiDisk::new(1); 3]);
    twin.restore(&scsi.state()).unwrap();
    assert_eq!(twin.state(), scsi.state());
    assert!(VirtioScsi::new(Vec::new()).restore(&scsi.state()).is_err());
    scsi.reset();
    assert_eq!(field(&scsi, sense, 4), 96);
}

#[test]
fn read_and_write_work_for_all_cdb_sizes() {
    let memory = memory();
    let mut host = Host::new(&memory);
    let commands: [(&[u8], &[u8]); 4] = [
        (&[0x08, 0, 0, 5, 2, 0], &[0x0a, 0, 0, 9, 1, 0]),
        (
            &[0x28, 0, 0, 0, 0, 5, 0, 0, 2, 0],
            &[0x2a, 0, 0, 0, 0, 9, 0, 0, 1, 0],
        ),
        (
            &[0xa8, 0, 0, 0, 0, 5, 0, 0, 0, 2, 0, 0],
            &[0xaa, 0, 0, 0, 0, 9, 0, 0, 0, 1, 0, 0],
        ),
        (
            &[0x88, 0, 0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 2, 0, 0],
            &[0x8a, 8, 0, 0, 0, 0, 0, 0, 0, 9, 0, 0, 0, 1, 0, 0],
        ),
    ];
    for (number, (read, write)) in (100..).zip(commands) {
        let end = host.query(0, read, 1024);
        assert_eq!((end.status(), end.left), (GOOD, 0));
        assert_eq!(end.data, [[5; SECTOR], [6; SECTOR]].concat());
        let end = host.command([1, 0, 0, 0], write, &[number; SECTOR], 0);
        assert_eq!((end.status(), end.left), (GOOD, 0));
        assert_eq!(
            host.disks[0].bytes[9 * SECTOR..10 * SECTOR],
            [number; SECTOR]
        );
    }
    assert_eq!(host.disks[0].flushes, 1, "the last was forced");
    let counts = host.scsi.counts();
    assert_eq!((counts.reads, counts.written_bytes), (4, 2048));
}

#[test]
fn failures_report_sense_data() {
    let memory = memory();
    let mut host = Host::new(&memory);
    let illegal = |code| (0, Some([5, code, 0]));
    let read = |first, count| [0x28, 0, 0, 0, 0, first, 0, 0, count, 0];
    let write = [0x2a, 0, 0, 0, 0, 0, 0, 0, 1, 0];
    assert_eq!(host.query(0, &read(63, 1), 512).status(), GOOD, "the last");
    assert_eq!(host.query(0, &read(63, 2), 1024).status(), illegal(0x21));
    let end = host.query(0, &read(0, 2), 1000);
    assert_eq!((end.response, end.left), (1, 1000), "an overrun");
    assert_eq!(host.query(0, &[0x5e], 0).status(), illegal(0x20));
    let protected = host.command([1, 1, 0, 0], &write, &[0; 512], 0);
    assert_eq!(protected.status(), (0, Some([7, 0x27, 0])));
    assert_eq!(
        host.query(2, &read(0, 1), 512).response,
        3,
        "no such target"
    );
    let no_unit = host.command([1, 0, 0x40, 1], &read(0, 1), &[], 512);
    assert_eq!(no_unit.status(), illegal(0x25));
    let inquiry = host.command([1, 0, 0x40, 1], &[0x12, 0, 0, 0, 36], &[], 36);
    assert_eq!((inquiry.status(), inquiry.data[0]), (GOOD, 0x7f));
    host.disks[0].fails = Some(io::ErrorKind::StorageFull);
    let full = host.command([1, 0, 0, 0], &write, &[0; 512], 0);
    assert_eq!(full.status(), (0, Some([7, 0x27, 7])));
    assert_eq!(
        host.query(0, &read(0, 1), 512).status(),
        (0, Some([3, 0x11, 0]))
    );
    let error = host.scsi.take_error().unwrap();
    assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    // A request whose response buffer is too small for an error report gets no response, and is
    // counted as malformed.
    let readable = [segment(REQUEST, size_of::<Request>())];
    assert_eq!(host.send(2, &readable, &[segment(RESPONSE, 100)]), 0);
    assert_eq!(host.scsi.counts().malformed, 1);
}

#[test]
fn unmap_discards_ranges_and_write_same_fills_blocks() {
    let memory = memory();
    let mut host = Host::new(&memory);
    let range =
        |first: u64, count: u32| [&first.to_be_bytes()[..], &count.to_be_bytes(), &[0; 4]].concat();
    let list = |ranges: [Vec<u8>; 2]| [&[0, 38, 0, 32, 0, 0, 0, 0][..], &ranges.concat()].concat();
    let unmap = [0x42, 0, 0, 0, 0, 0, 0, 0, 40, 0];
    let good = list([range(8, 8), range(60, 4)]);
    assert_eq!(host.command([1, 0, 0, 0], &unmap, &good, 0).status(), GOOD);
    let past = list([range(8, 8), range(60, 5)]);
    let end = host.command([1, 0, 0, 0], &unmap, &past, 0);
    assert_eq!(end.status(), (0, Some([5, 0x21, 0])));
    assert_eq!(host.disks[0].discarded, [(8, 8), (60, 4)]);
    // WRITE SAME (10) with a pattern, then WRITE SAME (16) with NDOB.
    let same = [0x41, 0, 0, 0, 0, 20, 0, 0, 3, 0];
    assert_eq!(
        host.command([1, 0, 0, 0], &same, &[0xaa; 512], 0).status(),
        GOOD
    );
    let zeros = [0x93, 1, 0, 0, 0, 0, 0, 0, 0, 21, 0, 0, 0, 1, 0, 0];
    assert_eq!(host.query(0, &zeros, 0).status(), GOOD);
    let filled = [
        [19; SECTOR],
        [0xaa; SECTOR],
        [0; SECTOR],
        [0xaa; SECTOR],
        [23; SECTOR],
    ];
    assert_eq!(
        host.disks[0].bytes[19 * SECTOR..24 * SECTOR],
        filled.concat()
    );
}

#[test]
fn inquiry_and_capacity_commands_describe_the_disk() {
    let memory = memory();
    let mut host = Host::new(&memory);
    let data = |host: &mut Host<'_>, disk, command: &[u8]| {
        let end = host.query(disk, command, 252);
        assert_eq!(end.status(), GOOD, "{command:x?}");
        assert_eq!(end.data.len() + usize::try_from(end.left).unwrap(), 252);
        end.data
    };
    assert_eq!(data(&mut host, 0, &[0x12, 0, 0, 0, 252]).len(), 36);
    assert_eq!(data(&mut host, 0, &[0x12, 0, 0, 0, 5]).len(), 5);
    assert_eq!(data(&mut host, 0, &[0x12, 1, 0x80, 0, 252])[4..], *b"one");
    // Custom names determine udev's links in /dev/disk/by-id.
    let names = data(&mut host, 1, &[0x12, 0, 0, 0, 252]);
    assert_eq!(names[8..], *b"QEMU    QEMU HARDDISK   2.5+");
    let own = data(&mut host, 0, &[0x12, 1, 0x83, 0, 252]);
    assert_eq!(own[4..], *b"\x02\x01\x00\x10SOFTMETLDISK one");
    let id = data(&mut host, 1, &[0x12, 1, 0x83, 0, 252]);
    assert_eq!(id[4..], *b"\x02\x00\x00\x03hd0");
    // Every VPD page in the list of supported pages must be readable.
    for disk in [0, 1] {
        for page in &data(&mut host, disk, &[0x12, 1, 0, 0, 252])[4..] {
            let page = data(&mut host, disk, &[0x12, 1, *page, 0, 252]);
            assert_eq!(usize::from(page[3]) + 4, page.len());
        }
        let modes = data(&mut host, disk, &[0x1a, 0, 0x3f, 0, 252]);
        assert_eq!(usize::from(modes[0]) + 1, modes.len());
        assert_eq!(modes[2] >> 7, disk, "write protection");
        let modes = data(&mut host, disk, &[0x5a, 8, 0x08, 0, 0, 0, 0, 0, 252]);
        assert_eq!((modes.len(), modes[1], modes[8], modes[10]), (28, 26, 8, 4));
    }
    let capacity = data(&mut host, 0, &[0x25]);
    assert_eq!(capacity, [0, 0, 0, 63, 0, 0, 2, 0]);
    assert_eq!(
        data(&mut host, 0, &[0xa0, 0, 0, 0, 0, 0, 0, 0, 0, 252]).len(),
        16
    );
}

/// Sends the commands with which Linux's `sr` driver probes a drive.
#[test]
fn cdrom_reports_and_reads_disc() {
    let memory = memory();
    let mut host = Host::new(&memory);
    // The disc has 62 sectors: 15 blocks, and two sectors that do not fill another block.
    host.scsi = VirtioScsi::new(vec![ScsiDisk::new(62).cdrom(), ScsiDisk::new(62)]);
    let data = |host: &mut Host<'_>, command: &[u8]| {
        let end = host.query(0, command, 252);
        assert_eq!(end.status(), GOOD, "{command:x?}");
        end.data
    };
    let inquiry = data(&mut host, &[0x12, 0, 0, 0, 252]);
    assert_eq!((inquiry[0], inquiry[1]), (5, 0x80));
    assert_eq!(inquiry[8..24], *b"SOFTMETLCD-ROM  ");
    assert_eq!(data(&mut host, &[0x25]), [0, 0, 0, 14, 0, 0, 8, 0]);
    for ready in [0x00, 0x1b, 0x1e] {
        assert_eq!(data(&mut host, &[ready]), []);
    }
    let contents = [0x43, 0, 0, 0, 0, 0, 0, 0, 252, 0];
    assert_eq!(
        data(&mut host, &contents),
        [
            0, 18, 1, 1, 0, 0x14, 1, 0, 0, 0, 0, 0, 0, 0x14, 0xaa, 0, 0, 0, 0, 15
        ]
    );
    // Only the lead-out, in MSF format.
    let end = [0x43, 2, 0, 0, 0, 0, 0xaa, 0, 252, 0];
    assert_eq!(
        data(&mut host, &end),
        [0, 10, 1, 1, 0, 0x14, 0xaa, 0, 0, 0, 2, 15]
    );
    let events = [0x4a, 1, 0, 0, 0x10, 0, 0, 0, 8, 0];
    assert_eq!(data(&mut host, &events), [0, 6, 4, 0x10, 0, 2, 0, 0]);
    let features = data(&mut host, &[0x46, 0, 0, 0, 0, 0, 0, 0, 252, 0]);
    assert_eq!((usize::from(features[3]) + 4, features[7]), (28, 8));
    assert_eq!(features.len(), 28);
    let drive = data(&mut host, &[0x5a, 8, 0x2a, 0, 0, 0, 0, 0, 252, 0]);
    assert_eq!((drive[8], drive[9], drive.len()), (0x2a, 20, 30));
    // Read block 3, which consists of sectors 12 to 15.
    let read = [0x28, 0, 0, 0, 0, 3, 0, 0, 1, 0];
    let block = host.query(0, &read, 2048);
    assert_eq!(block.data, [12, 13, 14, 15].map(|n| [n; SECTOR]).concat());
    let refused = |code| (0, Some([5, code, 0]));
    let past = [0x28, 0, 0, 0, 0, 15, 0, 0, 1, 0];
    assert_eq!(host.query(0, &past, 2048).status(), refused(0x21));
    let write = host.command(
        [1, 0, 0, 0],
        &[0x2a, 0, 0, 0, 0, 0, 0, 0, 1, 0],
        &[0; 2048],
        0,
    );
    assert_eq!(write.status(), (0, Some([7, 0x27, 0])));
    assert_eq!(
        host.query(1, &contents, 252).status(),
        refused(0x20),
        "a disk"
    );
}

/// The expected current values are the output of `sg_modes -H` for a 10 MiB `scsi-hd` disk in QEMU
/// 7.2.
#[test]
fn mode_pages_match_qemu() {
    let memory = memory();
    let mut host = Host::new(&memory);
    host.scsi = VirtioScsi::new(vec![ScsiDisk::new(20480)]);
    let page = |host: &mut Host<'_>, code| {
        let end = host.query(0, &[0x1a, 8, code, 0, 252], 252);
        assert_eq!(end.status(), GOOD);
        end.data[4..].to_vec()
    };
    let errors = "01 0a 80 00 00 00 00 00 00 00 00 00";
    let rigid = "04 16 00 00 14 10 00 00 14 00 00 14 00 c8 ff ff ff 00 00 00 15 18 00 00";
    let flexible = "05 1e 13 88 10 3f 02 00 00 14 00 14 00 14 00 01 01 00 01 01 01 00 00 00 00 00 00 00 15 18 00 00";
    let caching = "08 12 04 00 00 00 00 00 00 00 00 00 00 00 00 00 00 00 00 00";
    for (code, expected) in [(1, errors), (4, rigid), (5, flexible), (8, caching)] {
        let bytes = expected.split(' ');
        let bytes = bytes.map(|byte| u8::from_str_radix(byte, 16).unwrap());
        assert_eq!(page(&mut host, code), bytes.collect::<Vec<_>>(), "{code}");
        // Only the write cache bit is changeable.
        let changeable = page(&mut host, code | 0x40);
        let bits: u32 = changeable[2..].iter().map(|byte| byte.count_ones()).sum();
        assert_eq!(
            (bits, changeable[2]),
            if code == 8 { (1, 4) } else { (0, 0) }
        );
    }
}

#[test]
fn disabled_cache_flushes_each_write() {
    let memory = memory();
    let mut host = Host::new(&memory);
    let unit = [1, 0, 0, 0];
    let write = [0x2a, 0, 0, 0, 0, 0, 0, 0, 1, 0];
    let fill = [0x41, 0, 0, 0, 0, 0, 0, 0, 1, 0];
    let pages = host.query(0, &[0x1a, 8, 8, 0, 252], 252).data;
    let select = |host: &mut Host<'_>, change: &dyn Fn(&mut Vec<u8>)| {
        let mut list = pages.clone();
        change(&mut list);
        let length = u8::try_from(list.len()).unwrap();
        let end = host.command(unit, &[0x15, 0x10, 0, 0, length], &list, 0);
        (end.status(), host.disks[0].flushes)
    };
    // A changed fixed bit or a truncated list has no effect.
    let refused = |code| (0, Some([5, code, 0]));
    let ask = |list: &mut Vec<u8>| (list[6], list[8]) = (0, 1);
    assert_eq!(select(&mut host, &ask), (refused(0x26), 0));
    let cut = |list: &mut Vec<u8>| list.truncate(20);
    assert_eq!(select(&mut host, &cut), (refused(0x1a), 0));
    let save = host.command(unit, &[0x15, 0x11, 0, 0, 24], &pages, 0);
    assert_eq!(save.status(), refused(0x24));
    assert_eq!(host.command(unit, &write, &[1; 512], 0).status(), GOOD);
    assert_eq!(host.disks[0].flushes, 0);
    // Disabling the cache flushes it, and every later write flushes too.
    assert_eq!(select(&mut host, &|list| list[6] = 0), (GOOD, 1));
    assert_eq!(host.command(unit, &write, &[2; 512], 0).status(), GOOD);
    assert_eq!(host.command(unit, &fill, &[3; 512], 0).status(), GOOD);
    assert_eq!(host.disks[0].flushes, 3);
    // The setting survives a reset and a restore.
    host.scsi.reset();
    let state = host.scsi.state();
    assert_eq!(state.uncached, [0]);
    host.scsi = VirtioScsi::new(vec![ScsiDisk::new(SECTORS); 2]);
    host.scsi.restore(&state).unwrap();
    assert_eq!(host.query(0, &[0x1a, 8, 8, 0, 252], 252).data[6], 0);
    assert_eq!(host.query(1, &[0x1a, 8, 8, 0, 252], 252).data[6], 4);
    // Enable the cache again with MODE SELECT (10).
    let list = [&[0; 8][..], &pages[4..]].concat();
    let end = host.command(unit, &[0x55, 0x10, 0, 0, 0, 0, 0, 0, 28], &list, 0);
    assert_eq!((end.status(), host.scsi.state().uncached.len()), (GOOD, 0));
}

#[test]
fn task_management_returns_the_specified_response_codes() {
    let memory = memory();
    let mut host = Host::new(&memory);
    for (subtype, target, answer) in [
        (kernel::VIRTIO_SCSI_T_TMF_ABORT_TASK, 0, 0),
        (kernel::VIRTIO_SCSI_T_TMF_LOGICAL_UNIT_RESET, 2, 3),
        (99, 0, 11),
    ] {
        let mut request = [0; size_of::<Task>()];
        request[4..8].copy_from_slice(&subtype.to_le_bytes());
        request[8..11].copy_from_slice(&[1, target, 0x40]);
        let address = GuestAddress(REQUEST);
        memory.write_slice(&request, address).unwrap();
        let readable = [segment(REQUEST, request.len())];
        assert_eq!(host.send(0, &readable, &[segment(RESPONSE, 1)]), 1);
        assert_eq!(host.get(RESPONSE, 1), [answer]);
    }
}
