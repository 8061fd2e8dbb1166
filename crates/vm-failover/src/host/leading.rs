//! The host that runs the guest, with or without a backup.

use std::net::TcpStream;
use std::ops::ControlFlow;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use machine::RunOutcome;
use machine::vm_replay::{Primary, PrimaryRole};

use super::backup::ToBackup;
use super::gate::{OutputGate, Resigned};
use super::meter::Meter;
use super::{Host, Pair};
use crate::arbiter::Arbiter;
use crate::event::Event;
use crate::guest::Guest;
use crate::link::Message;

pub(super) struct Leading {
    host: Host,
    arbiter: Arbiter,
    checkpoints: Option<Duration>,
    guest: Guest,
    gate: Arc<OutputGate>,
    joins: mpsc::Receiver<TcpStream>,
    backup: Option<ToBackup>,
    epoch: u64,
    /// When the last part of the log was taken, and when the arbiter was last asked without
    /// success.
    last_part_at: Instant,
    asked: Option<Instant>,
    meter: Meter,
}

impl Leading {
    pub(super) fn new(
        host: &Host,
        pair: &Pair,
        guest: Guest,
        gate: OutputGate,
        joins: mpsc::Receiver<TcpStream>,
    ) -> Result<Self> {
        if pair.faults.no_output_rule {
            gate.disable_output_rule();
        }
        Ok(Self {
            host: host.clone(),
            arbiter: pair.arbiter()?,
            checkpoints: pair.checkpoints,
            guest,
            gate: Arc::new(gate),
            joins,
            backup: None,
            epoch: 0,
            last_part_at: Instant::now(),
            asked: None,
            meter: Meter::new(host.clone()),
        })
    }

    /// Runs the guest until it ends, or another host has taken over.
    pub(super) fn run(mut self) -> Result<()> {
        loop {
            if !self.gate.wait(LOG_INTERVAL)
                && let RunOutcome::Ended(stop) = self.guest.run()
            {
                self.part()?;
                bail!("the guest has ended: {stop:?}");
            }
            if self.guest.twin.has_output() || self.last_part_at.elapsed() >= LOG_INTERVAL {
                self.part()?;
            }
            if self.supervise_backup()?.is_break() {
                self.host.report(Event::Halted);
                return Ok(());
            }
            self.meter.report_if_due(&self.guest, &self.gate);
        }
    }

    /// Takes the next part of the log, and sends it to the backup.
    fn part(&mut self) -> Result<()> {
        let part = self.guest.part()?;
        let left = self.gate.put(&part);
        self.last_part_at = Instant::now();
        self.meter.count(&part);
        if let Some(backup) = &mut self.backup {
            let bytes = backup.send_segment(&mut self.guest, part, left, self.gate.applied())?;
            self.meter.count_state(bytes);
        }
        Ok(())
    }

    /// Returns whether to stop because the backup has taken over.
    fn supervise_backup(&mut self) -> Result<ControlFlow<()>> {
        // A backup with checkpoints is always behind by one, and has nothing to replay when it takes
        // over.
        let lag = self.checkpoints.map_or(self.host.lag, |_| Duration::MAX);
        let Some(backup) = &mut self.backup else {
            if let Ok(stream) = self.joins.try_recv() {
                // It does not matter if the new host is gone already.
                let every = self.checkpoints;
                self.backup =
                    ToBackup::new(&self.host, stream, &self.guest, &self.gate, every).ok();
            }
            return Ok(ControlFlow::Continue(()));
        };
        if let Some(resigned) = self.gate.take_resigned() {
            let why = self.explain(resigned);
            self.host.report(Event::Diverged(why));
            self.gate.decide(Primary::resigned);
            self.backup = None;
            return Ok(ControlFlow::Continue(()));
        }
        if !backup.is_paired {
            // The backup must receive all of the guest's memory first.
            if self.gate.is_silent(JOIN_TIMEOUT) {
                self.backup = None;
            } else if backup.copy()? {
                self.part()?;
                if let Some(backup) = &mut self.backup {
                    backup.finish(&mut self.guest)?;
                }
            } else if self.gate.pair(lag) {
                // A random number: numbers of earlier pairs may already be used at the arbiter.
                let epoch = getrandom::u64().context("the host provides no random numbers")?;
                backup.is_paired = true;
                self.epoch = epoch;
                // If the mark is missing, the backup reports it and does not follow.
                let _ = self.arbiter.mark(epoch);
                // Output was released unacknowledged so far, so the backup needs the log up to here
                // before it may take over.
                backup.expedite();
                self.part()?;
                if let Some(backup) = &self.backup {
                    backup.send_message(Message::Paired { epoch });
                }
                self.host.report(Event::Paired { epoch });
            }
            return Ok(ControlFlow::Continue(()));
        }
        if self.gate.is_silent(self.host.silence) && self.gate.decide(Primary::silence) {
            self.host.report(Event::Silent);
        }
        let asks = self.gate.decide(|primary| primary.role()) == PrimaryRole::Asking;
        if asks
            && self
                .asked
                .is_none_or(|asked| asked.elapsed() >= RETRY_DELAY)
        {
            return Ok(self.ask());
        }
        Ok(ControlFlow::Continue(()))
    }

    fn ask(&mut self) -> ControlFlow<()> {
        // While the arbiter cannot be reached, neither host is chosen, and output waits.
        let Ok(won) = self.arbiter.test_and_set(self.epoch) else {
            self.asked = Some(Instant::now());
            return ControlFlow::Continue(());
        };
        self.host.report(Event::Decided { won });
        self.gate.decide(|primary| primary.decided(won));
        if !won {
            return ControlFlow::Break(());
        }
        self.asked = None;
        self.backup = None;
        ControlFlow::Continue(())
    }

    fn explain(&self, resigned: Resigned) -> String {
        let compared = resigned.compared;
        let names = compared.map(|(check, parts)| self.guest.twin.differences(check, &parts));
        match names {
            Some(names) if !names.is_empty() => format!("{}: {}", resigned.why, names.join(", ")),
            _ => resigned.why,
        }
    }
}

/// Interval at which a part of the log is sent when nothing happens.
pub(super) const LOG_INTERVAL: Duration = Duration::from_millis(10);
/// How long a new backup may take until its first message.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait before asking an unreachable arbiter again.
const RETRY_DELAY: Duration = Duration::from_millis(100);
