//! The source of a migration, and the reports and messages that source and destination print.

use std::io;
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail};
use linux_guests::output::say;
use live_migration::linux::{Control, DirtyLog, End, GuestRam, Security, Sender, SourceVmm};
use live_migration::wire::Refusal;
use live_migration::{Accepts, Config, Failure, PageSet, Round, Section, SourcePhase};
use serde::{Deserialize, Serialize};
use signal_hook::consts::{SIGUSR1, SIGUSR2};
use signal_hook::iterator::Signals;

use crate::engine::EngineArg;
use crate::guest::Guest;
use crate::line::{Faults, Line};
use crate::network::{HostLink, Network};
use crate::payload::Task;
use crate::shape::{GuestConfig, difference};
use crate::storage::Drives;

/// The source's record of a migration. Times are nanoseconds since 1970, so that source,
/// destination and client use the same clock.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Sent {
    pub(crate) began: u64,
    /// When the guest was last paused.
    pub(crate) paused: u64,
    /// When the guest's devices were saved after the last pause.
    pub(crate) saved: u64,
    pub(crate) ended: u64,
    pub(crate) rounds: Vec<Copied>,
}

impl Sent {
    /// Pages that were sent after the guest had started at the destination.
    pub(crate) fn post_copy_pages(&self) -> u64 {
        self.rounds.last().map_or(0, |round| round.left)
    }

    /// All pages that were sent; pages that were sent again count again.
    pub(crate) fn pages(&self) -> u64 {
        let rounds = self.rounds.iter().map(|round| round.pages);
        rounds.sum::<u64>() + self.post_copy_pages()
    }
}

/// One round: a copy of all memory, or of the pages written since the last round.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Copied {
    pub(crate) ended: u64,
    pub(crate) pages: u64,
    /// Pages that were written during the round, and must be sent again.
    pub(crate) left: u64,
    /// Estimated downtime in nanoseconds if the guest moved after this round.
    pub(crate) pause: u64,
}

/// The destination's record of a migration.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ReceiveReport {
    /// The time at which the last pages arrived. `loaded` is when the devices were loaded, and
    /// `runs` is when the guest started to run.
    pub(crate) whole: u64,
    pub(crate) loaded: u64,
    pub(crate) runs: u64,
    /// When the guest had to wait for a page that was still at the source.
    pub(crate) waits: Vec<u64>,
}

/// Printed by the source before its measurements.
pub(crate) const MOVED: &str = "moved: ";
/// Printed by the destination before its address.
pub(crate) const LISTENS: &str = "listens at ";
/// Printed by the destination before its measurements.
pub(crate) const CAME: &str = "came: ";
/// Printed by the destination when the guest runs there.
pub(crate) const RUNS: &str = "the guest runs here";
/// Printed by the source before the reason why the guest has not moved.
pub(crate) const STAYS: &str = "the guest stays: ";

/// Printed by the source when it cannot determine which side owns the guest.
pub(crate) const UNKNOWN: &str = "migrate: cannot reach ";

/// The section that lists the code to translate before the guest arrives.
pub(crate) const HOT_CODE: &str = "hot code";
/// The section with the code that the guest ran most recently, which is translated first.
pub(crate) const RECENT_CODE: &str = "recent code";

fn section(name: &str, bytes: Vec<u8>) -> Section {
    Section {
        name: name.to_owned(),
        version: 1,
        bytes,
    }
}

struct SourceSide {
    guest: Guest,
    drives: Drives,
    cable: Option<HostLink>,
    line: Line,
    ram: GuestRam,
    /// Maximum size of the state that the destination accepts, in bytes.
    state_max: usize,
    log: Option<DirtyLog>,
    /// The code that the destination translates in advance.
    code_pages: Vec<u64>,
    sent: Sent,
}

impl SourceVmm for SourceSide {
    fn track_dirty(&mut self) -> io::Result<()> {
        let log = DirtyLog::start(&self.ram);
        self.log = Some(log.inspect_err(report_cannot_move)?);
        Ok(())
    }

    fn read_dirty(&mut self) -> io::Result<PageSet> {
        let log = self.log.as_mut();
        let log = log.ok_or_else(|| io::Error::other("no log of writes"))?;
        log.take(|take| self.guest.while_stopped(take))
    }

    fn ahead(&mut self) -> Vec<Section> {
        let hot = self.guest.hot_code().unwrap_or_default();
        // Send nothing ahead if there is no hot code, as with KVM, which does not report any.
        if hot.is_empty() || self.guest.watch_code().is_err() {
            return Vec::new();
        }
        thread::sleep(WATCHED);
        let recent = self.guest.recent_code().unwrap_or_default();
        self.code_pages = hot.pages().collect();
        vec![
            section(RECENT_CODE, recent.bytes()),
            section(HOT_CODE, hot.bytes()),
        ]
    }

    fn first(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.code_pages)
    }

    fn pause(&mut self) -> io::Result<Vec<Section>> {
        self.sent.paused = now();
        let saved = self.guest.pause().and_then(|bytes| {
            self.drives.virtio.flush()?;
            if bytes.len() > self.state_max {
                return Err(io::Error::other(
                    "it has written too much to disks in memory; one on shared storage, FILE,rw, has no limit",
                ));
            }
            Ok(bytes)
        });
        let bytes = saved.inspect_err(|error| {
            report_cannot_move(error);
            self.guest.run();
        })?;
        self.sent.saved = now();
        let adapter = self.cable.iter();
        let adapter = adapter.map(|cable| section(ADAPTER, cable.address().to_vec()));
        Ok(adapter.chain([section("machine", bytes)]).collect())
    }

    fn resume(&mut self) {
        if let Some(cable) = &self.cable {
            cable.resume_at_source();
        }
        if let Err(error) = self.drives.virtio.take().map_err(anyhow::Error::from) {
            say(format_args!(
                "migrate: the guest waits for its disks: {error:#}"
            ));
            let (guest, drives) = (self.guest.clone(), self.drives.clone());
            thread::spawn(move || {
                while drives.virtio.take().is_err() {
                    thread::sleep(BETWEEN);
                }
                guest.run();
            });
            return;
        }
        self.guest.run();
    }

    fn give_away(&mut self) {
        self.drives.virtio.close();
        self.line.inject_hand_over_faults();
    }

    fn arrivals(&mut self) -> Vec<u8> {
        self.cable
            .as_ref()
            .map(HostLink::frames_since_pause)
            .unwrap_or_default()
    }

    fn report(&mut self, round: Round) {
        self.drives.virtio.flush_ahead();
        self.sent.rounds.push(Copied {
            ended: now(),
            pages: round.pages,
            left: round.left,
            pause: round.downtime,
        });
    }
}

fn report_cannot_move(error: &io::Error) {
    say(format_args!("migrate: the guest cannot move: {error}"));
}

/// A guest that is running in this process.
pub(crate) struct Running {
    pub(crate) guest: Guest,
    pub(crate) drives: Drives,
    pub(crate) cable: Option<HostLink>,
    pub(crate) ram: GuestRam,
    /// The fingerprint of the guest's configuration.
    pub(crate) machine: u64,
    pub(crate) security: Security,
}

impl Running {
    /// Boots a guest, and waits until it is ready to migrate to `to`.
    pub(crate) fn boot(
        to: &str,
        engine: EngineArg,
        shape: &GuestConfig,
        network: &Network,
        task: Task<'_>,
    ) -> Result<Self> {
        let security = Security::from_env()?;
        security
            .resolve(to)
            .with_context(|| format!("cannot connect to {to}"))?;
        let drives = Drives::open(&shape.storage)?;
        let cable = HostLink::open(network)?;
        let guest = Guest::boot(engine, shape, (&drives, cable.as_ref()), task)?;
        Ok(Self {
            machine: shape.fingerprint(&drives, cable.is_some()),
            ram: GuestRam::new(guest.ram()).context(NO_PAGES)?,
            guest,
            drives,
            cable,
            security,
        })
    }

    /// Migrates the guest. If this fails, the guest continues here until it ends, and an error is
    /// returned nevertheless.
    pub(crate) fn send(self, to: &str, config: Config, faults: Faults) -> Result<()> {
        let line = Line::new(faults);
        let own = self.ram.layout(self.machine);
        let state_max = Accepts::new(own).state_max / 2 + self.drives.memory_max();
        let vmm = SourceSide {
            guest: self.guest.clone(),
            drives: self.drives,
            cable: self.cable.clone(),
            line: line.clone(),
            ram: self.ram.clone(),
            state_max,
            log: None,
            code_pages: Vec::new(),
            sent: Sent::default(),
        };
        let mut session = [0; 16];
        getrandom::fill(&mut session).context("the host provides no random numbers")?;
        let session = u128::from_le_bytes(session);
        let mut sender = Sender::new(config, self.ram, vmm, self.machine, session)?
            .with_preparation(PREPARATION);
        if self.cable.is_some() {
            sender = sender.with_arrivals();
        }
        let began = now();
        if let Err(stays) = reconnect_until_finished(&mut sender, &line, to, &self.security) {
            let why = match (stays, sender.take_error()) {
                (MigrationFailure::Unreachable(error), _) => {
                    format!("cannot connect to {to}: {error}")
                }
                (_, Some(error)) => error.to_string(),
                (MigrationFailure::Failed(Failure::Refused(Refusal::Layout(other))), _) => {
                    let failure = Failure::Refused(Refusal::Layout(other));
                    format!("{failure}; {}", difference(&own, &other))
                }
                (MigrationFailure::Failed(failure), _) => failure.to_string(),
            };
            say(format_args!("{STAYS}{why}"));
            self.guest.wait();
            self.guest.check_devices()?;
            bail!("the guest ran to its end here, and did not move");
        }
        let sent = Sent {
            began,
            ended: now(),
            ..sender.into_vmm().sent
        };
        say(format_args!("{MOVED}{}", serde_json::to_string(&sent)?));
        self.guest.check_devices()
    }
}

/// Why a guest was not moved.
enum MigrationFailure {
    /// The first connection failed.
    Unreachable(io::Error),
    Failed(Failure),
}

/// Keeps reconnecting until the guest has migrated or the migration has failed.
fn reconnect_until_finished(
    sender: &mut Sender<SourceSide>,
    line: &Line,
    to: &str,
    security: &Security,
) -> Result<(), MigrationFailure> {
    let (mut attempts, mut has_asked) = (0, false);
    loop {
        let connected = security
            .dial(to, DIAL_TIMEOUT)
            .and_then(|stream| line.sending_channel(stream));
        let unreachable = match connected {
            Ok(channel) => {
                sender.run(vec![channel]);
                // Count this as a failed attempt if the hand-over is still unconfirmed. The process
                // that answered may not be the one that was given the guest.
                attempts += usize::from(sender.phase() == SourcePhase::Committed);
                None
            }
            Err(error) => {
                // Give up early on an authentication failure, because retrying would fail in the
                // same way.
                let is_refused = error.kind() == io::ErrorKind::PermissionDenied;
                attempts = if is_refused && attempts < ATTEMPTS {
                    ATTEMPTS
                } else {
                    attempts + 1
                };
                if attempts == ATTEMPTS {
                    sender.control().cancel();
                }
                Some(error)
            }
        };
        match (sender.wait(BETWEEN), unreachable) {
            (End::Finished(Ok(())), _) => return Ok(()),
            (End::Finished(Err(Failure::Cancelled | Failure::LinkLost)), Some(error)) => {
                return Err(MigrationFailure::Unreachable(error));
            }
            (End::Finished(Err(failure)), _) => return Err(MigrationFailure::Failed(failure)),
            _ => {}
        }
        if attempts >= ATTEMPTS && !has_asked {
            has_asked = true;
            let control = sender.control();
            // Install the handlers before printing the hint: by default these signals kill the
            // process.
            let signals = Signals::new([SIGUSR1, SIGUSR2]);
            let process = std::process::id();
            say(format_args!(
                "{UNKNOWN}{to}, which was given the guest: it runs there, or nowhere. If you know that it does not, \
                 `kill -USR1 {process}` has it go on here; if it does, `kill -USR2 {process}` ends this"
            ));
            thread::spawn(move || listen_to_operator(signals, &control));
        }
    }
}

/// Waits for an operator's decision. If the hand-over is never confirmed, only an operator can
/// check which host has the guest.
fn listen_to_operator(signals: io::Result<Signals>, control: &Control) {
    let Ok(mut signals) = signals else {
        return;
    };
    for signal in signals.forever() {
        control.decide(signal == SIGUSR1);
    }
}

/// An attempt ends soon, because after a network partition the next one may succeed.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Current time in nanoseconds since 1970.
pub(crate) fn now() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    let since = since.unwrap_or(Duration::ZERO).as_nanos();
    u64::try_from(since).unwrap_or(u64::MAX)
}

/// The section with the MAC address of the guest's adapter.
pub(crate) const ADAPTER: &str = "network adapter";
pub(crate) const NO_PAGES: &str = "the size of guest memory is not a multiple of the page size";
/// Maximum number of failed connections, and the interval between attempts.
const ATTEMPTS: usize = 50;
/// How long to record the code that the guest executes before the migration starts. It is several
/// times the guest's response time.
const WATCHED: Duration = Duration::from_millis(20);
/// The maximum time for which a guest keeps running here while the destination translates its code.
const PREPARATION: Duration = Duration::from_secs(1);
pub(crate) const BETWEEN: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use super::*;

    /// Post-copy sends all memory once the guest runs at the destination.
    #[test]
    fn post_copy_pages_count_as_sent() {
        let round = |pages, left| Copied {
            ended: 0,
            pages,
            left,
            pause: 0,
        };
        let sent = |rounds| Sent {
            rounds,
            ..Sent::default()
        };
        assert_eq!(sent(vec![round(0, 900)]).pages(), 900);
        assert_eq!(sent(vec![round(900, 100), round(100, 0)]).pages(), 1000);
        assert_eq!(sent(vec![]).pages(), 0);
    }
}
