//! A simulated disk that runs the real WAL, so that recovery must detect byte-level faults.

use alloc::format;
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;

use crate::rng::Rng;
use crate::wal::{Fault, Memory, RecordInfo, Recovery, Storage, Wal};
use crate::{PersistentState, Position, Write};

const SEGMENT_BYTES: u64 = 4096;
const HEADER_BYTES: u64 = 160;
const DISK_NEVER_FAILS: &str = "a disk in memory";

#[derive(Debug)]
pub(super) struct WalDisk {
    /// `None` only while the WAL is being opened.
    wal: Option<Wal<Memory>>,
    rng: Rng,
}

impl WalDisk {
    pub(super) fn new(state: &PersistentState, seed: u64) -> Self {
        let wal = Wal::create(Memory::default(), SEGMENT_BYTES, state).expect(DISK_NEVER_FAILS);
        Self {
            wal: Some(wal),
            rng: Rng(seed),
        }
    }

    /// Makes all writes durable in one commit.
    pub(super) fn store(&mut self, writes: &[Write]) {
        let wal = self.wal.as_mut().expect(DISK_NEVER_FAILS);
        for write in writes {
            wal.append(write.clone()).expect(DISK_NEVER_FAILS);
        }
        wal.sync().expect(DISK_NEVER_FAILS);
    }

    /// Simulates a power failure during `writes`, possibly after a disk error, and recovers the
    /// WAL.
    pub(super) fn crash(&mut self, writes: &[Write]) -> Result<Recovery, String> {
        let mut wal = self.wal.take().expect(DISK_NEVER_FAILS);
        let fault = [Fault::NoSpace, Fault::Failed][usize::from(self.rng.below(2) == 0)];
        wal.storage_mut().fail(self.rng.below(6), fault);
        for write in writes {
            wal.append(write.clone()).expect(DISK_NEVER_FAILS);
        }
        let _failed = wal.sync().is_err();
        let mut disk = wal.into_storage();
        disk.crash(self.rng.next());
        self.open(disk)
    }

    /// Damages the entry at `at` in one of a segment's two files.
    pub(super) fn corrupt(&mut self, at: Position) -> Result<Recovery, String> {
        let mut disk = self.wal.take().expect(DISK_NEVER_FAILS).into_storage();
        let before = Recovery::read(&disk).map_err(|error| format!("no log: {error}"))?;
        let mut records = before.segments.iter().flat_map(|segment| {
            let records = segment.records.iter();
            records.map(|found| (segment.number, *found))
        });
        let last = records.rfind(|(_, found)| found.at == at);
        if let Some((segment, found)) = last {
            self.damage(&mut disk, segment, &found);
        }
        self.open(disk)
    }

    fn damage(&mut self, disk: &mut Memory, segment: u64, found: &RecordInfo) {
        let log = format!("{segment:016x}.log");
        let ids = format!("{segment:016x}.ids");
        let bytes = HEADER_BYTES + found.length;
        match self.rng.below(5) {
            0 => disk.flip(&log, 8 * found.offset + self.rng.below(8 * bytes)),
            1 => {
                let bits = 8 * disk.len(&ids).unwrap_or(1);
                disk.flip(&ids, self.rng.below(bits));
            }
            2 => disk.lose_sector(&log, found.offset + self.rng.below(bytes)),
            // Simulate a lost write (zeros) or a misdirected write (another record's bytes).
            kind => {
                let mut other: Vec<u8> = vec![0; usize::try_from(bytes).unwrap_or(0)];
                if kind == 4 {
                    // The buffer stays zero if the first record is already unreadable.
                    let _lost = disk.read(&log, 0, &mut other).is_err();
                }
                disk.write(&log, found.offset, &other)
                    .expect(DISK_NEVER_FAILS);
                disk.sync(&log).expect(DISK_NEVER_FAILS);
            }
        }
    }

    fn open(&mut self, disk: Memory) -> Result<Recovery, String> {
        let (wal, recovery) =
            Wal::open(disk, SEGMENT_BYTES).map_err(|error| format!("no log: {error}"))?;
        self.wal = Some(wal);
        Ok(recovery)
    }
}
