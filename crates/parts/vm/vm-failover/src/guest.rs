//! A replicated VM, with its position in the replay log.

use std::hash::Hasher;
use std::time::Duration;

use anyhow::Result;
use machine::Machine;
use machine::boot::StartState;
use machine::devices::Section;
use machine::devices::disk_image::{Disk, SECTOR};
use machine::engines::IdleTime;
use machine::kernel::Ram;
use machine::replay::{Divergence, LogSegment, Output, Replicated, RunOutcome, SyncPoint};
use machine::snapshot::{SavedMachine, SavedState};
use machine::vm_replay::{Header, Progress};
use twox_hash::XxHash3_64;
use vm_memory::{Address, Bytes, GuestMemoryBackend, GuestMemoryRegion};

use crate::disk::ReplicatedDisk;
use crate::link::LogPart;
use crate::memory::{self, Pages};
use crate::network::{Cable, NicBackend};

/// A replicated VM, with its replay log and its disk.
#[derive(Debug)]
pub(crate) struct Guest {
    pub(crate) machine: Machine,
    pub(crate) processors: u8,
    pub(crate) replication: Replicated,
    pub(crate) disk: Option<ReplicatedDisk>,
}

/// A guest that has been loaded into memory but has not run yet.
#[derive(Clone, Debug)]
pub struct Loaded {
    /// The guest's memory, which contains the kernel.
    pub ram: Ram,
    /// The initial state of the guest's bootstrap processor.
    pub start: StartState,
    /// Number of vCPUs, which are time-sliced on one thread.
    pub processors: u8,
}

impl Guest {
    /// Recreates the guest that another host [saved](Self::save_state), and returns it with its log
    /// position. The guest's memory and disk must already have been copied to `ram` and `disk`.
    pub(crate) fn join(
        ram: &Ram,
        processors: u8,
        state: &Section,
        cable: Cable,
        disk: Option<ReplicatedDisk>,
    ) -> Result<(Self, Progress)> {
        let (state, point): (SavedState, SyncPoint) = state.get(1)?;
        let mut guest = Self::new(ram, &StartState::reset(), processors, cable, disk)?;
        guest.machine.restore_state(&state)?;
        let at = guest.replication.join_at(&point);
        Ok((guest, at))
    }

    /// Serializes the guest's log position and its machine state, excluding memory.
    pub(crate) fn save_state(&mut self) -> Result<Section> {
        let state = self.machine.save_state()?;
        Ok(Section::new(1, &(state, self.sync_point())))
    }

    /// Copies the whole guest, and returns a function that serializes the copy while the guest
    /// runs.
    pub(crate) fn snapshot(&mut self) -> Result<impl FnOnce() -> Result<Vec<u8>> + Send + use<>> {
        let machine = self.machine.save()?;
        let blocks = self
            .disk
            .as_ref()
            .map(ReplicatedDisk::changes_from_original);
        let rest = Section::new(1, &(self.sync_point(), blocks.unwrap_or_default()));
        Ok(move || Ok(machine.write(Vec::new(), &rest)?))
    }

    /// Restores a [snapshot](Self::snapshot) of a guest with the same configuration; returns its
    /// log position.
    pub(crate) fn restore_snapshot(&mut self, snapshot: &[u8]) -> Result<Progress> {
        let (machine, rest) = SavedMachine::open(snapshot)?;
        let (point, blocks): (SyncPoint, Vec<Pages>) = rest.get(1)?;
        if let Some(disk) = &self.disk {
            // Reset the disk first, because the snapshot contains only the blocks that differ from
            // the original disk.
            disk.reset_to_start()?;
            memory::write(disk, &blocks)?;
            disk.check_io_error()?;
        }
        self.machine.restore(&machine)?;
        Ok(self.replication.join_at(&point))
    }

    /// Returns the guest's position in the log.
    pub(crate) fn sync_point(&self) -> SyncPoint {
        self.replication
            .sync_point(self.machine.engine(), self.machine.board())
    }

    pub(crate) fn new(
        ram: &Ram,
        start: &StartState,
        processors: u8,
        cable: Cable,
        disk: Option<ReplicatedDisk>,
    ) -> Result<Self> {
        let header = Header {
            ns_per_tick: 2,
            ..Header::default()
        };
        let replication = Replicated::new(&header);
        let mut machine = Machine::loaded(ram.clone(), *start)
            .processors(processors)
            .time(IdleTime::CatchUp)
            .network_to(replication.wire(Box::new(NicBackend::new(cable))))
            .console(replication.console());
        if let Some(disk) = disk.clone() {
            machine = machine.device(|board, ram| disk.plug(board, ram));
        }
        let machine = machine.build()?;
        Ok(Self {
            machine,
            processors,
            replication,
            disk,
        })
    }

    /// Returns a hash of the guest's memory and disk.
    pub(crate) fn digest(&self) -> Result<u64> {
        let mut digest = XxHash3_64::new();
        let mut chunk = vec![0; 1 << 20];
        let ram = self.machine.ram();
        for region in ram.iter() {
            let mut at = region.start_addr();
            let mut remaining = usize::try_from(region.len())?;
            while remaining > 0 {
                let chunk = &mut chunk[..remaining.min(1 << 20)];
                ram.read_slice(chunk, at)?;
                digest.write(chunk);
                at = at.unchecked_add(chunk.len() as u64);
                remaining -= chunk.len();
            }
        }
        if let Some(disk) = &self.disk {
            disk.digest(&mut digest);
        }
        Ok(digest.finish())
    }

    /// Returns the log since the last call.
    pub(crate) fn take_segment(&mut self) -> Result<LogSegment> {
        let segment = self.replication.on(&mut self.machine).part()?;
        // After a disk error the guest may have read wrong data, so its output must not be
        // released.
        self.check_disk()?;
        Ok(segment)
    }

    /// Fails if the host's disk file had an I/O error. This replica cannot continue then, because
    /// the other replica did not see the error.
    pub(crate) fn check_disk(&self) -> Result<()> {
        self.disk
            .as_ref()
            .map_or(Ok(()), ReplicatedDisk::check_io_error)
    }

    /// Replays a segment of another host's log. Returns the guest's outputs, each with the log's
    /// event count when it was produced.
    pub(crate) fn replay(&mut self, segment: &LogPart) -> Result<Vec<(u64, Output)>, Divergence> {
        self.replication
            .on(&mut self.machine)
            .follow(&segment.bytes, segment.log)
    }

    /// Makes this guest the primary.
    pub(crate) fn take_over(&mut self) -> Result<Progress> {
        self.disk.as_ref().map_or(Ok(()), ReplicatedDisk::promote)?;
        Ok(self.replication.on(&mut self.machine).take_over())
    }

    /// Returns the combined size of memory and disk in bytes.
    pub(crate) fn size(&self) -> u64 {
        ram_size(self.machine.ram()) + self.disk.as_ref().map_or(0, Disk::sectors) * SECTOR as u64
    }

    /// Runs the guest for one time slice.
    pub(crate) fn run(&mut self) -> RunOutcome {
        self.replication
            .on(&mut self.machine)
            .run(SLICE_INSTRUCTIONS, IDLE_SLEEP)
    }
}

/// Returns the size of `ram` in bytes.
pub(crate) fn ram_size(ram: &Ram) -> u64 {
    ram.iter().map(GuestMemoryRegion::len).sum()
}

/// Instructions between two checks for guest output. A longer slice delays output more.
const SLICE_INSTRUCTIONS: u64 = 200_000;
const IDLE_SLEEP: Duration = Duration::from_millis(2);

#[cfg(test)]
mod tests;
