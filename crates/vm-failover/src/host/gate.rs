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
    catch_up: Option<CatchUp>,
    traffic: Traffic,
}

/// The guest times of both hosts when a new backup was first too far behind to pair.
#[derive(Clone, Copy, Debug)]
struct CatchUp {
    primary_ns: u64,
    backup_ns: u64,
}

impl CatchUp {
    /// Most backups catch up within this time, so that the guest never waits.
    const GRACE_NS: u64 = 2_000_000_000;

    /// The guest time that the primary may reach. It grows at half the backup's speed: a backup
    /// that is no faster than the primary would otherwise stay behind forever.
    fn limit(self, backup_ns: u64) -> u64 {
        let progress = backup_ns.saturating_sub(self.backup_ns);
        self.primary_ns
            .saturating_add(Self::GRACE_NS + progress / 2)
    }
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
            catch_up: None,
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
        state.catch_up = None;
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
            state.catch_up = None;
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

    /// Holds output back from now on, if the backup lags behind by at most `lag`. Otherwise
    /// [`wait`](Self::wait) lets the backup catch up.
    pub(super) fn pair(&self, lag: Duration) -> bool {
        let mut state = self.lock();
        // The first acknowledgement comes once the backup has received the guest's memory.
        let ack = state.ack;
        if ack.events == 0 {
            return false;
        }
        let is_paired = state.primary.pair(ack, nanos(lag));
        let catch_up = state.catch_up.unwrap_or(CatchUp {
            primary_ns: state.newest.ns,
            backup_ns: ack.ran_to.ns,
        });
        state.catch_up = (!is_paired).then_some(catch_up);
        is_paired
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
        if !state.must_wait() || state.ran.elapsed() > STALL_TIMEOUT {
            return false;
        }
        let began = Instant::now();
        let waited = self.acknowledged.wait_timeout(state, moment);
        let (mut state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        let waited = u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX);
        state.traffic.waited_us += waited;
        state.must_wait()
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
    fn must_wait(&self) -> bool {
        match self.catch_up {
            Some(catch_up) => !self.lost && self.newest.ns > catch_up.limit(self.ack.ran_to.ns),
            None => self.primary.must_wait(),
        }
    }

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

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::*;
    use crate::event::{Event, Observer};
    use crate::network::Cable;

    struct Silent;

    impl Observer for Silent {
        fn event(&self, _: Event) {}
        fn problem(&self, _: &str) {}
        fn console(&self, _: &[u8]) {}
    }

    #[test]
    fn backup_that_is_no_faster_than_the_primary_pairs() {
        const MILLISECOND: u64 = 1_000_000;
        let hub = UdpSocket::bind("127.0.0.1:0").unwrap();
        let cable = Cable::plug(&hub.local_addr().unwrap().to_string()).unwrap();
        let host = Host::new(|| Err("no guest".into()), cable, Silent);
        let gate = OutputGate::new(Primary::alone(), Outbox::default(), host);
        let backup = gate.expect_backup();
        let at = |milliseconds| Pos::at(milliseconds, milliseconds * MILLISECOND);
        let (mut primary_ms, mut waits) = (1_000, Vec::new());
        let paired_at = (0..60_000).find(|&backup_ms| {
            let mut state = gate.lock();
            if state.must_wait() {
                waits.push(backup_ms);
            } else {
                primary_ms += 1;
            }
            state.newest = at(primary_ms);
            state.primary.sent(at(primary_ms));
            drop(state);
            let ran_to = at(backup_ms);
            gate.acknowledge(backup, Ack { events: 1, ran_to });
            gate.pair(Duration::from_millis(60))
        });
        // Four seconds at full speed, then half the speed until 940 ms are made up.
        assert!(matches!(paired_at, Some(5_880..5_890)), "{paired_at:?}");
        assert!(waits[0] >= 4_000, "{}", waits[0]);
        assert!(waits.windows(2).all(|pair| pair[1] == pair[0] + 2));
        assert!(!gate.lock().must_wait());
    }
}
