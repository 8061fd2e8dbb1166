//! Replication by checkpoints, as in Remus. The backup periodically receives the guest's changed
//! state instead of the guest's input. This works for guests that cannot be replayed.

use std::mem;
use std::time::{Duration, Instant};

use anyhow::Result;
use machine::replay::{LogSegment, Output};
use machine::vm_replay::{Pos, Progress};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::guest::Guest;
use crate::memory::{self, DirtyLog, Pages};

/// Everything that changed in the guest since the previous checkpoint.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Checkpoint {
    /// The guest's position in the replay log at this checkpoint.
    pub(crate) log: Progress,
    /// The primary has released all output up to this log event.
    pub(crate) released_up_to: u64,
    /// The saved state of the vCPUs and devices.
    pub(crate) state: ByteBuf,
    /// Pages of memory and blocks of the disk that were written.
    pub(crate) pages: Vec<Pages>,
    pub(crate) blocks: Vec<Pages>,
    /// The guest's outputs since the previous checkpoint, each with the log's event count when it
    /// was produced.
    outputs: Vec<(u64, WireOutput)>,
}

/// Guest output in its serializable form.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum WireOutput {
    Frame(ByteBuf),
    Text(ByteBuf),
}

/// Takes checkpoints of a running guest.
#[derive(Debug)]
pub(crate) struct Checkpointer {
    dirty_log: DirtyLog,
    interval: Duration,
    /// The time and guest position of the last checkpoint. `None` makes the next checkpoint due
    /// immediately.
    last_checkpoint: Option<(Instant, Pos)>,
    outputs: Vec<(u64, WireOutput)>,
}

impl Checkpointer {
    /// Starts checkpointing. The backup must already have all pages that are not marked dirty.
    pub(crate) fn new(dirty_log: DirtyLog, interval: Duration) -> Self {
        Self {
            dirty_log,
            interval,
            last_checkpoint: None,
            outputs: Vec::new(),
        }
    }

    /// Forces a checkpoint at the end of the next log segment.
    pub(crate) fn force_checkpoint(&mut self) {
        self.last_checkpoint = None;
    }

    /// Records a log segment's output, and takes a checkpoint if one is due.
    ///
    /// `applied` is the backup's position. At most one checkpoint is in flight, so checkpoints
    /// cannot queue up behind a slow link.
    pub(crate) fn take_if_due(
        &mut self,
        guest: &mut Guest,
        segment: &LogSegment,
        released_up_to: u64,
        applied: Pos,
    ) -> Result<Option<Checkpoint>> {
        // The backup does not execute the guest, so it needs the output itself in order to resend
        // it after a failover.
        for output in &segment.outputs {
            let wire_output = match output {
                Output::Frame(frame) => WireOutput::Frame(ByteBuf::from(frame.clone())),
                other => WireOutput::Text(ByteBuf::from(other.bytes().to_vec())),
            };
            self.outputs.push((segment.log.events, wire_output));
        }
        let must_wait =
            |(time, pos): (Instant, Pos)| time.elapsed() < self.interval || applied < pos;
        if self.last_checkpoint.is_some_and(must_wait) {
            return Ok(None);
        }
        self.last_checkpoint = Some((Instant::now(), segment.log.pos));
        let state = guest.machine.save_state()?;
        let pages = self.dirty_log.take_dirty_pages()?;
        let disk = guest.disk.iter();
        let blocks = disk.flat_map(|disk| memory::read(disk, &disk.take_dirty_blocks()));
        Ok(Some(Checkpoint {
            log: segment.log,
            released_up_to,
            state: ByteBuf::from(state.bytes()),
            pages: memory::read(&self.dirty_log.ram(), &pages).collect(),
            blocks: blocks.collect(),
            outputs: mem::take(&mut self.outputs),
        }))
    }
}

impl Checkpoint {
    /// Returns the size of the changed state in bytes.
    pub(crate) fn len(&self) -> u64 {
        let parts = self.pages.iter().chain(&self.blocks);
        self.state.len() as u64 + parts.map(Pages::len).sum::<u64>()
    }

    /// Returns the guest's output before this checkpoint.
    pub(crate) fn take_outputs(&mut self) -> Vec<(u64, Output)> {
        let outputs = mem::take(&mut self.outputs).into_iter();
        let outputs = outputs.map(|(events, wire_output)| match wire_output {
            WireOutput::Frame(frame) => (events, Output::Frame(frame.into_vec())),
            WireOutput::Text(text) => (events, Output::Text(text.into_vec())),
        });
        outputs.collect()
    }
}

#[cfg(test)]
mod tests {
    use machine::boot::StartState;
    use machine::kernel;

    use super::*;
    use crate::network::{Cable, Hub};

    #[test]
    fn checkpoint_waits_until_previous_is_applied() {
        let hub = Hub::new().unwrap();
        let cable = Cable::connect(&hub.address.to_string()).unwrap();
        let ram = kernel::allocate_ram(16 << 20).unwrap();
        let mut guest = Guest::new(&ram, &StartState::reset(), 1, cable, None).unwrap();
        let mut checkpoints = Checkpointer::new(DirtyLog::start(&ram).unwrap(), Duration::ZERO);
        let mut is_taken = |checkpoints: &mut Checkpointer, now, applied| {
            let mut segment = guest.take_segment().unwrap();
            segment.log.pos = Pos::at(now, now);
            let checkpoint =
                checkpoints.take_if_due(&mut guest, &segment, 0, Pos::at(applied, applied));
            checkpoint.unwrap().is_some()
        };
        assert!(is_taken(&mut checkpoints, 10, 0));
        assert!(!is_taken(&mut checkpoints, 20, 0));
        assert!(is_taken(&mut checkpoints, 30, 10));
        checkpoints.force_checkpoint();
        assert!(is_taken(&mut checkpoints, 40, 10));
    }
}
