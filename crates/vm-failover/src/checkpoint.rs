//! State transfer: instead of the guest's input, the backup gets the guest's changed state at every
//! checkpoint. This is the approach of Remus, for guests that cannot be replayed.

use std::mem;
use std::time::{Duration, Instant};

use anyhow::Result;
use machine::vm_replay::{Pos, Progress};
use machine::{LogSegment, Output};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::guest::Guest;
use crate::memory::{self, Pages, Written};

/// Everything that changed in the guest since the previous checkpoint.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Checkpoint {
    /// The guest's position in the log.
    pub(crate) log: Progress,
    /// Output produced up to this event has left the primary.
    pub(crate) left: u64,
    /// The saved state of the vCPUs and devices.
    pub(crate) state: ByteBuf,
    /// Pages of memory and blocks of the disk that were written.
    pub(crate) pages: Vec<Pages>,
    pub(crate) blocks: Vec<Pages>,
    /// The guest's output since the previous checkpoint, with the log's length at that time.
    outputs: Vec<(u64, WireOutput)>,
}

/// Output in the format in which it is sent.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum WireOutput {
    Frame(ByteBuf),
    Text(ByteBuf),
}

/// Takes checkpoints of a running guest.
#[derive(Debug)]
pub(crate) struct Checkpoints {
    written: Written,
    every: Duration,
    /// When the last checkpoint was taken, and the guest's position then; `None` if one is due at
    /// once.
    taken: Option<(Instant, Pos)>,
    outputs: Vec<(u64, WireOutput)>,
}

impl Checkpoints {
    /// Starts once the other host has everything that was written before.
    pub(crate) fn new(written: Written, every: Duration) -> Self {
        Self {
            written,
            every,
            taken: None,
            outputs: Vec::new(),
        }
    }

    /// Makes the next part of the log end with a checkpoint.
    pub(crate) fn expedite(&mut self) {
        self.taken = None;
    }

    /// Records a part of the log, and takes a checkpoint if one is due and the backup, whose guest
    /// is at `applied`, has the last one. Otherwise checkpoints would pile up behind a slow link.
    pub(crate) fn take(
        &mut self,
        guest: &mut Guest,
        part: &LogSegment,
        left: u64,
        applied: Pos,
    ) -> Result<Option<Checkpoint>> {
        for output in &part.outputs {
            let given = match output {
                Output::Frame(frame) => WireOutput::Frame(ByteBuf::from(frame.clone())),
                other => WireOutput::Text(ByteBuf::from(other.bytes().to_vec())),
            };
            self.outputs.push((part.log.events, given));
        }
        let waits = |(time, pos): (Instant, Pos)| time.elapsed() < self.every || applied < pos;
        if self.taken.is_some_and(waits) {
            return Ok(None);
        }
        self.taken = Some((Instant::now(), part.log.pos));
        let state = guest.machine.save_state()?;
        let pages = self.written.take()?;
        let disk = guest.disk.iter();
        let blocks = disk.flat_map(|disk| memory::read(disk, &disk.take_changed()));
        Ok(Some(Checkpoint {
            log: part.log,
            left,
            state: ByteBuf::from(state.bytes()),
            pages: memory::read(&self.written.ram(), &pages).collect(),
            blocks: blocks.collect(),
            outputs: mem::take(&mut self.outputs),
        }))
    }
}

impl Checkpoint {
    /// Size of the changed state in bytes.
    pub(crate) fn len(&self) -> u64 {
        let parts = self.pages.iter().chain(&self.blocks);
        self.state.len() as u64 + parts.map(Pages::len).sum::<u64>()
    }

    /// Returns the guest's output before this checkpoint.
    pub(crate) fn take_outputs(&mut self) -> Vec<(u64, Output)> {
        let outputs = mem::take(&mut self.outputs).into_iter();
        let outputs = outputs.map(|(events, given)| match given {
            WireOutput::Frame(frame) => (events, Output::Frame(frame.into_vec())),
            WireOutput::Text(text) => (events, Output::Text(text.into_vec())),
        });
        outputs.collect()
    }
}

#[cfg(test)]
mod tests {
    use machine::{StartState, kernel};

    use super::*;
    use crate::network::{Cable, Hub};

    #[test]
    fn a_checkpoint_waits_until_the_backup_has_the_last_one() {
        let hub = Hub::new().unwrap();
        let cable = Cable::plug(&hub.address.to_string()).unwrap();
        let ram = kernel::allocate_ram(16 << 20).unwrap();
        let mut guest = Guest::new(&ram, &StartState::reset(), 1, cable, None).unwrap();
        let mut checkpoints = Checkpoints::new(Written::start(&ram).unwrap(), Duration::ZERO);
        let mut is_taken = |checkpoints: &mut Checkpoints, now, applied| {
            let mut part = guest.part().unwrap();
            part.log.pos = Pos::at(now, now);
            let taken = checkpoints.take(&mut guest, &part, 0, Pos::at(applied, applied));
            taken.unwrap().is_some()
        };
        assert!(is_taken(&mut checkpoints, 10, 0));
        assert!(!is_taken(&mut checkpoints, 20, 0));
        assert!(is_taken(&mut checkpoints, 30, 10));
        checkpoints.expedite();
        assert!(is_taken(&mut checkpoints, 40, 10));
    }
}
