//! The gate between a guest and the outside: output is released once the backup has the log up to
//! it.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use machine::vm_replay::{Ack, Outbox, Pos, Primary, PrimaryRole};
use machine::{LogSegment, Output};

use super::{Host, nanos};
use crate::event::Traffic;

#[derive(Debug)]
pub(super) struct OutputGate {
    state: Mutex<State>,
    acknowledged: Condvar,
}

/// Output, and when the guest produced it.
pub(super) type Held = (Instant, Output);

#[derive(Debug)]
struct State {
    primary: Primary,
    outbox: Outbox<Held>,
    host: Host,
    /// Whether output waits for the backup at all.
    rule: bool,
    /// The backup's number, and when it last sent something.
    backup: u64,
    heard: Instant,
    /// When the backup's VM last made progress.
    ran: Instant,
    ack: Ack,
    lost: bool,
    resigned: Option<Resigned>,
    newest: Pos,
    traffic: Traffic,
}

/// Why a backup will never take over: its machine has diverged. Includes a comparison's number and
/// its result.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Resigned {
    pub(super) why: String,
    pub(super) compared: Option<(u64, Vec<u32>)>,
}

impl OutputGate {
    /// Creates a gate whose output waits until `primary` releases it.
    pub(super) fn new(primary: Primary, outbox: Outbox<Held>, host: Host) -> Self {
        let state = State {
            primary,
            outbox,
            host,
            rule: true,
            backup: 0,
            heard: Instant::now(),
            ran: Instant::now(),
            ack: Ack::default(),
            lost: false,
            resigned: None,
            newest: Pos::default(),
            traffic: Traffic::default(),
        };
        Self {
            state: Mutex::new(state),
            acknowledged: Condvar::new(),
        }
    }

    /// From now on output does not wait.
    pub(super) fn disable_output_rule(&self) {
        self.lock().rule = false;
    }

    /// Adds output of the guest; returns up to where all output has been released.
    pub(super) fn put(&self, part: &LogSegment) -> u64 {
        let mut state = self.lock();
        state.newest = part.log.pos;
        state.primary.sent(part.log.pos);
        let made = Instant::now();
        for output in &part.outputs {
            state.outbox.put(part.log.events, (made, output.clone()));
        }
        state.release();
        if state.outbox.is_empty() {
            part.log.events
        } else {
            state.outbox.left()
        }
    }

    /// Prepares for a new backup. From now on only messages with the returned number count.
    pub(super) fn expect_backup(&self) -> u64 {
        let mut state = self.lock();
        state.backup += 1;
        state.heard = Instant::now();
        state.ack = Ack::default();
        state.lost = false;
        state.resigned = None;
        state.backup
    }

    pub(super) fn acknowledge(&self, backup: u64, ack: Ack) {
        let mut state = self.lock();
        if state.backup != backup {
            return;
        }
        state.heard = Instant::now();
        if ack.ran_to > state.ack.ran_to {
            state.ran = state.heard;
        }
        state.ack = ack;
        state.primary.acknowledged(ack);
        if state.primary.role() == PrimaryRole::Paired {
            let behind = state.newest.ns.saturating_sub(ack.ran_to.ns);
            let behind = u32::try_from(behind / 1_000).unwrap_or(u32::MAX);
            state.traffic.lag_us.push(behind);
        }
        state.release();
        self.acknowledged.notify_all();
    }

    /// The position of the backup's guest.
    pub(super) fn applied(&self) -> Pos {
        self.lock().ack.ran_to
    }

    /// The backup will never take over.
    pub(super) fn resign(&self, backup: u64, why: Resigned) {
        let mut state = self.lock();
        if state.backup == backup {
            state.resigned = Some(why);
        }
    }

    /// The connection to the backup has ended.
    pub(super) fn mark_disconnected(&self, backup: u64) {
        let mut state = self.lock();
        state.lost |= state.backup == backup;
    }

    pub(super) fn take_resigned(&self) -> Option<Resigned> {
        self.lock().resigned.take()
    }

    /// Returns whether the backup has been silent for `patience`, or is lost.
    pub(super) fn is_silent(&self, patience: Duration) -> bool {
        let state = self.lock();
        state.lost || state.heard.elapsed() > patience
    }

    /// Holds output back from now on, if the backup lags behind by at most `lag_ns`.
    pub(super) fn pair(&self, lag: Duration) -> bool {
        let mut state = self.lock();
        // The first acknowledgement comes once the backup has received the guest's memory.
        let ack = state.ack;
        ack.events > 0 && state.primary.pair(ack, nanos(lag))
    }

    /// Holds output back from now on, for hosts that have the whole log up to `ack`.
    pub(super) fn begin(&self, ack: Ack, lag: Duration) {
        let mut state = self.lock();
        (state.newest, state.ack) = (ack.ran_to, ack);
        state.primary.sent(ack.ran_to);
        let pairs = state.primary.pair(ack, nanos(lag));
        assert!(pairs, "nobody is behind");
    }

    /// Waits for a backup that lags too far behind, for at most `moment`. Returns whether it still
    /// does. A backup without progress is not waited for, as it would stop the guest forever; it
    /// can still take over later.
    pub(super) fn wait(&self, moment: Duration) -> bool {
        let state = self.lock();
        if !state.primary.must_wait() || state.ran.elapsed() > STALL_TIMEOUT {
            return false;
        }
        let began = Instant::now();
        let waited = self.acknowledged.wait_timeout(state, moment);
        let (mut state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        let waited = u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX);
        state.traffic.waited_us += waited;
        state.primary.must_wait()
    }

    /// Calls `what` with the role, and releases the output that may leave then.
    pub(super) fn decide<T>(&self, what: impl FnOnce(&mut Primary) -> T) -> T {
        let mut state = self.lock();
        let answer = what(&mut state.primary);
        state.release();
        answer
    }

    /// Traffic statistics since the last call.
    pub(super) fn traffic(&self) -> Traffic {
        std::mem::take(&mut self.lock().traffic)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// How long to wait for a machine without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

impl State {
    fn release(&mut self) {
        let anything = Primary::alone();
        let halted = self.primary.role() == PrimaryRole::Halted;
        let primary = if self.rule || halted {
            &self.primary
        } else {
            &anything
        };
        while let Some((made, output)) = self.outbox.take(primary) {
            let held = u32::try_from(made.elapsed().as_micros()).unwrap_or(u32::MAX);
            self.traffic.held_us.push(held);
            match output {
                Output::Frame(frame) => self.host.cable.send(&frame),
                Output::Text(text) => self.host.observer.console(&text),
                _ => {}
            }
        }
    }
}
