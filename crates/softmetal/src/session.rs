//! One run of a guest: time slices, the keyboard, what is waited for, and the verdict.

mod hints;
mod verdict;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use machine::{Board, Engine, Stop};
use qemu_compat::Lines;

use crate::args::{Args, ConsoleArg, ProcessorArgs, StreamsArg};
use crate::console::{Console, Line};
use crate::count::Counter;
use crate::disks::Failures;
use crate::gdb::{self, Left};
use crate::invocation::{inform, inform_on_new_line, warn};
use crate::keyboard::{Keyboard, Typed};
use crate::media::Media;
use crate::recording::Outside;
use crate::report::Report;
use crate::saving::Saving;
use crate::streams::Reports;
use crate::{direct, engines, qemu, report, signals};
use linux_guests::initramfs::{READY, Streams};
use linux_guests::output::{self, complain, say};
use verdict::{End, FAILURE, FALLBACK};

/// A loaded machine.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) engine: Engine,
    pub(crate) board: Board,
    pub(crate) console: Console,
    pub(crate) saving: Option<Saving>,
    /// The machine was to be saved, and could not be.
    pub(crate) unsaved: bool,
    pub(crate) outside: Outside,
    /// What the guest says about its commands.
    pub(crate) reports: Reports,
    /// What a guest is yet to be told that waits for its commands.
    pub(crate) start: Option<Vec<u8>>,
    /// Where QEMU's name stands over it.
    pub(crate) lines: Lines,
    /// The small guest that is built in runs, since the one that was asked for could not be had.
    pub(crate) is_fallback: bool,
    pub(crate) failures: Failures,
    pub(crate) debugger: Option<gdb::Server>,
    /// What is to be kept of its screen and its sound.
    pub(crate) media: Media,
    /// For `--count`.
    pub(crate) counter: Option<Counter>,
}

impl Session {
    /// Runs to the end, prints the table, and turns the end into the exit code.
    pub(crate) fn run(mut self, args: &Args) -> ExitCode {
        self.run_in_place(args)
    }

    /// Like [`run`](Self::run), and keeps the machine.
    pub(crate) fn run_in_place(&mut self, args: &Args) -> ExitCode {
        let started = Instant::now();
        for text in [Some(READY), args.program.expect.as_deref()]
            .into_iter()
            .flatten()
        {
            self.console.await_text(text);
        }
        let before = report::instructions(&self.engine);
        let mut ready = None;
        let end = self.until_end(args, started, before, &mut ready);
        let end = end.and_then(|end| {
            if let (Outside::Recorded(log), Engine::Dbt(engine)) =
                (&mut self.outside, &mut self.engine)
            {
                log.end(engine, &mut self.board)?;
            }
            Ok(end)
        });
        let lost = self.failures.finish(&mut self.board, &args.storage);
        let elapsed = started.elapsed();
        if self.console.is_in_line() {
            say("");
        }
        let end = match end {
            Ok(end) => end,
            Err(error) => {
                warn(format_args!("{error:#}"));
                return ExitCode::FAILURE;
            }
        };
        self.console.write_pending();
        if let (Some(front), None, None) = (&args.front, &lost, self.console.lost()) {
            return match end {
                End::Machine(stop) => qemu::exit_or_reboot(front, stop),
                _ => ExitCode::SUCCESS,
            };
        }
        let report = Report {
            elapsed,
            ready,
            engine: &self.engine,
            before,
            board: &self.board,
        };
        let is_heard = !args.program.quiet && args.front.is_none();
        if args.program.counters || is_heard && direct::is_checked() {
            report.print();
            direct::recommend(args, &self.engine);
        }
        if args.processor.icount && self.counter.is_none() {
            report.print_digest(&mut self.console.line(Line::Output));
            self.console.write_pending();
        }
        let (mut verdict, mut code) = self.verdict(end, args);
        if let Some(lost) = lost {
            verdict = format!("{verdict}, but lost data: {lost}");
            code = code.max(FAILURE);
        }
        if let Some(lost) = self.console.lost() {
            verdict = format!("{verdict}, but {lost}");
            code = code.max(FAILURE);
        }
        for missing in self.media.write(&mut self.board) {
            verdict = format!("{verdict}, but {missing}");
            code = code.max(FAILURE);
        }
        if self.is_fallback {
            verdict = format!("{verdict}; it was the one that is built in, not Linux");
            code = if code == 0 { FALLBACK } else { code };
        }
        let (engine, seconds) = (engines::name(&self.engine), report::seconds(elapsed));
        inform(format_args!("{verdict} ({seconds}, {engine} engine)"));
        // A program that ran to its end has said what there is to say, and who ended it knows.
        let is_expected = self.reports.code() == Some(code) || end == End::Interrupted;
        if !is_heard && !is_expected {
            complain(self.console.last_lines());
            output::let_out();
        }
        self.print_hints(args);
        ExitCode::from(code)
    }

    fn until_end(
        &mut self,
        args: &Args,
        started: Instant,
        before: u64,
        ready: &mut Option<Duration>,
    ) -> anyhow::Result<End> {
        let mut keyboard = keyboard(args);
        let progress = progress();
        let limit = args.program.timeout.map(Duration::from_secs);
        loop {
            match gdb::attend(self)? {
                Left::Running => {}
                Left::Ended(stop) => return Ok(End::Machine(stop)),
                Left::Killed => return Ok(End::Killed),
            }
            if signals::ending().is_some() {
                return Ok(End::Signal);
            }
            if self.lines.monitors.has_quit() {
                return Ok(End::Quit);
            }
            let sent = self.lines.serial.take();
            if !sent.is_empty() {
                self.board.push_input(&sent);
            }
            self.see_to_balloon(&args.processor);
            self.lines.monitors.pictures().write(&self.board);
            let is_live = matches!(self.outside, Outside::Live);
            let keys = self.lines.monitors.keys();
            keys.type_on(&mut self.board, is_live);
            let stop = self.advance(args.processor.icount)?;
            self.failures.look(&mut self.board, &args.storage);
            self.media.hear(&mut self.board);
            let debug_output = self.board.take_debug_output();
            if args.front.is_none() {
                self.console.print(&debug_output);
            }
            self.console.write_pending();
            let has_output = match &self.counter {
                Some(counter) => counter.has_ended(),
                None => self.console.bytes() > 0,
            };
            if has_output {
                progress.finish_and_clear();
            } else {
                progress.set_message(report::progress(&self.engine, before, started.elapsed()));
            }
            if ready.is_none() && self.console.has_printed(READY) {
                *ready = Some(started.elapsed());
            }
            if args
                .program
                .expect
                .as_ref()
                .is_some_and(|text| self.console.has_printed(text))
            {
                self.save();
                return Ok(End::Expected);
            }
            if self.saving.as_ref().is_some_and(Saving::is_asked) {
                self.save();
            }
            if stop != Stop::TimeLimit {
                return Ok(End::Machine(stop));
            }
            if limit.is_some_and(|limit| started.elapsed() >= limit) {
                return Ok(End::TimedOut);
            }
            if let Some(start) = &mut self.start {
                if self.reports.wants_input() {
                    let length = start.len().min(Streams::PIECE);
                    let piece: Vec<u8> = start.drain(..length).collect();
                    if piece.is_empty() {
                        self.start = None;
                    }
                    self.give(&piece);
                }
                continue;
            }
            if self.tell_closed(args) {
                return Ok(End::Unread);
            }
            let Some(keyboard) = &mut keyboard else {
                continue;
            };
            if args.program.streams.is_some_and(StreamsArg::has_input) {
                self.feed(keyboard);
                continue;
            }
            match keyboard.take() {
                Some(Typed::ForGuest(bytes))
                    if bytes.contains(&CTRL_C) && self.is_booting(args, ready.is_some()) =>
                {
                    return Ok(End::Interrupted);
                }
                Some(Typed::ForGuest(bytes)) => self.type_in(&typed(bytes, args.devices.console)),
                Some(Typed::Save) => self.save(),
                Some(Typed::Quit) => return Ok(End::Quit),
                None => {}
            }
        }
    }

    /// Has the guest hear what a monitor wants of its memory. Nothing is asked of one whose run is
    /// written down: it would have to be in the log.
    fn see_to_balloon(&mut self, processor: &ProcessorArgs) {
        let is_live = matches!(self.outside, Outside::Live);
        let balloon = self.lines.monitors.balloon();
        let wanted = balloon.exchange(&mut self.board, processor.memory << 20, is_live);
        if let Some(bytes) = wanted {
            let (engine, board) = (&mut self.engine, &mut self.board);
            self.outside.set_balloon(engine, board, bytes);
        }
    }

    /// Tells the guest which of its commands' streams nobody reads any more, so that they write to
    /// a closed pipe there, too. Whether the machine has nobody left to run for.
    fn tell_closed(&mut self, args: &Args) -> bool {
        for line in self.console.take_closed() {
            let line = match line {
                Line::Output => Streams::OUTPUT_CLOSED,
                Line::Errors => Streams::ERRORS_CLOSED,
                Line::Console => match args.runs_for_its_console() {
                    true => return true,
                    false => continue,
                },
            };
            let (engine, board) = (&mut self.engine, &mut self.board);
            self.outside.tell(engine, board, line);
        }
        false
    }

    /// Whether Ctrl-C would be lost, since the guest has no program yet that could get it.
    fn is_booting(&self, args: &Args, is_up: bool) -> bool {
        match args.program.streams {
            Some(StreamsArg::Terminal) => !self.reports.has_started(),
            Some(_) => false,
            None => args.has_own_ram_disk() && !is_up,
        }
    }

    fn type_in(&mut self, bytes: &[u8]) {
        let (engine, board) = (&mut self.engine, &mut self.board);
        self.outside.type_in(engine, board, bytes);
    }

    /// Gives the commands the next piece of their input when they are ready for it.
    fn feed(&mut self, keyboard: &mut Keyboard) {
        if !self.reports.wants_input() {
            return;
        }
        if let Some(piece) = keyboard.piece(Streams::PIECE) {
            self.give(&piece);
        }
    }

    /// Sends a piece of input for which the guest is ready.
    fn give(&mut self, piece: &[u8]) {
        let bytes = [format!("{}\n", piece.len()).as_bytes(), piece].concat();
        match self.outside {
            // Whichever console there is, this comes by the serial one: on others Linux takes some
            // bytes for itself.
            Outside::Live => self.board.push_input(&bytes),
            _ => self.type_in(&bytes),
        }
        self.reports.has_input();
    }

    /// Saves the machine; the guest goes on. Who asked is told why if it cannot be.
    fn save(&mut self) {
        let Some(saving) = &self.saving else {
            return;
        };
        if let Err(error) = saving.save(&mut self.engine, &mut self.board) {
            inform_on_new_line(format_args!("{error:#}"));
            self.unsaved = true;
        }
    }

    /// Runs the guest for a while.
    fn advance(&mut self, repeats: bool) -> anyhow::Result<Stop> {
        if let (true, Engine::Dbt(engine)) = (repeats, &mut self.engine) {
            // A guest that waits for its commands must get them at the same instruction each time.
            let stop = match (&mut self.counter, &self.start) {
                (_, Some(_)) => Some(engine.run_for(&mut self.board, STEP)),
                (Some(counter), None) => Some(counter.run(engine, &mut self.board, 100 * STEP)),
                (None, None) => None,
            };
            if let Some(stop) = stop {
                return Ok(stop.unwrap_or(Stop::TimeLimit));
            }
        }
        // A guest that is about to get its commands has little to do until then.
        let slice = if self.start.is_some() {
            SLICE / 10
        } else {
            SLICE
        };
        match (&mut self.outside, &mut self.engine) {
            (Outside::Recorded(log), Engine::Dbt(engine)) => {
                log.run(engine, &mut self.board, slice)
            }
            (_, engine) => Ok(engine.run(&mut self.board, slice)?),
        }
    }
}

/// What is typed, as the console takes it. Linux has Ctrl-O on `hvc0` begin a command to the
/// kernel, and the second stand for itself.
fn typed(bytes: Vec<u8>, console: ConsoleArg) -> Vec<u8> {
    if console == ConsoleArg::Serial || !bytes.contains(&CTRL_O) {
        return bytes;
    }
    let twice = |byte| std::iter::repeat_n(byte, 1 + usize::from(byte == CTRL_O));
    bytes.into_iter().flat_map(twice).collect()
}

/// Standard input, if the guest has any use for it.
fn keyboard(args: &Args) -> Option<Keyboard> {
    if let Some(front) = &args.front {
        return front.keyboard().map(Keyboard::of_monitor);
    }
    let for_console = match args.program.streams {
        None | Some(StreamsArg::Terminal) => true,
        Some(streams) if streams.has_input() => false,
        Some(_) => return None,
    };
    (!args.processor.icount).then(|| Keyboard::new(for_console))
}

fn progress() -> ProgressBar {
    let style = ProgressStyle::with_template("{spinner} {msg}").expect("a constant template");
    ProgressBar::new_spinner().with_style(style)
}

const CTRL_C: u8 = 0x03;
const CTRL_O: u8 = 0x0f;
const SLICE: Duration = Duration::from_millis(20);
/// Instructions between two checks whether a guest that repeats waits for input.
pub(crate) const STEP: u64 = 100_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ctrl_o_reaches_programs_on_either_console() {
        let text = b"save\x0f\r".to_vec();
        assert_eq!(typed(text.clone(), ConsoleArg::Serial), text);
        assert_eq!(typed(text, ConsoleArg::Virtio), b"save\x0f\x0f\r");
    }
}
