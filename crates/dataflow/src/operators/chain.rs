//! The body of a task that receives records from other tasks.

use chandy_lamport::{Channel, SnapshotId};
use metrics::Counter;

use crate::body::message::{Message, records};
use crate::body::metrics::TaskLabels;
use crate::body::ports::Ports;
use crate::body::push::Push;
use crate::body::{Body, CapturedState, Emitter, KeyedState, RestoredState};
use crate::operators::cycle_time::CycleTime;
use crate::time::watermarks::{Watermarks, min_watermark};
use crate::{Record, TaskError, Time};

/// A chain of operators that consumes records of type `T` from all input channels.
pub(crate) struct Chain<T> {
    head: Box<dyn Push<T>>,
    /// The watermarks of the forward inputs, which precede the back edges in channel order.
    watermarks: Watermarks,
    forward: usize,
    /// The number of forward inputs that have ended.
    ended: usize,
    /// If the task is in a cycle, its operators get their watermarks from here.
    cycle: Option<CycleTime>,
    records_in: Counter,
    /// Whether windows and timers stay open when the inputs end.
    pauses_at_end: bool,
}

impl<T: Record> Chain<T> {
    pub(crate) fn new(ports: &Ports, head: Box<dyn Push<T>>) -> Self {
        let forward = ports.forward_inputs;
        Self {
            head,
            watermarks: Watermarks::new(ports.input_groups.clone()),
            forward,
            ended: 0,
            cycle: ports.back_edges().map(CycleTime::new),
            records_in: TaskLabels::new(ports).records_in(),
            pauses_at_end: ports.pauses_at_end,
        }
    }

    fn advance_watermark(
        &mut self,
        input: Channel,
        time: Time,
        out: &mut Emitter,
    ) -> Result<(), TaskError> {
        let mut times = self.watermarks.advance(input, time);
        let Some(cycle) = &mut self.cycle else {
            return times.try_for_each(|time| self.head.watermark(time, out));
        };
        times.for_each(|time| cycle.advance_input(time));
        if let Some(peer) = input.checked_sub(self.forward) {
            cycle.receive(peer, time);
        }
        self.step_cycle(out)
    }

    fn step_cycle(&mut self, out: &mut Emitter) -> Result<(), TaskError> {
        let times = self.cycle.as_mut().map(|cycle| cycle.step(out));
        let mut times = times.into_iter().flatten();
        times.try_for_each(|time| self.head.watermark(time, out))
    }

    fn process_batch(
        &mut self,
        input: Channel,
        records: Vec<T>,
        out: &mut Emitter,
    ) -> Result<(), TaskError> {
        self.records_in.increment(records.len() as u64);
        let first = out.sends.len();
        self.head.batch(records, out)?;
        if let Some(cycle) = &mut self.cycle {
            cycle.note_feedback(input.checked_sub(self.forward), first, out);
        }
        Ok(())
    }
}

impl<T: Record> Body for Chain<T> {
    fn message(
        &mut self,
        input: Channel,
        message: Message,
        out: &mut Emitter,
    ) -> Result<(), TaskError> {
        match message {
            Message::Batch(batch) => self.process_batch(input, records(batch)?, out),
            Message::Watermark(time) => self.advance_watermark(input, time, out),
        }
    }

    fn idle(&mut self, out: &mut Emitter) -> Result<(), TaskError> {
        self.step_cycle(out)?;
        self.head.idle(out)
    }

    fn ended(&mut self, input: Channel, out: &mut Emitter) -> Result<(), TaskError> {
        // Advance the watermark of an ended input to the maximum, so that it does not hold back the
        // other inputs.
        if input < self.forward && !self.pauses_at_end {
            self.advance_watermark(input, Time::MAX, out)?;
        }
        self.ended += usize::from(input < self.forward);
        if self.ended == self.forward {
            self.head.input_ended();
        }
        Ok(())
    }

    fn capture(&mut self, id: SnapshotId) -> Result<CapturedState, TaskError> {
        let mut captured = CapturedState {
            extra: self.watermarks.to_bytes(),
            ..CapturedState::default()
        };
        self.head.capture(id, &mut captured)?;
        Ok(captured)
    }

    fn state(&mut self) -> Option<&mut dyn KeyedState> {
        self.head.state()
    }

    fn restore(&mut self, from: &RestoredState<'_>) -> Result<(), TaskError> {
        if !from.extra.is_empty() {
            self.watermarks.restore(&from.extra)?;
        }
        // The cycle may not have passed on the stored watermark yet.
        if let Some(cycle) = &mut self.cycle {
            cycle.advance_input(min_watermark(&from.extra)?);
        }
        self.head.restore(from)
    }

    fn completed(&mut self, id: SnapshotId) -> Result<(), TaskError> {
        self.head.completed(id)
    }

    fn finish(&mut self) -> Result<(), TaskError> {
        self.head.finish()
    }
}
