//! The main loop of a run: time slices, input, stop conditions and the exit code.

pub(crate) mod clock;
mod descriptor_hint;
mod ending;
mod hints;
mod input;
mod module_hint;
mod shares;
pub(crate) mod shutdown;
pub(crate) mod stream_names;
pub(crate) mod verdict;
pub(crate) mod write_back;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, IsTerminal};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use machine::engines::Engine;
use machine::{Board, Outcome, Stop};
use qemu_compat::HostResources;

use crate::console::{Channel, Console};
use crate::count::Counter;
use crate::description::{Description, Processor};
use crate::disks::Failures;
use crate::gdb::{self, Left};
use crate::invocation::{inform, inform_on_new_line, warn};
use crate::kernel_log::KernelLog;
use crate::keyboard::Keyboard;
use crate::media::Media;
use crate::recording::InputMode;
use crate::report::Report;
use crate::snapshot::SnapshotWriter;
use crate::streams::GuestStatus;
use crate::{engines, job_control, native, qemu, report, signals};
use clock::ClockSync;
use ending::Ending;
use input::Stdin;
use linux_guests::initramfs::{CANNOT, READY, Shell, Streams};
use linux_guests::output::{self, complain, say};
use shutdown::Shutdown;
use stream_names::StreamNames;
use verdict::{ExitReason, FAILURE, FALLBACK};
use write_back::WriteBack;

/// A loaded VM.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) engine: Engine,
    pub(crate) board: Board,
    pub(crate) console: Console,
    pub(crate) snapshot: Option<SnapshotWriter>,
    /// A requested snapshot has failed.
    pub(crate) save_failed: bool,
    pub(crate) was_save_requested: bool,
    pub(crate) input_mode: InputMode,
    /// The command's status, as reported by the guest.
    pub(crate) status: GuestStatus,
    pub(crate) kernel_log: KernelLog,
    /// The part of a warm guest's start plan or script that has not been sent yet.
    pub(crate) start: Option<Vec<u8>>,
    /// The monitors, and serial input from a character device.
    pub(crate) resources: HostResources,
    /// Whether the embedded guest is used because Linux is unavailable.
    pub(crate) is_fallback: bool,
    pub(crate) failures: Failures,
    pub(crate) debugger: Option<gdb::Server>,
    pub(crate) media: Media,
    pub(crate) printed_share_warnings: BTreeSet<String>,
    /// For `--private`.
    pub(crate) scratch_file: Option<File>,
    pub(crate) write_back: WriteBack,
    /// For `count`.
    pub(crate) counter: Option<Counter>,
    pub(crate) stream_names: Option<StreamNames>,
}

impl Session {
    /// Runs the guest until it stops, prints the result, and returns the exit code.
    pub(crate) fn run(mut self, guest: &Description) -> ExitCode {
        let code = self.run_in_place(guest);
        self.close();
        code
    }

    /// Closes the devices, but does not free the emulator's heap, since the process is about to
    /// exit.
    pub(crate) fn close(self) {
        if let Engine::Dbt(engine) = self.engine {
            engine.leak();
        }
    }

    /// Like [`run`](Self::run), and keeps the VM.
    pub(crate) fn run_in_place(&mut self, guest: &Description) -> ExitCode {
        let started = Instant::now();
        for text in [Some(READY), guest.control.expect.as_deref()]
            .into_iter()
            .flatten()
        {
            self.console.watch_for(text);
        }
        let before = report::total_instructions(&self.engine);
        let mut ready = None;
        let mut stdin = Stdin::open(guest);
        let end = self.run_until_end(guest, &mut stdin, started, before, &mut ready);
        self.console.erase_spinner();
        self.close_input(stdin);
        let kernel_failures = self.finish_kernel_log(guest);
        let end = end.and_then(|end| {
            if let (InputMode::Recorded(log), Engine::Dbt(engine)) =
                (&mut self.input_mode, &mut self.engine)
            {
                log.end(engine, &mut self.board)?;
            }
            Ok(end)
        });
        crate::translations::flush();
        self.finish_9p_shares();
        let unwritten = self.finish_write_back(guest);
        self.print_share_warnings();
        let lost = self.failures.finish(&mut self.board, guest);
        let elapsed = started.elapsed();
        if self.console.is_mid_line() {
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
        if let (Some(qemu), None, None) = (&guest.qemu, &lost, self.console.lost_output_message()) {
            return match end {
                ExitReason::Machine(stop) => qemu::exit_or_reboot(qemu, stop),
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
        let is_verbose = !guest.control.is_quiet && guest.qemu.is_none();
        if guest.control.prints_counters || is_verbose && native::is_verification_enabled() {
            report.print();
            native::suggest_direct_option(&guest.processor, &self.engine);
        }
        if guest.processor.is_deterministic && self.counter.is_none() {
            report.print_digest(&mut self.console.for_channel(Channel::Output));
            self.console.write_pending();
        }
        let (mut verdict, mut code) = self.final_message_and_exit_code(end, guest);
        let plain_length = verdict.len();
        if let Some(lost) = lost {
            verdict = format!("{verdict}, but lost data: {lost}");
            code = code.max(FAILURE);
        }
        // With `count`, do not report output lost through `/dev/stdout` or `/dev/stderr` here. It
        // does not invalidate the counts, so it is reported after them.
        let names = self
            .stream_names
            .as_ref()
            .filter(|_| self.counter.is_none());
        let misdirected = names.and_then(StreamNames::lost_output_message);
        let losses = [
            self.console.lost_output_message(),
            misdirected,
            unwritten,
            self.report_stalled_file_system(guest),
            self.status.lost_output_message(),
            Keyboard::lost_input_message(),
        ];
        for lost in losses.into_iter().flatten().chain(kernel_failures) {
            verdict = format!("{verdict}, but {lost}");
            code = code.max(FAILURE);
        }
        for missing in self.media.write(&mut self.board) {
            verdict = format!("{verdict}, but {missing}");
            code = code.max(FAILURE);
        }
        if self.is_fallback {
            verdict = format!("{verdict}; it was the embedded guest, not Linux");
            code = if code == 0 { FALLBACK } else { code };
        }
        let (engine, seconds) = (engines::name(&self.engine), report::seconds(elapsed));
        let has_losses = verdict.len() > plain_length;
        let verdict = format!("{verdict} ({seconds}, {engine} engine)");
        if is_verbose && !guest.reports.is_console_shown && self.is_unfinished(guest) {
            self.print_last_console_lines();
        }
        match is_verbose {
            true => inform(verdict),
            false => self.explain_quiet_end(end, code, has_losses, &verdict),
        }
        self.print_hints(guest);
        self.warn_if_module_does_not_fit(guest);
        self.warn_if_descriptor_was_missed(guest);
        ExitCode::from(code)
    }

    /// Prints just enough of a quiet run's output to explain why it ended.
    fn explain_quiet_end(&self, end: ExitReason, code: u8, has_losses: bool, verdict: &str) {
        let (is_expected, blames_guest) = match end {
            ExitReason::Signal | ExitReason::Interrupted | ExitReason::Expected => (true, false),
            ExitReason::Machine(stop) => {
                let has_ended =
                    self.status.exit_code().is_some() && stop == Stop::Outcome(Outcome::PowerOff);
                (self.status.exit_code() == Some(code), !has_ended)
            }
            _ => (false, self.status.exit_code().is_none()),
        };
        if is_expected && !has_losses && !self.save_failed {
            return inform(verdict);
        }
        if blames_guest {
            self.print_last_console_lines();
        }
        // Print the buffered status lines if the boot has failed, because they name the packages
        // and the engine.
        let is_boot_failure =
            blames_guest && !self.status.has_started() && end != ExitReason::TimedOut;
        if is_boot_failure || self.save_failed {
            output::let_out();
        }
        warn(verdict);
    }

    /// Prints the end of a hidden console, unless it would repeat the kernel's reports.
    fn print_last_console_lines(&self) {
        let is_explained = self.kernel_log.has_printed_report() && self.status.has_started();
        if !is_explained || self.console.kernel_printed(CANNOT) {
            complain(self.console.last_lines());
        }
    }

    /// Runs the guest until it stops by itself or is shut down, and returns the reason.
    fn run_until_end(
        &mut self,
        guest: &Description,
        stdin: &mut Stdin,
        started: Instant,
        before: u64,
        ready: &mut Option<Duration>,
    ) -> anyhow::Result<ExitReason> {
        let progress = progress_spinner(guest);
        self.console.erase_before_output(progress.clone());
        let limit = guest.control.timeout.map(Duration::from_secs);
        if let Some(deadline) = limit.and_then(|limit| started.checked_add(limit)) {
            output::set_deadline(deadline);
        }
        let mut clock = ClockSync::AwaitsRequest;
        let mut ending = Ending::default();
        let (mut request, mut shutdown) = (None, None::<Shutdown>);
        if guest.control.is_supervised {
            signals::extend_deadline(shutdown::duration_max(guest.control.grace));
            if self.start.is_some() {
                self.forward_input(stdin, false, guest);
            }
        }
        let reason = loop {
            match gdb::serve_client(self)? {
                Left::Running => {}
                Left::Ended(stop) => return Ok(ExitReason::Machine(stop)),
                Left::Killed => break ExitReason::Killed,
            }
            if signals::pending().is_some() {
                request.get_or_insert(ExitReason::Signal);
            } else if self.resources.monitors.has_quit() {
                request.get_or_insert(ExitReason::Quit);
            } else if self.status.wants_power_off() {
                request.get_or_insert(ExitReason::PowerOffCommand);
            }
            if let Some(shutdown) = &mut shutdown {
                if self.continue_shutdown(shutdown, guest) {
                    break shutdown.reason;
                }
            } else if let Some(reason) = request {
                shutdown = self.begin_shutdown(reason, guest);
                if shutdown.is_none() {
                    break reason;
                }
            }
            let sent = self.resources.serial.take();
            if !sent.is_empty() {
                self.board.push_input(&sent);
            }
            self.update_balloon(&guest.processor);
            self.resources.monitors.screendumps().write(&self.board);
            let is_live = matches!(self.input_mode, InputMode::Live);
            let keys = self.resources.monitors.keys();
            keys.inject(&mut self.board, is_live);
            // Use short time slices during startup, to deliver the script sooner and to set the
            // guest clock more precisely.
            let is_starting = self.start.is_some()
                || guest.state.is_warm()
                    && guest.control.is_supervised
                    && matches!(clock, ClockSync::AwaitsRequest)
                || matches!(clock, ClockSync::AwaitsAnswer(_));
            let is_short = is_starting || stdin.is_flowing();
            let slice = if is_short { SLICE / 10 } else { SLICE };
            let slice_start = self.board.now();
            let stop = self.run_slice(guest.processor.is_deterministic, slice)?;
            self.sync_clock(&mut clock, slice_start, guest);
            self.failures.poll(&mut self.board, guest);
            self.print_share_warnings();
            self.follow_write_back(guest);
            self.media.capture(&mut self.board);
            let debug_output = self.board.take_debug_output();
            if guest.qemu.is_none() {
                self.console.print(&debug_output);
            }
            self.console.write_pending();
            let has_output = match &self.counter {
                Some(counter) => counter.has_ended(),
                None => self.console.bytes() > 0 || self.status.has_started(),
            };
            if has_output {
                self.console.erase_spinner();
            } else if !progress.is_finished() {
                progress.set_message(report::progress(&self.engine, before, started.elapsed()));
            }
            self.poll_kernel_log(guest.control.is_supervised);
            if ready.is_none() && self.console.has_printed(READY) {
                *ready = Some(started.elapsed());
            }
            if request.is_none()
                && guest
                    .control
                    .expect
                    .as_ref()
                    .is_some_and(|text| self.console.has_printed(text))
            {
                self.save_snapshot();
                request = Some(ExitReason::Expected);
            }
            if self
                .snapshot
                .as_ref()
                .is_some_and(SnapshotWriter::is_requested)
            {
                self.save_snapshot();
            }
            if stop != Stop::TimeLimit {
                return Ok(request.unwrap_or(ExitReason::Machine(stop)));
            }
            match self.check_ending(&mut ending, guest, started.elapsed()) {
                // The command's other processes have the grace period to clean up.
                Some(ExitReason::Unresponsive) if shutdown.is_some() => {}
                Some(reason) => break reason,
                None => {}
            }
            if limit.is_some_and(|limit| started.elapsed() >= limit)
                && !self.write_back.is_advancing()
            {
                request.get_or_insert(ExitReason::TimedOut);
            }
            if self.kernel_log.is_silent_after_oops(self.console.bytes()) {
                request.get_or_insert(ExitReason::SilentAfterOops);
            }
            if request.is_none() || shutdown.is_some() {
                let typed = self.forward_input(stdin, ready.is_some(), guest);
                request = request.or(typed);
            }
        };
        self.sync_shares()?;
        Ok(reason)
    }

    fn poll_kernel_log(&mut self, is_supervised: bool) {
        self.kernel_log
            .poll(is_supervised && !self.status.has_started());
        if is_supervised && self.kernel_log.take_flush_request() {
            self.send_request(Streams::FLUSH_LOG);
        }
    }

    /// Returns the reasons for which the kernel fails the run.
    fn finish_kernel_log(&mut self, guest: &Description) -> Vec<String> {
        if guest.streams.mode.is_none() && self.console.number_after::<u64>(Shell::OOPSED).is_some()
        {
            self.kernel_log.count_oops();
        }
        self.kernel_log.finish()
    }

    /// Applies a monitor's balloon request. Statistics are not polled while recording, because the
    /// log has no such event.
    fn update_balloon(&mut self, processor: &Processor) {
        let is_live = matches!(self.input_mode, InputMode::Live);
        let balloon = self.resources.monitors.balloon();
        let wanted = balloon.sync(&mut self.board, processor.memory_mib << 20, is_live);
        if let Some(bytes) = wanted {
            let (engine, board) = (&mut self.engine, &mut self.board);
            self.input_mode.set_balloon(engine, board, bytes);
        }
    }

    /// Takes a snapshot, and reports a failure. The guest keeps running.
    fn save_snapshot(&mut self) {
        let Some(snapshot) = &self.snapshot else {
            return;
        };
        self.was_save_requested = true;
        if let Err(error) =
            snapshot.save(&mut self.engine, &mut self.board, self.status.exit_code())
        {
            inform_on_new_line(format_args!("{error:#}"));
            self.save_failed = true;
        }
    }

    /// Runs the guest for one time slice.
    fn run_slice(&mut self, is_deterministic: bool, slice: Duration) -> anyhow::Result<Stop> {
        if let (true, Engine::Dbt(engine)) = (is_deterministic, &mut self.engine) {
            // Run a fixed number of instructions, so that a waiting guest receives its commands at
            // the same instruction in every run.
            if self.start.is_some() {
                return Ok(engine
                    .run_for(&mut self.board, STEP)
                    .unwrap_or(Stop::TimeLimit));
            }
            if self.counter.is_some() || self.stream_names.is_some() {
                for cpu in engine.all_processors() {
                    cpu.debug_mut().catch_system_calls(true);
                }
                let stop = engine.run_with_stops(
                    &mut self.board,
                    100 * STEP,
                    &mut |engine, number, reason| {
                        if let Some(names) = &mut self.stream_names
                            && self.counter.as_ref().is_none_or(Counter::is_running)
                        {
                            names.handle_stop(engine, number, reason);
                        }
                        if let Some(counter) = &mut self.counter {
                            counter.handle_stop(engine, number, reason);
                        }
                    },
                );
                return Ok(stop.unwrap_or(Stop::TimeLimit));
            }
        }
        match (&mut self.input_mode, &mut self.engine) {
            (InputMode::Recorded(log), Engine::Dbt(engine)) => {
                log.run(engine, &mut self.board, slice)
            }
            (_, engine) => Ok(engine.run(&mut self.board, slice)?),
        }
    }
}

/// The spinner is hidden if there is no boot to wait for, or if the screen may be another
/// program's.
fn progress_spinner(guest: &Description) -> ProgressBar {
    let has_screen = io::stdout().is_terminal() && job_control::is_in_foreground(io::stdout());
    if !has_screen || guest.state.is_warm() && guest.control.is_supervised {
        return ProgressBar::hidden();
    }
    let style = ProgressStyle::with_template("{spinner} {msg}").expect("a constant template");
    ProgressBar::new_spinner().with_style(style)
}

const SLICE: Duration = Duration::from_millis(20);
/// The number of instructions between checks of whether a deterministic guest is waiting for input.
pub(crate) const STEP: u64 = 100_000;
