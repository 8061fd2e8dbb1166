//! Replaying a log.

use crate::event::{Event, Frames};
use crate::head::{Ending, Head};
use crate::header::{self, Header, OpenError};
use crate::pos::Pos;
use crate::record::Recorder;
use crate::wires::Mark;

/// Replays a log on an identical machine.
///
/// The machine runs to the position from [`peek`](Self::peek), takes the event from
/// [`play`](Self::play), and continues. In between, [`look`](Self::look) provides the results of
/// its network polls.
#[derive(Clone, Debug)]
pub struct Replayer<L> {
    log: L,
    header: Header,
    minor_version: u16,
    /// The start of the log, or of the part that is kept.
    start: Head,
    /// A cursor at the next event at which the machine stops. It skips network poll results.
    stops: Head,
    /// A cursor at the next network poll result. It skips all other events.
    looks: Head,
    mark: Mark,
    diverged: Option<Pos>,
}

/// The result of polling a network backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Look<'l> {
    /// When the network backend must be polled again.
    pub deadline: Option<u64>,
    /// Frames for the guest.
    pub frames: Frames<'l>,
}

impl<L: AsRef<[u8]>> Replayer<L> {
    /// Opens a log at its start.
    ///
    /// # Errors
    ///
    /// If the data is not a log, or has a later version.
    pub fn new(log: L) -> Result<Self, OpenError> {
        let (header, minor_version) = Header::read(log.as_ref())?;
        Ok(Self {
            log,
            header,
            minor_version,
            start: Head::start(),
            stops: Head::start(),
            looks: Head::start(),
            mark: Mark::default(),
            diverged: None,
        })
    }

    /// The major and minor version of the log.
    pub fn version(&self) -> (u16, u16) {
        (crate::VERSION.0, self.minor_version)
    }

    /// The requirements for the machine.
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// Returns the position of the next event at which the machine must stop. `None` at the end of
    /// the log.
    pub fn peek(&mut self) -> Option<Pos> {
        loop {
            self.stops.prepare(self.log.as_ref());
            let mut after = self.stops;
            match after.next(self.log.as_ref(), self.header.ns_per_tick) {
                Ok((_, Event::Look { .. })) => self.stops = after,
                Ok((pos, _)) => return Some(pos),
                Err(_) => return None,
            }
        }
    }

    /// Returns the event that [`peek`](Self::peek) found. The machine must be at its position.
    pub fn play(&mut self) -> Option<(Pos, Event<'_>)> {
        self.peek()?;
        let index = self.stops.index;
        let next = self.stops.next(self.log.as_ref(), self.header.ns_per_tick);
        let (pos, event) = next.ok()?;
        // Check that all earlier events have been replayed. If not, the machine has polled its
        // network backends less often than in the recording.
        if index != self.mark.events {
            self.diverged.get_or_insert(pos);
        }
        self.mark.events = self.mark.events.wrapping_add(1);
        Some((pos, event))
    }

    /// Returns the recorded result of polling a network backend at `now`. The machine polls in the
    /// same order as in the recording.
    pub fn look(&mut self, wire: u32, now: u64) -> Look<'_> {
        let nth = self.mark.calls;
        self.mark.calls = nth.wrapping_add(1);
        let state = self.mark.wires.entry(wire).or_default();
        let mut frames = Frames::default();
        loop {
            self.looks.prepare(self.log.as_ref());
            let mut after = self.looks;
            let next = after.next(self.log.as_ref(), self.header.ns_per_tick);
            let Ok((pos, event)) = next else { break };
            let Event::Look {
                wire: other,
                nth: logged,
                deadline,
                frames: logged_frames,
            } = event
            else {
                self.looks = after;
                continue;
            };
            if logged > nth {
                break;
            }
            let in_turn = self.looks.index == self.mark.events;
            if !in_turn || (other, logged) != (wire, nth) {
                self.diverged.get_or_insert(pos);
            }
            self.looks = after;
            self.mark.events = self.mark.events.wrapping_add(1);
            state.deadline = deadline;
            frames = logged_frames;
            break;
        }
        let deadline = state.deadline.from(now);
        state.answered = deadline;
        Look { deadline, frames }
    }

    /// Returns the first position at which the machine was seen to diverge from the recording: it
    /// polled its network backends more or less often before this event. Other divergences are
    /// found by comparing [`Event::Digest`] and [`Event::Output`].
    pub fn diverged(&self) -> Option<Pos> {
        self.diverged
    }

    /// The current position in the log, to be saved with a snapshot of the machine.
    pub fn mark(&self) -> &Mark {
        &self.mark
    }

    /// Moves to the position of a snapshot, taken during recording or replay.
    ///
    /// # Errors
    ///
    /// Returns why the position is not available: the log ends earlier, or was dropped up to there.
    /// The position is then unchanged.
    pub fn go_to(&mut self, mark: &Mark) -> Result<(), Ending> {
        let (log, ns_per_tick) = (self.log.as_ref(), self.header.ns_per_tick);
        let head = Head::after_events(self.start, log, ns_per_tick, mark.events)?;
        (self.stops, self.looks) = (head, head);
        self.mark = mark.clone();
        self.diverged = None;
        Ok(())
    }

    /// Returns the position of the last event, and why the log ends there. Reads the rest of the
    /// log.
    pub fn ending(&self) -> (Pos, Ending) {
        let (head, ending) = self.read_to_end();
        (head.pos(), ending)
    }

    /// Returns the offset of any bytes that do not form a complete event. If the log is still being
    /// written, the event may yet be completed. In a finished file, they indicate damage.
    pub fn unreadable(&self) -> Option<usize> {
        let at = self.read_to_end().0.offset();
        (at < self.log.as_ref().len()).then_some(at)
    }

    fn read_to_end(&self) -> (Head, Ending) {
        let mut head = self.stops;
        loop {
            if let Err(ending) = head.next(self.log.as_ref(), self.header.ns_per_tick) {
                return (head, ending);
            }
        }
    }

    /// Ends the replay: the machine gets new input from now on. The log continues after the
    /// replayed part; the first [`take`](Recorder::take) also returns that part, as far as it is
    /// kept.
    pub fn go_live(&self) -> Recorder {
        let mut head = self.start;
        let mut recorder = match head.index {
            0 => Recorder::new(&self.header),
            events => {
                let mark = Mark {
                    events,
                    ..Mark::default()
                };
                Recorder::joining(&self.header, &mark, head.pos())
            }
        };
        while head.index < self.mark.events
            && let Ok((pos, event)) = head.next(self.log.as_ref(), self.header.ns_per_tick)
        {
            recorder.record(pos, &event);
        }
        recorder.resume_from(&self.mark);
        recorder
    }
}

impl<L: AsRef<[u8]>> Replayer<L> {
    /// Ends the replay like [`go_live`](Self::go_live), for callers that have kept the log or no
    /// longer need it: the recorder returns only new events.
    pub fn take_over(&self) -> Recorder {
        Recorder::joining(&self.header, &self.mark, self.stops.pos())
    }
}

impl Replayer<Vec<u8>> {
    /// Starts replaying in the middle of a log, for a machine that was copied at `mark`. Later
    /// output of the recorder must be passed to [`push`](Self::push).
    #[must_use]
    pub fn joining(header: &Header, mark: &Mark) -> Self {
        let head = Head::at_join_index(mark.events);
        Self {
            log: header.to_bytes(),
            header: header.clone(),
            minor_version: crate::VERSION.1,
            start: head,
            stops: head,
            looks: head,
            mark: mark.clone(),
            diverged: None,
        }
    }

    /// Frees the memory of the replayed part. It is then impossible to go back before the current
    /// position.
    pub fn forget(&mut self) {
        let ns_per_tick = self.header.ns_per_tick;
        for head in [&mut self.stops, &mut self.looks] {
            while head.index < self.mark.events && head.next(&self.log, ns_per_tick).is_ok() {}
        }
        let first = if self.looks.offset() < self.stops.offset() {
            self.looks
        } else {
            self.stops
        };
        let played = first.offset() - header::LENGTH;
        // Moving the rest of the log is expensive, so wait until enough of it has been replayed.
        if played < (self.log.len() - header::LENGTH) / 2 {
            return;
        }
        self.log.drain(header::LENGTH..first.offset());
        self.start = first;
        for head in [&mut self.start, &mut self.stops, &mut self.looks] {
            head.move_back(played);
        }
    }

    /// Appends bytes from a recorder that is still recording.
    pub fn push(&mut self, bytes: &[u8]) {
        self.log.extend(bytes);
    }
}
