//! Enforces the output rule: guest output is released only after the backup has acknowledged the
//! log that produced it.

use std::time::{Duration, Instant};

use machine::replay::{LogSegment, Output};
use machine::vm_replay::{Ack, Outbox, Pos, Primary, PrimaryRole};
use parking_lot::{Condvar, Mutex};

use super::{Host, nanos};
use crate::event::Traffic;

#[derive(Debug)]
pub(super) struct OutputGate {
    state: Mutex<State>,
    acknowledged: Condvar,
}

/// An output of the guest, with the time at which it was produced.
pub(super) type PendingOutput = (Instant, Output);

#[derive(Debug)]
struct State {
    primary: Primary,
    outbox: Outbox<PendingOutput>,
    host: Host,
    /// Whether output waits for the backup at all.
    enforces_output_rule: bool,
    /// The ID of the current backup's connection. Messages with any other ID are ignored.
    backup: u64,
    last_contact: Instant,
    /// When the backup's VM last made progress.
    last_progress: Instant,
    ack: Ack,
    is_disconnected: bool,
    divergence: Option<DivergenceReport>,
    primary_pos: Pos,
    catch_up: Option<CatchUp>,
    traffic: Traffic,
}

/// Throttles the primary so that a new backup can catch up. The fields hold the guest time of each
/// host when pairing first failed.
#[derive(Clone, Copy, Debug)]
struct CatchUp {
    primary_ns: u64,
    backup_ns: u64,
}

impl CatchUp {
    /// The grace period, in guest time, before the primary is throttled. Most backups catch up
    /// within it, so the guest never has to wait.
    const GRACE_NS: u64 = 2_000_000_000;

    /// Returns the guest time that the primary may reach. The limit advances at half the backup's
    /// speed. Without it, a backup that is no faster than the primary would stay behind forever.
    fn primary_time_limit(self, backup_ns: u64) -> u64 {
        let progress = backup_ns.saturating_sub(self.backup_ns);
        self.primary_ns
            .saturating_add(Self::GRACE_NS + progress / 2)
    }
}

/// A backup's report that its VM has diverged. `compared` holds the number and the hashes of the
/// failed state comparison.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct DivergenceReport {
    pub(super) why: String,
    pub(super) compared: Option<(u64, Vec<u32>)>,
}

impl OutputGate {
    /// Creates a gate whose output waits until `primary` releases it.
    pub(super) fn new(primary: Primary, outbox: Outbox<PendingOutput>, host: Host) -> Self {
        let state = State {
            primary,
            outbox,
            host,
            enforces_output_rule: true,
            backup: 0,
            last_contact: Instant::now(),
            last_progress: Instant::now(),
            ack: Ack::default(),
            is_disconnected: false,
            divergence: None,
            primary_pos: Pos::default(),
            catch_up: None,
            traffic: Traffic::default(),
        };
        Self {
            state: Mutex::new(state),
            acknowledged: Condvar::new(),
        }
    }

    /// Fault injection: releases output without waiting for acknowledgements.
    pub(super) fn disable_output_rule(&self) {
        self.state.lock().enforces_output_rule = false;
    }

    /// Queues a segment's output. Returns the log event up to which all output has been released.
    pub(super) fn enqueue(&self, segment: &LogSegment) -> u64 {
        let mut state = self.state.lock();
        state.primary_pos = segment.log.pos;
        state.primary.sent(segment.log.pos);
        let produced_at = Instant::now();
        for output in &segment.outputs {
            state
                .outbox
                .put(segment.log.events, (produced_at, output.clone()));
        }
        state.release_output();
        if state.outbox.is_empty() {
            segment.log.events
        } else {
            state.outbox.left()
        }
    }

    /// Returns the ID for a new backup. Messages from earlier backups are ignored from now on.
    pub(super) fn register_backup(&self) -> u64 {
        let mut state = self.state.lock();
        state.backup += 1;
        state.last_contact = Instant::now();
        state.ack = Ack::default();
        state.is_disconnected = false;
        state.divergence = None;
        state.catch_up = None;
        state.backup
    }

    pub(super) fn acknowledge(&self, backup: u64, ack: Ack) {
        let mut state = self.state.lock();
        // A late acknowledgement from a previous backup must not release output.
        if state.backup != backup {
            return;
        }
        state.last_contact = Instant::now();
        if ack.ran_to > state.ack.ran_to {
            state.last_progress = state.last_contact;
        }
        state.ack = ack;
        state.primary.acknowledged(ack);
        if state.primary.role() == PrimaryRole::Paired {
            let lag = state.primary_pos.ns.saturating_sub(ack.ran_to.ns);
            let lag = u32::try_from(lag / 1_000).unwrap_or(u32::MAX);
            state.traffic.lag_us.push(lag);
        }
        state.release_output();
        self.acknowledged.notify_all();
    }

    /// Returns the position that the backup's guest has reached.
    pub(super) fn backup_applied_position(&self) -> Pos {
        self.state.lock().ack.ran_to
    }

    /// Records that the backup has diverged, and so cannot take over.
    pub(super) fn report_divergence(&self, backup: u64, why: DivergenceReport) {
        let mut state = self.state.lock();
        if state.backup == backup {
            state.divergence = Some(why);
            state.catch_up = None;
        }
    }

    /// Records that the connection to the backup has ended.
    pub(super) fn mark_disconnected(&self, backup: u64) {
        let mut state = self.state.lock();
        state.is_disconnected |= state.backup == backup;
    }

    pub(super) fn take_divergence(&self) -> Option<DivergenceReport> {
        self.state.lock().divergence.take()
    }

    /// Returns whether the backup has been silent for `timeout`, or is lost.
    pub(super) fn has_timed_out(&self, timeout: Duration) -> bool {
        let state = self.state.lock();
        state.is_disconnected || state.last_contact.elapsed() > timeout
    }

    /// Pairs with the backup if it is at most `lag` behind, and returns whether it did. Once
    /// paired, output waits for acknowledgements. Until then,
    /// [`wait_for_backup`](Self::wait_for_backup) throttles the primary so that the backup can
    /// catch up.
    pub(super) fn try_pair_with_backup(&self, lag: Duration) -> bool {
        let mut state = self.state.lock();
        // Do not pair before the first acknowledgement, which the backup sends once it has received
        // the guest's memory.
        let ack = state.ack;
        if ack.events == 0 {
            return false;
        }
        let is_paired = state.primary.pair(ack, nanos(lag));
        let catch_up = state.catch_up.unwrap_or(CatchUp {
            primary_ns: state.primary_pos.ns,
            backup_ns: ack.ran_to.ns,
        });
        state.catch_up = (!is_paired).then_some(catch_up);
        is_paired
    }

    /// Pairs immediately, for use when the other hosts already have the whole log up to `ack`. From
    /// now on, output is held until it has been acknowledged.
    pub(super) fn pair_at(&self, ack: Ack, lag: Duration) {
        let mut state = self.state.lock();
        (state.primary_pos, state.ack) = (ack.ran_to, ack);
        state.primary.sent(ack.ran_to);
        let pairs = state.primary.pair(ack, nanos(lag));
        assert!(pairs, "nobody is behind");
    }

    /// Waits for at most `timeout` if the backup lags too far behind. Returns whether the primary
    /// must keep waiting.
    ///
    /// A backup that has stopped making progress is not waited for, because that would stall the
    /// guest forever. Such a backup can still take over later.
    pub(super) fn wait_for_backup(&self, timeout: Duration) -> bool {
        let mut state = self.state.lock();
        if !state.must_wait() || state.last_progress.elapsed() > STALL_TIMEOUT {
            return false;
        }
        let started_at = Instant::now();
        self.acknowledged.wait_for(&mut state, timeout);
        let waited = u64::try_from(started_at.elapsed().as_micros()).unwrap_or(u64::MAX);
        state.traffic.waited_us += waited;
        state.must_wait()
    }

    /// Applies `update` to the primary's state machine, then releases any output that is unblocked.
    pub(super) fn with_primary<T>(&self, update: impl FnOnce(&mut Primary) -> T) -> T {
        let mut state = self.state.lock();
        let result = update(&mut state.primary);
        state.release_output();
        result
    }

    /// Returns the traffic statistics gathered since the last call.
    pub(super) fn take_traffic(&self) -> Traffic {
        std::mem::take(&mut self.state.lock().traffic)
    }
}

/// How long the primary waits for a backup that makes no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

impl State {
    fn must_wait(&self) -> bool {
        match self.catch_up {
            Some(catch_up) => {
                !self.is_disconnected
                    && self.primary_pos.ns > catch_up.primary_time_limit(self.ack.ran_to.ns)
            }
            None => self.primary.must_wait(),
        }
    }

    fn release_output(&mut self) {
        let unpaired = Primary::alone();
        // A host that lost the arbitration releases nothing, even with the output rule disabled.
        let halted = self.primary.role() == PrimaryRole::Halted;
        let primary = if self.enforces_output_rule || halted {
            &self.primary
        } else {
            &unpaired
        };
        while let Some((produced_at, output)) = self.outbox.take(primary) {
            let held = u32::try_from(produced_at.elapsed().as_micros()).unwrap_or(u32::MAX);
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
    use crate::host::NullObserver;
    use crate::network::Cable;

    #[test]
    fn primary_is_throttled_until_backup_catches_up() {
        const MILLISECOND: u64 = 1_000_000;
        let hub = UdpSocket::bind("127.0.0.1:0").unwrap();
        let cable = Cable::connect(&hub.local_addr().unwrap().to_string()).unwrap();
        let host = Host::new(|| Err("no guest".into()), cable, NullObserver);
        let gate = OutputGate::new(Primary::alone(), Outbox::default(), host);
        let backup = gate.register_backup();
        let at = |milliseconds| Pos::at(milliseconds, milliseconds * MILLISECOND);
        let (mut primary_ms, mut waits) = (1_000, Vec::new());
        let paired_at = (0..60_000).find(|&backup_ms| {
            let mut state = gate.state.lock();
            if state.must_wait() {
                waits.push(backup_ms);
            } else {
                primary_ms += 1;
            }
            state.primary_pos = at(primary_ms);
            state.primary.sent(at(primary_ms));
            drop(state);
            let ran_to = at(backup_ms);
            gate.acknowledge(backup, Ack { events: 1, ran_to });
            gate.try_pair_with_backup(Duration::from_millis(60))
        });
        // The primary runs at full speed for four seconds, and then at half speed until the backup
        // has gained 940 ms.
        assert!(matches!(paired_at, Some(5_880..5_890)), "{paired_at:?}");
        assert!(waits[0] >= 4_000, "{}", waits[0]);
        assert!(waits.windows(2).all(|pair| pair[1] == pair[0] + 2));
        assert!(!gate.state.lock().must_wait());
    }
}
