//! Migrates a guest between two processes of this host, and checks what the client in the guest
//! observed.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use comfy_table::{CellAlignment, Table, presets};
use linux_guests::output::say;

use crate::engine::EngineArg;
use crate::line::Point;
use crate::outside::InjectedFailure;
use crate::process::{MigrateProcess, parse_client_replies};
use crate::shape::GuestConfig;
use crate::sides::{CAME, LISTENS, MOVED, ReceiveReport, Sent};
use crate::work::Work;
use crate::{Strategy, back, killed, outside, timeline, work};

/// Options of `demo`.
#[derive(Clone, Debug, Args)]
pub(crate) struct Demo {
    /// Use only this strategy.
    #[arg(long, value_enum)]
    strategy: Option<Strategy>,
    /// The engine that runs the guest at the source.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) from_engine: EngineArg,
    /// The engine that runs the guest at the destination.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) to_engine: EngineArg,
    #[command(flatten)]
    pub(crate) shape: GuestConfig,
    /// Bandwidth of the link in Mbit/s.
    #[arg(long, value_name = "MBIT", value_parser = clap::value_parser!(u64).range(1..))]
    bandwidth: Option<u64>,
    /// Cut the link once: after this many MiB of the guest, or during the hand-over.
    #[arg(long, value_name = Point::FORM)]
    cut_at: Option<Point>,
    /// Migrate the guest back afterwards.
    #[arg(long, conflicts_with_all = ["chart", "kill"])]
    back: bool,
    /// Run the client on another host, where its connection must survive the migrations. Source,
    /// destination and client are network namespaces with a switch, which requires root. Without
    /// this option the client is in the guest and migrates with it.
    #[arg(long, value_enum, conflicts_with_all = ["back", "kill", "chart", "disks", "share"])]
    clients: Option<Clients>,
    /// Number of migrations between the two hosts; the default is two.
    #[arg(long, value_name = "N", requires = "clients", value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) moves: Option<u16>,
    /// Shell commands that the guest runs in addition to its service, for example to write its
    /// memory.
    #[arg(long, value_name = "COMMANDS", requires = "clients")]
    pub(crate) run: Option<String>,
    /// Cause a failure during each migration: the link is cut, during the copy or the hand-over;
    /// the destination is killed and replaced by another one; or the source is killed as soon as
    /// the guest runs at the destination.
    #[arg(long, requires = "clients", conflicts_with = "cut_at")]
    pub(crate) accidents: bool,
    /// Kill the source or the destination with SIGKILL during the migration, and report where the
    /// guest is afterwards.
    #[arg(long, value_enum, value_name = "END", conflicts_with_all = ["chart", "cut_at"])]
    kill: Option<End>,
    /// When to kill it: after this many MiB of the guest, or during the hand-over.
    #[arg(long, value_name = Point::FORM, default_value_t = Point::Passed(32), requires = "kill")]
    pub(crate) kill_at: Point,
    /// Draw the phases, the pages that were sent again, the waits for pages, and the client's view
    /// to this SVG file.
    #[arg(long, value_name = "FILE.svg")]
    chart: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Clients {
    /// The client is on another host.
    Outside,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum End {
    Source,
    Destination,
}

/// The results of a migration.
#[derive(Debug)]
pub(crate) struct MigrationResult {
    pub(crate) strategy: Strategy,
    pub(crate) sent: Sent,
    pub(crate) came: ReceiveReport,
    /// When the client received each answer.
    pub(crate) answers: Vec<u64>,
    /// How long the client waited for the first answer after the migration, in nanoseconds.
    pub(crate) waited: u64,
    /// When the first answer after the migration arrived.
    first: u64,
}

impl MigrationResult {
    /// Describes the parts of the client's waiting time.
    fn describe_wait_breakdown(&self) -> String {
        let (sent, came) = (&self.sent, &self.came);
        let last = self.first - self.waited;
        let times = [
            last,
            sent.paused,
            sent.saved,
            came.whole,
            came.loaded,
            came.runs,
            self.first,
        ];
        let parts = [
            "the guest to pause",
            "its devices to be saved",
            "the last pages",
            "the devices to be loaded",
            "the hand-over",
            "the first answer there",
        ];
        let parts = parts.iter().zip(times.iter().zip(&times[1..]));
        let parts = parts.map(|(part, (from, to))| {
            format!(
                "{:.1} ms for {part}",
                milliseconds(to.saturating_sub(*from))
            )
        });
        parts.collect::<Vec<_>>().join(", ")
    }
}

/// Source and destination of one migration.
pub(crate) struct Pair {
    pub(crate) source: MigrateProcess,
    pub(crate) destination: MigrateProcess,
}

/// Migrates a guest with each strategy, or with one.
pub(crate) fn run(demo: &Demo) -> Result<()> {
    let all = Strategy::value_variants().iter().copied();
    let wanted = all.filter(|&one| demo.strategy.is_none_or(|only| only == one));
    if demo.clients == Some(Clients::Outside) {
        for strategy in wanted {
            outside::run(demo, strategy)?;
        }
        return Ok(());
    }
    if let Some(end) = demo.kill {
        for strategy in wanted {
            killed::run(demo, end, strategy)?;
        }
        return Ok(());
    }
    if demo.back {
        for strategy in wanted {
            back::run(demo, strategy)?;
        }
        return Ok(());
    }
    let mut moves = Vec::new();
    for strategy in wanted {
        say(format_args!("moving a guest by {}", strategy.name()));
        moves.push(demo.migrate(strategy)?);
    }
    say(table(&moves));
    for one in &moves {
        say(format_args!(
            "{}: the client waited {}",
            one.strategy.name(),
            one.describe_wait_breakdown()
        ));
    }
    say("the client's connection went on each time, with every answer once and in order");
    if demo.shape.storage.is_written() {
        say(work::RIGHT);
    }
    if let Some(path) = &demo.chart {
        let written = std::fs::write(path, timeline::draw(&moves)?);
        written.with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

impl Demo {
    /// Starts source and destination. The destination gets the options `more` as well.
    pub(crate) fn start(&self, strategy: Strategy, work: &Work, more: &[&str]) -> Result<Pair> {
        let kill_at = |end| (self.kill == Some(end)).then_some(self.kill_at);
        // For a cut during the hand-over, each side cuts the link once, after its own step of the
        // hand-over.
        let cut_there = self.cut_at.filter(|&point| point == Point::HandOver);
        let there = options(&[
            ("--cut-at", cut_there),
            ("--kill-at", kill_at(End::Destination)),
        ]);
        let mut here = options(&[
            ("--cut-at", self.cut_at),
            ("--kill-at", kill_at(End::Source)),
        ]);
        here.extend(options(&[("--bandwidth", self.bandwidth)]));
        here.extend(options(&[("--run", work.commands())]));
        let destination =
            self.spawn_side(self.to_engine, &[&["receive"], more].concat(), &there)?;
        let address = destination.wait_for_message(LISTENS)?;
        let name = strategy.name();
        let source = self.spawn_side(
            self.from_engine,
            &["send", "--strategy", &name, "--to", &address],
            &here,
        )?;
        Ok(Pair {
            source,
            destination,
        })
    }

    /// Returns the fault injection options for one side when the guest migrates repeatedly.
    pub(crate) fn fault_injection_options(&self, accident: Option<InjectedFailure>) -> Vec<String> {
        let (cut_at, kill_at) = match accident {
            Some(InjectedFailure::Cut(point)) => (Some(point), None),
            Some(InjectedFailure::Kill(point)) => (None, Some(point)),
            Some(InjectedFailure::KillSource) => (None, None),
            None => (self.cut_at, None),
        };
        let mut faults = options(&[("--cut-at", cut_at), ("--kill-at", kill_at)]);
        faults.extend(options(&[("--bandwidth", self.bandwidth)]));
        faults
    }

    /// Creates a process with the guest's configuration.
    pub(crate) fn spawn_side(
        &self,
        engine: EngineArg,
        words: &[&str],
        options: &[String],
    ) -> Result<MigrateProcess> {
        MigrateProcess::start(&mut self.side_command(engine, words, options)?)
    }

    /// Returns the command that [`spawn_side`](Self::spawn_side) starts.
    pub(crate) fn side_command(
        &self,
        engine: EngineArg,
        words: &[&str],
        options: &[String],
    ) -> Result<Command> {
        let shape = self.shape.options();
        let options = shape.iter().chain(options).map(String::as_str);
        let words = words.iter().copied().chain(engine.command_line_option());
        let mut command = Command::new(std::env::current_exe()?);
        command.args(words.chain(options));
        Ok(command)
    }

    /// Migrates a guest, and compares the client's answers before and after.
    fn migrate(&self, strategy: Strategy) -> Result<MigrationResult> {
        let work = Work::new(&self.shape.storage)?;
        let Pair {
            source,
            destination,
        } = self.start(strategy, &work, &[])?;
        let sent: Sent = serde_json::from_str(&source.wait_for_message(MOVED)?)?;
        let came: ReceiveReport = serde_json::from_str(&destination.wait_for_message(CAME)?)?;
        let mut seen = work.new_progress_tracker();
        let lines = source
            .out
            .try_iter()
            .inspect(|line| seen.process_line(line));
        let before: Vec<_> = parse_client_replies(lines).collect();
        let &(last, number) = before
            .last()
            .context("the client received no answer before the move")?;
        let lines = destination
            .out
            .iter()
            .inspect(|line| seen.process_line(line));
        let after: Vec<_> = parse_client_replies(lines).take(AFTER).collect();
        let &(first, next) = after
            .first()
            .context("the client receives no answer after the move")?;
        // Allow one missing answer, because a migration may split an output line in two.
        ensure!(
            (number + 1..=number + 2).contains(&next),
            "the client received answer {number} before the move, and {next} after it"
        );
        for (&(_, number), expected) in after.iter().zip(next..) {
            ensure!(number == expected, "answer {number} came for {expected}");
        }
        seen.wait_for_readback(&destination)?;
        drop(destination);
        work.check()?;
        Ok(MigrationResult {
            strategy,
            sent,
            came,
            answers: before.iter().chain(&after).map(|&(at, _)| at).collect(),
            waited: first.saturating_sub(last),
            first,
        })
    }
}

fn options<T: ToString>(options: &[(&str, Option<T>)]) -> Vec<String> {
    let given = options
        .iter()
        .filter_map(|(name, value)| Some([(*name).to_owned(), value.as_ref()?.to_string()]));
    given.flatten().collect()
}

fn table(moves: &[MigrationResult]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    table.set_header([
        "strategy",
        "client waited, ms",
        "expected, ms",
        "total, ms",
        "rounds",
        "pages",
        "sent again",
        "waits for pages",
    ]);
    for one in moves {
        let rounds = &one.sent.rounds;
        // Show the downtime that the source predicted before the last round. Leave it blank if that
        // round sent no pages, since the guest then did not wait for it.
        let expected = match &rounds[..] {
            [.., before, last] if last.pages > 0 => format!("{:.1}", milliseconds(before.pause)),
            _ => String::new(),
        };
        let again = rounds.iter().rev().skip(1).map(|round| round.left);
        table.add_row([
            one.strategy.name(),
            format!("{:.1}", milliseconds(one.waited)),
            expected,
            format!("{:.0}", milliseconds(one.sent.ended - one.sent.began)),
            rounds.len().to_string(),
            one.sent.pages().to_string(),
            again.sum::<u64>().to_string(),
            one.came.waits.len().to_string(),
        ]);
    }
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table
}

#[expect(clippy::cast_precision_loss, reason = "shown to a tenth")]
pub(crate) fn milliseconds(ns: u64) -> f64 {
    ns as f64 / 1e6
}

/// Number of answers to wait for after a migration.
const AFTER: usize = 100;
