//! The primary, which is the host that runs the guest, with or without a backup.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use machine::replay::RunOutcome;
use machine::vm_replay::{Primary, PrimaryRole};
use tcp_mesh::Stream;

use super::backup_connection::BackupConnection;
use super::gate::{DivergenceReport, OutputGate};
use super::meter::TrafficMeter;
use super::{Host, Pair};
use crate::arbiter::Arbiter;
use crate::event::Event;
use crate::guest::Guest;
use crate::link::Message;

pub(super) struct PrimaryHost {
    host: Host,
    arbiter: Arbiter,
    checkpoints: Option<Duration>,
    guest: Guest,
    gate: Arc<OutputGate>,
    join_requests: Receiver<Stream>,
    backup: Option<BackupConnection>,
    epoch: u64,
    /// When the last log segment was taken.
    last_segment_at: Instant,
    arbiter_failed_at: Option<Instant>,
    meter: TrafficMeter,
}

impl PrimaryHost {
    pub(super) fn new(
        host: &Host,
        pair: &Pair,
        guest: Guest,
        gate: OutputGate,
        join_requests: Receiver<Stream>,
    ) -> Result<Self> {
        if pair.faults.no_output_rule {
            gate.disable_output_rule();
        }
        Ok(Self {
            host: host.clone(),
            arbiter: pair.open_arbiter()?,
            checkpoints: pair.checkpoints,
            guest,
            gate: Arc::new(gate),
            join_requests,
            backup: None,
            epoch: 0,
            last_segment_at: Instant::now(),
            arbiter_failed_at: None,
            meter: TrafficMeter::new(host.clone()),
        })
    }

    /// Runs the guest until it ends, or another host has taken over.
    pub(super) fn run(mut self) -> Result<()> {
        loop {
            if !self.gate.wait_for_backup(LOG_INTERVAL)
                && let RunOutcome::Ended(stop) = self.guest.run()
            {
                self.flush_log()?;
                bail!("the guest has ended: {stop:?}");
            }
            // Output is blocked until its segment is acknowledged, so send that segment at once.
            if self.guest.replication.has_output() || self.last_segment_at.elapsed() >= LOG_INTERVAL
            {
                self.flush_log()?;
            }
            if self.supervise_backup()?.is_break() {
                self.host.report(Event::Halted);
                return Ok(());
            }
            self.meter.report_if_due(&self.guest, &self.gate);
        }
    }

    /// Takes the next log segment, and sends it to the backup.
    fn flush_log(&mut self) -> Result<()> {
        let segment = self.guest.take_segment()?;
        let released_up_to = self.gate.enqueue(&segment);
        self.last_segment_at = Instant::now();
        self.meter.count_segment(&segment);
        if let Some(backup) = &mut self.backup {
            let bytes = backup.send_segment(
                &mut self.guest,
                segment,
                released_up_to,
                self.gate.backup_applied_position(),
            )?;
            self.meter.count_checkpoint(bytes);
        }
        Ok(())
    }

    /// Serves a waiting connection if there is no backup. A backup also replaces an unknown program
    /// that has not paired.
    fn accept_backup(&mut self) {
        if self.backup.is_some() {
            return;
        }
        let Ok(stream) = self.join_requests.try_recv() else {
            return;
        };
        let interval = self.checkpoints;
        let backup = BackupConnection::new(&self.host, stream, &self.guest, &self.gate, interval);
        // Ignore errors, because a failed join must not affect the primary.
        self.backup = backup.ok();
    }

    /// Accepts, pairs with and monitors the backup. Returns `Break` if the backup has taken over.
    fn supervise_backup(&mut self) -> Result<ControlFlow<()>> {
        // Checkpoint mode needs no lag limit. The backup is always one checkpoint behind, but has
        // nothing to replay when it takes over.
        let lag = self.checkpoints.map_or(self.host.lag, |_| Duration::MAX);
        self.accept_backup();
        let Some(backup) = &mut self.backup else {
            return Ok(ControlFlow::Continue(()));
        };
        if let Some(divergence) = self.gate.take_divergence() {
            let why = self.describe_divergence(divergence);
            self.host.report(Event::Diverged(why));
            self.gate.with_primary(Primary::resigned);
            self.backup = None;
            return Ok(ControlFlow::Continue(()));
        }
        if !backup.is_paired {
            // Use the longer join timeout until pairing, because the backup must first receive all
            // of the guest's memory.
            if self.gate.has_timed_out(JOIN_TIMEOUT) {
                self.backup = None;
            } else if backup.advance_pre_copy()? {
                self.flush_log()?;
                if let Some(backup) = &mut self.backup {
                    backup.stop_and_copy(&mut self.guest)?;
                }
            } else if self.gate.try_pair_with_backup(lag) {
                // The epoch is random, because the arbiter directory may hold files of earlier
                // pairs.
                let epoch = getrandom::u64().context("the host provides no random numbers")?;
                backup.is_paired = true;
                self.epoch = epoch;
                // Ignore errors. If the marker file is missing, the backup reports that and stops.
                let _ = self.arbiter.write_epoch_marker(epoch);
                // Send the log up to this point before the backup may take over, because output has
                // so far been released without acknowledgements.
                backup.force_checkpoint();
                self.flush_log()?;
                if let Some(backup) = &self.backup {
                    backup.send_message(Message::Paired { epoch });
                }
                self.host.report(Event::Paired { epoch });
            }
            return Ok(ControlFlow::Continue(()));
        }
        if self.gate.has_timed_out(self.host.silence) && self.gate.with_primary(Primary::silence) {
            self.host.report(Event::Silent);
        }
        let needs_arbiter = self.gate.with_primary(|primary| primary.role()) == PrimaryRole::Asking;
        if needs_arbiter
            && self
                .arbiter_failed_at
                .is_none_or(|arbiter_failed_at| arbiter_failed_at.elapsed() >= RETRY_DELAY)
        {
            return Ok(self.query_arbiter());
        }
        Ok(ControlFlow::Continue(()))
    }

    fn query_arbiter(&mut self) -> ControlFlow<()> {
        // If the arbiter is unreachable, retry later. Output stays blocked in the meantime.
        let Some(won) = self.arbiter.ask(self.epoch, &*self.host.observer) else {
            self.arbiter_failed_at = Some(Instant::now());
            return ControlFlow::Continue(());
        };
        self.host.report(Event::Decided { won });
        self.gate.with_primary(|primary| primary.decided(won));
        if !won {
            return ControlFlow::Break(());
        }
        self.arbiter_failed_at = None;
        self.backup = None;
        ControlFlow::Continue(())
    }

    fn describe_divergence(&self, divergence: DivergenceReport) -> String {
        let compared = divergence.compared;
        let names =
            compared.map(|(check, parts)| self.guest.replication.differences(check, &parts));
        match names {
            Some(names) if !names.is_empty() => format!("{}: {}", divergence.why, names.join(", ")),
            _ => divergence.why,
        }
    }
}

/// Maximum interval between log segments, which also serve as heartbeats.
pub(super) const LOG_INTERVAL: Duration = Duration::from_millis(10);
/// The timeout for a backup that has not paired yet.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait before asking an unreachable arbiter again.
const RETRY_DELAY: Duration = Duration::from_millis(100);
