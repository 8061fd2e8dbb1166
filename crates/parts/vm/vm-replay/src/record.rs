//! Recording a log while the machine runs.

use crate::event::{Event, Frames, PreviousEvent};
use crate::head::put_block;
use crate::header::Header;
use crate::pos::Pos;
use crate::wires::Mark;

/// Size of a block of events in bytes, unless the log is drained earlier.
const BLOCK: usize = 4096;

/// Records the input of a machine. Record an event first, then pass it to the machine.
///
/// # The log
///
/// Version 1.2, little endian; *n* is a number of 1 to 10 bytes with seven bits in each, the
/// lowest first.
///
/// | header at | bytes | contents |
/// |---|---|---|
/// | 0 | 8 | `89 56 4d 50 4c 41 59 0a` |
/// | 8 | 2, 2 | major version, minor version |
/// | 12 | 4 | family of the host's processor |
/// | 16 | 16 | hash of the configuration |
/// | 32 | 8, 8, 8 | seed, time of day in seconds since 1970, nanoseconds for an instruction |
/// | 56 | 12, 4 | vendor of the host's processor, 0 |
/// | 72 | 8 | XXH3 of the 72 bytes before |
///
/// | block at | bytes | contents |
/// |---|---|---|
/// | 0 | 8 | XXH3 of the rest, seeded with the number of events before |
/// | 8 | 8, 8 | length and number of the events |
/// | 24 | | events; positions and calls are relative to the one before, at first to 0 |
///
/// | event | bytes | contents |
/// |---|---|---|
/// | kind | 1 | bit 4: faults follow, bit 5: time follows |
/// | position | *n*, *n*, *n* | instructions; faults and nanoseconds, if not as expected |
/// | 1 input | *n*, *n* | port, length; bytes |
/// | 2 look | *n*, *n*, 1, *n*, *n* | wire, call, kind of deadline, its nanoseconds, frames |
/// | 3 button, 7 reached, 8 end | | |
/// | 4 idle | *n* | nanoseconds from the position on, with the sign in bit 0 |
/// | 5 output, 6 digest, 9 check | 8 | hash; 9 since version 1.1 |
///
/// Faults and nanoseconds of a position have their sign in bit 0. The kinds of deadline are 0
/// for none, which has no nanoseconds, 1 for at, and 2 for after. Frames are their number, then
/// each with its length *n*.
#[derive(Clone, Debug)]
pub struct Recorder {
    ns_per_tick: u64,
    mark: Mark,
    pos: Pos,
    /// The header and complete blocks that were not taken yet.
    log: Vec<u8>,
    /// The encoded events of the current block. `in_block` is their number, and `last` is the
    /// latest event.
    block: Vec<u8>,
    in_block: u64,
    last: PreviousEvent,
}

impl Recorder {
    /// Starts a log.
    #[must_use]
    pub fn new(header: &Header) -> Self {
        Self {
            ns_per_tick: header.ns_per_tick,
            mark: Mark::default(),
            pos: Pos::default(),
            log: header.to_bytes(),
            block: Vec::new(),
            in_block: 0,
            last: PreviousEvent::default(),
        }
    }

    /// Continues an existing log from `mark`, at position `pos`. The output has no header, and
    /// contains only the later events.
    #[must_use]
    pub fn joining(header: &Header, mark: &Mark, pos: Pos) -> Self {
        Self {
            mark: mark.clone(),
            pos,
            log: Vec::new(),
            ..Self::new(header)
        }
    }

    /// Records an event for the machine at `pos`.
    ///
    /// # Panics
    ///
    /// If `pos` is before the position of the last event.
    pub fn record(&mut self, pos: Pos, event: &Event<'_>) {
        assert!(
            pos >= self.pos,
            "a run goes forwards: {} after {pos}",
            self.pos
        );
        self.pos = pos;
        if let Event::Look {
            wire,
            nth,
            deadline,
            ..
        } = *event
        {
            self.mark.calls = nth.wrapping_add(1);
            self.mark.wires.entry(wire).or_default().deadline = deadline;
        }
        self.put(event);
    }

    /// Records the result of polling a network backend at `now`: its next deadline, and frames for
    /// the guest. An unchanged result takes no space in the log. Call this for every backend call
    /// that may change the deadline, even one that only sends.
    ///
    /// Returns the deadline that the machine must use: a past one becomes `now`, as it will be in a
    /// replay.
    pub fn look<'f>(
        &mut self,
        wire: u32,
        now: u64,
        deadline: Option<u64>,
        frames: impl ExactSizeIterator<Item = &'f [u8]>,
    ) -> Option<u64> {
        let nth = self.mark.calls;
        self.mark.calls = nth.wrapping_add(1);
        let answer = deadline.map(|ns| ns.max(now));
        let state = self.mark.wires.entry(wire).or_default();
        let changed = state.deadline_if_changed(now, answer);
        state.answered = answer;
        state.deadline = changed.unwrap_or(state.deadline);
        if changed.is_some() || frames.len() > 0 {
            let deadline = state.deadline;
            let mut bytes = Vec::new();
            let frames = Frames::write(&mut bytes, frames);
            self.put(&Event::Look {
                wire,
                nth,
                deadline,
                frames,
            });
        }
        answer
    }

    /// Takes over the network backends' last poll results from a replayed log.
    pub(crate) fn resume_from(&mut self, mark: &Mark) {
        self.mark.calls = mark.calls;
        self.mark.wires.clone_from(&mark.wires);
    }

    /// The current position in the log, to be saved with a snapshot of the machine.
    #[must_use]
    pub fn mark(&self) -> &Mark {
        &self.mark
    }

    /// Returns the bytes of the log since the last call. Once they are written, the log can be
    /// replayed up to there. Each call with new events adds 24 bytes.
    #[must_use]
    pub fn take(&mut self) -> Vec<u8> {
        self.close();
        std::mem::take(&mut self.log)
    }

    /// Encodes an event at the current position. Network backends are polled in the middle of
    /// instructions: the results have the position of the previous event.
    fn put(&mut self, event: &Event<'_>) {
        let ns_per_tick = self.ns_per_tick;
        self.last.put(&mut self.block, ns_per_tick, self.pos, event);
        self.mark.events = self.mark.events.wrapping_add(1);
        self.in_block += 1;
        if self.block.len() >= BLOCK {
            self.close();
        }
    }

    fn close(&mut self) {
        if self.in_block > 0 {
            let before = self.mark.events.wrapping_sub(self.in_block);
            put_block(&mut self.log, before, self.in_block, &self.block);
            self.block.clear();
            self.in_block = 0;
            self.last = PreviousEvent::default();
        }
    }
}
