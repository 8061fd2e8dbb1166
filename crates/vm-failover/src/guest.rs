//! The guest, and its position in the log.

use std::hash::Hasher;
use std::time::Duration;

use anyhow::Result;
use machine::kernel::Ram;
use machine::vm_replay::{Header, Progress};
use machine::{
    Divergence, IdleTime, LogSegment, Machine, Output, Replicated, RunOutcome, SavedMachine,
    SavedState, Section, StartState, SyncPoint,
};
use twox_hash::XxHash3_64;
use vm_memory::{Address, Bytes, GuestMemoryBackend, GuestMemoryRegion};

use crate::disk::DiskCopy;
use crate::link::LogPart;
use crate::memory::{self, Pages};
use crate::network::{Cable, GuestCable};

/// A machine of a pair, and its position in the log.
#[derive(Debug)]
pub(crate) struct Guest {
    pub(crate) machine: Machine,
    pub(crate) processors: u8,
    pub(crate) twin: Replicated,
    pub(crate) disk: Option<DiskCopy>,
}

/// A guest before its first instruction.
#[derive(Clone, Debug)]
pub struct Loaded {
    /// The guest's memory, which contains the kernel.
    pub ram: Ram,
    /// The initial state of the guest's BSP.
    pub start: StartState,
    /// Number of vCPUs, which are time-sliced on one thread.
    pub processors: u8,
}

impl Guest {
    /// Creates the machine that another host [saved](Self::state), and its position in the log,
    /// once its memory is in `ram` and its disk has been copied.
    pub(crate) fn join(
        ram: &Ram,
        processors: u8,
        state: &Section,
        cable: Cable,
        disk: Option<DiskCopy>,
    ) -> Result<(Self, Progress)> {
        let (state, point): (SavedState, SyncPoint) = state.get(1)?;
        let mut guest = Self::new(ram, &StartState::reset(), processors, cable, disk)?;
        guest.machine.restore_state(&state)?;
        let at = guest.twin.join_at(&point);
        Ok((guest, at))
    }

    /// Returns the machine's state without its memory, and its position in the log.
    pub(crate) fn state(&mut self) -> Result<Section> {
        let state = self.machine.save_state()?;
        Ok(Section::new(1, &(state, self.point())))
    }

    /// Copies the whole guest, and returns a function that serializes the copy while the guest
    /// runs.
    pub(crate) fn copy(&mut self) -> Result<impl FnOnce() -> Result<Vec<u8>> + Send + use<>> {
        let machine = self.machine.save()?;
        let blocks = self.disk.as_ref().map(DiskCopy::changes_from_original);
        let rest = Section::new(1, &(self.point(), blocks.unwrap_or_default()));
        Ok(move || Ok(machine.write(Vec::new(), &rest)?))
    }

    /// Restores a [snapshot](Self::copy) of a guest with the same configuration; returns its log
    /// position.
    pub(crate) fn restore_copy(&mut self, copy: &[u8]) -> Result<Progress> {
        let (machine, rest) = SavedMachine::open(copy)?;
        let (point, blocks): (SyncPoint, Vec<Pages>) = rest.get(1)?;
        if let Some(disk) = &self.disk {
            disk.reset_to_start()?;
            memory::write(disk, &blocks)?;
            disk.check()?;
        }
        self.machine.restore(&machine)?;
        Ok(self.twin.join_at(&point))
    }

    /// The position in the log.
    pub(crate) fn point(&self) -> SyncPoint {
        self.twin
            .sync_point(self.machine.engine(), self.machine.board())
    }

    pub(crate) fn new(
        ram: &Ram,
        start: &StartState,
        processors: u8,
        cable: Cable,
        disk: Option<DiskCopy>,
    ) -> Result<Self> {
        let header = Header {
            ns_per_tick: 2,
            ..Header::default()
        };
        let twin = Replicated::new(&header);
        let mut machine = Machine::loaded(ram.clone(), *start)
            .processors(processors)
            .time(IdleTime::CatchUp)
            .network_to(twin.wire(Box::new(GuestCable::new(cable))))
            .console(twin.console());
        if let Some(disk) = disk.clone() {
            machine = machine.device(|board, ram| disk.plug(board, ram));
        }
        let machine = machine.build()?;
        Ok(Self {
            machine,
            processors,
            twin,
            disk,
        })
    }

    /// Returns a digest that is equal for machines with the same memory and disk, and almost never
    /// for others.
    pub(crate) fn digest(&self) -> Result<u64> {
        let mut digest = XxHash3_64::new();
        let mut piece = vec![0; 1 << 20];
        let ram = self.machine.ram();
        for region in ram.iter() {
            let mut at = region.start_addr();
            let mut left = usize::try_from(region.len())?;
            while left > 0 {
                let piece = &mut piece[..left.min(1 << 20)];
                ram.read_slice(piece, at)?;
                digest.write(piece);
                at = at.unchecked_add(piece.len() as u64);
                left -= piece.len();
            }
        }
        if let Some(disk) = &self.disk {
            disk.digest(&mut digest);
        }
        Ok(digest.finish())
    }

    /// Returns the log since the last call.
    pub(crate) fn part(&mut self) -> Result<LogSegment> {
        let part = self.twin.on(&mut self.machine).part()?;
        self.check_disk()?;
        Ok(part)
    }

    /// Fails if the host's disk file had an error. The guest cannot continue here, as the other
    /// guest saw no error.
    pub(crate) fn check_disk(&self) -> Result<()> {
        self.disk.as_ref().map_or(Ok(()), DiskCopy::check)
    }

    /// Replays another host's log; returns the guest's output, with the log's length at that time.
    pub(crate) fn follow(&mut self, part: &LogPart) -> Result<Vec<(u64, Output)>, Divergence> {
        self.twin
            .on(&mut self.machine)
            .follow(&part.bytes, part.log)
    }

    /// Makes this guest the primary.
    pub(crate) fn take_over(&mut self) -> Result<Progress> {
        self.disk.as_ref().map_or(Ok(()), DiskCopy::lead)?;
        Ok(self.twin.on(&mut self.machine).take_over())
    }

    /// Runs for a short time.
    pub(crate) fn run(&mut self) -> RunOutcome {
        self.twin.on(&mut self.machine).run(SLICE, IDLE_SLEEP)
    }
}

/// Memory size in bytes.
pub(crate) fn length(ram: &Ram) -> u64 {
    ram.iter().map(GuestMemoryRegion::len).sum()
}

/// Instructions between two checks for guest output: output waits for half of them on average,
/// about 0.2 ms.
const SLICE: u64 = 200_000;
const IDLE_SLEEP: Duration = Duration::from_millis(2);

#[cfg(test)]
mod tests;
