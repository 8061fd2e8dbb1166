//! A client on another host that stays connected while the guest migrates there and back.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use linux_guests::output::say;
use linux_guests::{Flavour, Net, debian};
use live_migration::PostCopy;
use live_migration::linux::Security;

use crate::Strategy;
use crate::demo::{Demo, milliseconds};
use crate::hosts::{Lan, address};
use crate::line::Point;
use crate::process::MigrateProcess;
use crate::sides::{CAME, LISTENS, MOVED, RUNS, ReceiveReport, STAYS, Sent, UNKNOWN, now};

/// Migrates a guest from host to host, and reports what its client observed.
pub(crate) fn run(demo: &Demo, strategy: Strategy) -> Result<()> {
    // Download the guest's files first, because the simulated hosts have no internet access.
    debian::obtain(Flavour::Cloud, Some(Net::Virtio))?;
    let lan = Lan::new()?;
    let route = Route {
        demo,
        lan: &lan,
        strategy,
        moves: demo.moves.unwrap_or(2).into(),
    };
    let is_over = AtomicBool::new(false);
    let (moves, answers) = thread::scope(|scope| {
        let client = scope.spawn(|| lan.client.run_in_namespace(|| run_echo_client(&is_over)));
        let moves = route.run_migrations();
        // Stop the client even if a migration has failed, or it would wait forever.
        is_over.store(true, Ordering::Relaxed);
        let answers = client
            .join()
            .unwrap_or_else(|_| Err(anyhow!("the client failed")));
        // Keep the guest's last process alive until the client has closed the connection.
        let (moves, _last) = moves?;
        Ok::<_, anyhow::Error>((moves, answers?))
    })?;
    let mut waits: Vec<_> = moves
        .iter()
        .map(|one| longest_reply_gap(&answers, one))
        .collect();
    if moves.len() <= SHOWN {
        for (number, (&wait, one)) in (1..).zip(waits.iter().zip(&moves)) {
            say(format_args!(
                "move {number}: the client waited {:.1} ms at most, the guest was paused for {:.1} ms",
                milliseconds(wait),
                milliseconds(one.runs.saturating_sub(one.paused)),
            ));
        }
    }
    waits.sort_unstable();
    say(format_args!(
        "{}: {} moves while a client outside talked: {} answers, each once and in order; its longest wait in a move was {:.1} ms, {:.1} ms at the median",
        strategy.name(),
        moves.len(),
        answers.len(),
        milliseconds(waits.last().copied().unwrap_or(0)),
        milliseconds(waits.get(waits.len() / 2).copied().unwrap_or(0)),
    ));
    Ok(())
}

/// The times of a migration.
struct MigrationResult {
    began: u64,
    paused: u64,
    runs: u64,
    ended: u64,
}

impl MigrationResult {
    fn new(sent: &Sent, came: &ReceiveReport) -> Self {
        Self {
            began: sent.began,
            paused: sent.paused,
            runs: came.runs,
            ended: sent.ended.max(came.runs),
        }
    }

    /// Estimates the migration's times from the destination's report, for when the source was
    /// killed. The guest was actually paused somewhat earlier than this estimate.
    fn from_destination_report(came: &ReceiveReport) -> Self {
        Self {
            began: came.whole,
            paused: came.whole,
            runs: came.runs,
            ended: came.runs,
        }
    }
}

/// The longest time without an answer during the migration.
fn longest_reply_gap(answers: &[u64], one: &MigrationResult) -> u64 {
    let pairs = answers.iter().zip(&answers[1..]);
    let during = pairs.filter(|&(&before, &at)| at > one.began && before < one.ended);
    let waits = during.map(|(before, at)| at - before);
    waits.max().unwrap_or(0)
}

/// The failure to cause during a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InjectedFailure {
    /// The link is cut, and the source reconnects.
    Cut(Point),
    /// The destination is killed at the given point, and a new destination process replaces it.
    Kill(Point),
    /// The source is killed as soon as the guest runs at the destination.
    KillSource,
}

impl InjectedFailure {
    /// The failure to inject into migration number `place`. Each occurs at a different point.
    fn for_migration(place: usize, strategy: Strategy) -> Self {
        let point = Point::Passed(1 + place as u64 * 7 % 24);
        // Kill a process only without post-copy. With post-copy, the source may still hold memory
        // of the running guest, which would be lost.
        let stays = strategy.config().post_copy == PostCopy::Never;
        match place % 4 {
            2 => Self::Cut(Point::HandOver),
            3 if stays => Self::Kill(point),
            0 if stays => Self::KillSource,
            _ => Self::Cut(point),
        }
    }
}

/// The hosts that a guest visits, and the failures of its migrations.
struct Route<'a> {
    demo: &'a Demo,
    lan: &'a Lan,
    strategy: Strategy,
    moves: usize,
}

impl Route<'_> {
    /// Migrates the guest as often as requested. Returns the times of each migration, and the
    /// process that runs the guest in the end.
    fn run_migrations(&self) -> Result<(Vec<MigrationResult>, MigrateProcess)> {
        let mut next = Some(self.receive(1, self.failure_for_migration(1))?);
        let (to, name) = (host_listen_address(1), self.strategy.name());
        let send = ["send", "--to", &to, "--strategy", &name];
        let guest = ["--address", GUEST_AND_BITS, "--after", "answers "];
        let mut words = [&send[..], &guest].concat();
        if let Some(commands) = &self.demo.run {
            words.extend(["--run", commands]);
        }
        let mut last = self.start(0, &words, None)?;
        let mut moves = Vec::new();
        for place in 1..=self.moves {
            let mut here = next.take().context("there is a host for each move")?;
            // Start the following destination in advance, because the guest migrates onward as soon
            // as it arrives.
            if place < self.last_host_index() {
                next = Some(self.receive(place + 1, self.failure_for_migration(place + 1))?);
            }
            if let Some(InjectedFailure::Kill(_)) = self.failure_for_migration(place) {
                let had_moved = here.wait_until_killed(RUNS)?;
                ensure!(!had_moved, "the guest ran there before all of it had come");
                here = self.receive(place, None)?;
            }
            let sent = match self.failure_for_migration(place) {
                Some(InjectedFailure::KillSource) => {
                    here.wait_for_message(RUNS)?;
                    last.kill()?;
                    None
                }
                _ => Some(serde_json::from_str(&last.wait_for_message(MOVED)?)?),
            };
            let came = serde_json::from_str(&here.wait_for_message(CAME)?)?;
            moves.push(sent.map_or_else(
                || MigrationResult::from_destination_report(&came),
                |sent| MigrationResult::new(&sent, &came),
            ));
            last = here;
        }
        if let Some(lost) = next {
            self.recover_lost_handover(&last, lost)?;
        }
        Ok((moves, last))
    }

    /// Recovers from a destination that was killed after the hand-over. Acting as the operator,
    /// tells the source to resume the guest.
    fn recover_lost_handover(
        &self,
        source: &MigrateProcess,
        mut destination: MigrateProcess,
    ) -> Result<()> {
        let had_run = destination.wait_until_killed(RUNS)?;
        ensure!(!had_run, "the guest ran there");
        source.wait_for_message(UNKNOWN)?;
        source.confirm_ownership()?;
        source.wait_for_message(STAYS)?;
        say(format_args!(
            "{}: a destination was killed in the hand-over, and the guest continues at the source as the operator decided",
            self.strategy.name()
        ));
        thread::sleep(PAUSE);
        Ok(())
    }

    /// The index of the last host that the guest is sent to. With failure injection, this final
    /// migration is made to fail.
    fn last_host_index(&self) -> usize {
        self.moves + usize::from(self.demo.accidents)
    }

    fn failure_for_migration(&self, place: usize) -> Option<InjectedFailure> {
        match self.demo.accidents {
            true if place > self.moves => Some(InjectedFailure::Kill(Point::HandOver)),
            true => Some(InjectedFailure::for_migration(place, self.strategy)),
            false => None,
        }
    }

    /// Starts a process that receives the guest, and migrates it onward unless it is the last one.
    fn receive(&self, place: usize, accident: Option<InjectedFailure>) -> Result<MigrateProcess> {
        let (here, on_to, name) = (
            host_listen_address(place),
            host_listen_address(place + 1),
            self.strategy.name(),
        );
        let mut words = vec!["receive", "--listen", &here];
        if place < self.last_host_index() {
            words.extend(["--on-to", &on_to, "--strategy", &name]);
        }
        let side = self.start(place, &words, accident)?;
        side.wait_for_message(LISTENS)?;
        Ok(side)
    }

    fn start(
        &self,
        place: usize,
        words: &[&str],
        accident: Option<InjectedFailure>,
    ) -> Result<MigrateProcess> {
        let engine = [self.demo.from_engine, self.demo.to_engine][place % 2];
        // Alternate between two tap devices, because the process from the guest's previous visit to
        // this host may still be using one.
        let tap = format!("tap{}", place / 2 % 2);
        let words = [words, &["--tap", &tap]].concat();
        let options = self.demo.fault_injection_options(accident);
        let mut command = self.demo.side_command(engine, &words, &options)?;
        command.env(Security::VARIABLE, self.lan.credentials.path());
        self.lan.ends[place % 2].run_in_namespace(|| MigrateProcess::start(&mut command))
    }
}

/// The address of the guest's n-th host.
fn host_listen_address(place: usize) -> String {
    format!("{}:{}", address(place % 2), 7000 + place % 1000)
}

/// Sends a number to the guest, waits until it comes back, and repeats this until told to stop.
/// Returns when each answer arrived.
fn run_echo_client(is_over: &AtomicBool) -> Result<Vec<u64>> {
    let mut stream = connect(is_over)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut answers = BufReader::new(stream.try_clone()?);
    let (mut times, mut line) = (Vec::new(), String::new());
    while !is_over.load(Ordering::Relaxed) {
        let number = times.len() + 1;
        stream.write_all(format!("{number}\n").as_bytes())?;
        line.clear();
        let read = answers.read_line(&mut line);
        read.with_context(|| format!("the client has no answer to {number}"))?;
        // Expect the echoed number twice, because the guest prefixes each line with its own line
        // count.
        ensure!(
            line == format!("{number} {number}\n"),
            "the client's answer to {number} was {line:?}"
        );
        times.push(now());
        thread::sleep(PACE);
    }
    stream.shutdown(Shutdown::Write)?;
    line.clear();
    answers.read_to_string(&mut line)?;
    ensure!(
        line.is_empty(),
        "the client had more than answers: {line:?}"
    );
    Ok(times)
}

fn connect(is_over: &AtomicBool) -> Result<TcpStream> {
    let until = Instant::now() + TIMEOUT;
    let guest = SocketAddr::from((GUEST, 7));
    loop {
        match TcpStream::connect_timeout(&guest, Duration::from_secs(1)) {
            Ok(stream) => return Ok(stream),
            Err(error) if is_over.load(Ordering::Relaxed) || Instant::now() > until => {
                return Err(error).context("the client cannot reach the guest");
            }
            // Retry, because the guest is still booting.
            Err(_) => thread::sleep(Duration::from_millis(100)),
        }
    }
}

const GUEST: Ipv4Addr = Ipv4Addr::new(10, 9, 0, 9);
const GUEST_AND_BITS: &str = "10.9.0.9/24";
/// Pause between an answer and the next question.
const PACE: Duration = Duration::from_millis(1);
/// How long the client waits for the guest to boot, and for an answer.
const TIMEOUT: Duration = Duration::from_secs(120);
/// How long the client keeps talking to the guest after a failed migration.
const PAUSE: Duration = Duration::from_millis(500);
/// Maximum number of migrations that are listed individually.
const SHOWN: usize = 10;
