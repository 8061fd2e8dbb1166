//! A network backend that records or replays incoming frames.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fmt;
use std::rc::Rc;

use pc_board::{Section, StateError, Wire};
use vm_replay::{Mark, Pos, Recorder, Replayer};

use super::output_queue::{Output, OutputQueue};

/// The log being recorded or replayed.
#[derive(Debug)]
pub(super) enum EventLog {
    Recorder(Recorder),
    Replayer(Box<Replayer<Vec<u8>>>),
}

impl EventLog {
    /// The position of the next event to replay.
    pub(super) fn peek(&mut self) -> Option<Pos> {
        match self {
            Self::Recorder(_) => None,
            Self::Replayer(replayer) => replayer.peek(),
        }
    }

    /// The current log position.
    pub(super) fn mark(&self) -> Mark {
        match self {
            Self::Recorder(recorder) => recorder.mark().clone(),
            Self::Replayer(replayer) => replayer.mark().clone(),
        }
    }
}

pub(super) struct RecordedWire {
    source: Rc<RefCell<EventLog>>,
    /// The real backend, used while recording.
    inner: Option<Box<dyn Wire>>,
    /// If set, receives outgoing frames instead of the backend.
    output_queue: Option<OutputQueue>,
    deadline: Option<u64>,
}

impl RecordedWire {
    pub(super) fn new(source: Rc<RefCell<EventLog>>, inner: Option<Box<dyn Wire>>) -> Self {
        let deadline = Some(0);
        let output_queue = None;
        Self {
            source,
            inner,
            output_queue,
            deadline,
        }
    }

    /// Creates a backend that holds outgoing frames in `output_queue`.
    pub(super) fn with_held_output(
        source: Rc<RefCell<EventLog>>,
        inner: Box<dyn Wire>,
        output_queue: OutputQueue,
    ) -> Self {
        let output_queue = Some(output_queue);
        Self {
            output_queue,
            ..Self::new(source, Some(inner))
        }
    }
}

impl fmt::Debug for RecordedWire {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RecordedWire")
            .field("deadline", &self.deadline)
            .finish_non_exhaustive()
    }
}

impl Wire for RecordedWire {
    fn send(&mut self, frame: &[u8], now: u64) {
        // Outgoing frames are deterministic and are not logged. Replies are logged at the next
        // poll.
        if let Some(output_queue) = &self.output_queue {
            output_queue.push(Output::Frame(frame.to_vec()));
        } else if let Some(inner) = &mut self.inner {
            inner.send(frame, now);
        }
    }

    fn advance(&mut self, now: u64, frames: &mut VecDeque<Vec<u8>>) {
        match &mut *self.source.borrow_mut() {
            EventLog::Recorder(recorder) => {
                let mut new = VecDeque::new();
                let deadline = self.inner.as_mut().and_then(|inner| {
                    inner.advance(now, &mut new);
                    inner.next_deadline()
                });
                let came = new.iter().map(Vec::as_slice);
                self.deadline = recorder.look(WIRE, now, deadline, came);
                frames.append(&mut new);
            }
            EventLog::Replayer(replayer) => {
                let look = replayer.look(WIRE, now);
                self.deadline = look.deadline;
                frames.extend(look.frames.map(<[u8]>::to_vec));
            }
        }
    }

    fn next_deadline(&self) -> Option<u64> {
        self.deadline
    }

    /// Saves only the deadline: the backend is external, and its input is in the log.
    fn save(&self) -> Result<Section, StateError> {
        Ok(Section::new(1, &self.deadline))
    }

    fn restore(&mut self, saved: &Section) -> Result<(), StateError> {
        self.deadline = saved.get(1)?;
        Ok(())
    }
}

const WIRE: u32 = 0;
