//! `--record` and `--replay`.

use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use linux_guests::new_file::NewFile;
use linux_guests::output::say;
use machine::engines::{DbtEngine, Engine};
use machine::network::Wire;
use machine::replay::{Recording, Replay, ReplayOutcome};
use machine::vm_replay::{Ending, Header};
use machine::{Board, Stop};

use crate::config::log_path;
use crate::description::{Description, Network, State};
use crate::gdb::{self, Left};
use crate::invocation::inform_on_new_line;
use crate::session::Session;
use crate::snapshot;

/// How nondeterministic input reaches the guest.
#[derive(Debug)]
pub(crate) enum InputMode {
    /// Input is delivered without being recorded.
    Live,
    Recorded(Box<Log>),
    /// Input comes from a log.
    Replayed(Replay),
}

/// A log that is being written.
#[derive(Debug)]
pub(crate) struct Log {
    recording: Recording,
    path: PathBuf,
    /// Opened once the initial snapshot is saved.
    file: Option<File>,
    written: u64,
    /// When the instruction count was last logged.
    position_logged_at: Instant,
}

impl InputMode {
    pub(crate) fn new(guest: &Description) -> Result<Self> {
        if let Some(path) = &guest.state.replay {
            let path = log_path(path);
            let named = || format!("cannot play {}", path.display());
            let log = fs::read(&path).with_context(named)?;
            return Ok(Self::Replayed(Replay::new(log).with_context(named)?));
        }
        let Some(path) = &guest.state.record else {
            return Ok(Self::Live);
        };
        let header = Header {
            ns_per_tick: guest.processor.ns_per_instruction,
            ..Header::default()
        };
        Ok(Self::Recorded(Box::new(Log {
            recording: Recording::new(&header),
            path: log_path(path),
            file: None,
            written: 0,
            position_logged_at: Instant::now(),
        })))
    }

    /// Returns the network backend for this mode: `inner` itself, `inner` wrapped in a recorder, or
    /// a backend that replays the log.
    pub(crate) fn network_backend(
        &self,
        network: &Network,
        inner: impl FnOnce() -> Result<Box<dyn Wire>>,
    ) -> Result<Box<dyn Wire>> {
        match self {
            Self::Replayed(replay) if network.is_logged => Ok(replay.wire()),
            Self::Recorded(log) if network.is_logged => Ok(log.recording.wire(inner()?)),
            _ => inner(),
        }
    }

    pub(crate) fn send_console_input(
        &mut self,
        engine: &mut Engine,
        board: &mut Board,
        bytes: &[u8],
    ) {
        match (self, engine) {
            (Self::Recorded(log), Engine::Dbt(engine)) => {
                log.recording.type_in(engine, board, bytes);
            }
            _ => machine::replay::type_on_console(board, bytes),
        }
    }

    /// Sends a line to the guest's control port, COM4.
    pub(crate) fn send_control_line(&mut self, engine: &mut Engine, board: &mut Board, line: &str) {
        let bytes = format!("{line}\n").into_bytes();
        match (self, engine) {
            (Self::Recorded(log), Engine::Dbt(engine)) => {
                log.recording.type_on_com4(engine, board, &bytes);
            }
            _ => {
                board.push_input_on("COM4", &bytes);
            }
        }
    }

    /// Sets the balloon's target size.
    pub(crate) fn set_balloon(&mut self, engine: &mut Engine, board: &mut Board, bytes: u64) {
        match (self, engine) {
            (Self::Recorded(log), Engine::Dbt(engine)) => {
                log.recording.set_balloon(engine, board, bytes);
            }
            _ => {
                board.with_balloon(|own| own.set_target(bytes));
            }
        }
    }
}

impl Log {
    pub(crate) fn run(
        &mut self,
        engine: &mut DbtEngine,
        board: &mut Board,
        limit: Duration,
    ) -> Result<Stop> {
        let stop = self.recording.run(engine, board, limit);
        // Log the position periodically. A guest that computes or hangs produces no events, and
        // this process may be killed at any time.
        if self.position_logged_at.elapsed() >= POSITION_INTERVAL {
            self.recording.note_position(engine, board);
            self.position_logged_at = Instant::now();
        }
        self.flush()?;
        Ok(stop)
    }

    /// Writes buffered events, so that they can be replayed even if this process is killed.
    fn flush(&mut self) -> Result<()> {
        let bytes = self.recording.take();
        self.written += bytes.len() as u64;
        let written = self
            .file
            .as_mut()
            .map_or(Ok(()), |file| file.write_all(&bytes));
        written.with_context(|| format!("cannot write {}", self.path.display()))
    }

    /// Ends the log.
    pub(crate) fn end(&mut self, engine: &mut DbtEngine, board: &mut Board) -> Result<()> {
        let digest = self.recording.end(engine, board)?;
        self.flush()?;
        say(format_args!(
            "recorded: {} instructions in {} bytes, final state {digest:016x}",
            engine.ticks(),
            self.written
        ));
        Ok(())
    }
}

/// Saves the initial snapshot of a recording.
pub(crate) fn save_start(guest: &Description, session: &mut Session) -> Result<()> {
    let (Some(path), InputMode::Recorded(log)) = (&guest.state.record, &mut session.input_mode)
    else {
        return Ok(());
    };
    let named = || format!("cannot write {}", log_path(path).display());
    let file = NewFile::create(&log.path).with_context(named)?;
    // Save the snapshot before replacing an earlier log, so that a failed save leaves the old
    // snapshot and log consistent.
    snapshot::save_to(
        path,
        &guest.state.hardware_options,
        &mut session.engine,
        &mut session.board,
    )?;
    log.file = Some(file.keep().with_context(named)?);
    log.flush()
}

/// Replays a recording to its end, or to `--until`.
pub(crate) fn play(mut session: Session, state: &State) -> ExitCode {
    let started = Instant::now();
    if let Some(finding) = &state.finding {
        // Strip control characters before printing, because the text comes from an untrusted file.
        let finding = finding.replace(|sign: char| sign.is_control() && sign != '\n', " ");
        say(format_args!("this run ends in a race: {finding}"));
    }
    match replay_to_end(&mut session, state) {
        Ok((mut verdict, mut matches)) => {
            for missing in session.media.write(&mut session.board) {
                verdict = format!("{verdict}, but {missing}");
                matches = false;
            }
            say(format_args!(
                "\r\n{verdict}, in {:.2} s",
                started.elapsed().as_secs_f32()
            ));
            if matches {
                ExitCode::SUCCESS
            } else {
                ExitCode::FAILURE
            }
        }
        Err(error) => {
            inform_on_new_line(format_args!("{error:#}"));
            ExitCode::FAILURE
        }
    }
}

fn replay_to_end(session: &mut Session, state: &State) -> Result<(String, bool)> {
    let until = state.until.unwrap_or(u64::MAX);
    let begin = instruction_count(session)?;
    loop {
        match gdb::serve_client(session)? {
            Left::Running => {}
            Left::Killed => return Ok(("gdb ended the replay".to_owned(), true)),
            Left::Ended(_) => {
                let ticks = instruction_count(session)?;
                return Ok((format!("played {ticks} instructions under gdb"), true));
            }
        }
        let (InputMode::Replayed(replay), Engine::Dbt(engine)) =
            (&mut session.input_mode, &mut session.engine)
        else {
            bail!(ONLY_DBT);
        };
        // Pause periodically only to poll for gdb, or to record audio.
        let part = match session.debugger.is_some() || session.media.records_audio() {
            true => engine.ticks().saturating_add(POLL_INSTRUCTIONS).min(until),
            false => until,
        };
        let played = replay.run_to(engine, &mut session.board, part)?;
        session.media.capture(&mut session.board);
        if played != ReplayOutcome::Paused || engine.ticks() >= until {
            return Ok(describe_replay_outcome(
                played,
                replay,
                (begin, engine.ticks()),
            ));
        }
    }
}

fn instruction_count(session: &Session) -> Result<u64> {
    match &session.engine {
        Engine::Dbt(engine) => Ok(engine.ticks()),
        _ => bail!(ONLY_DBT),
    }
}

/// Describes the result of a replay, and whether it matches the recording.
fn describe_replay_outcome(
    played: ReplayOutcome,
    replay: &Replay,
    (begin, now): (u64, u64),
) -> (String, bool) {
    let so_far = format!("played {now} instructions");
    match played {
        ReplayOutcome::End { same: Some(true) } => {
            (format!("{so_far} to the same final state"), true)
        }
        ReplayOutcome::End { same: Some(false) } => {
            (format!("{so_far}, and the final state differs"), false)
        }
        ReplayOutcome::End { same: None } => match replay.ending() {
            Ending::Complete => (so_far, true),
            Ending::Cut if now > begin => (
                format!("{so_far}; the recording was cut off there, and has no final state"),
                true,
            ),
            Ending::Cut => (
                "there is nothing to play: the recording was cut off at its beginning".to_owned(),
                false,
            ),
            damaged => (format!("{so_far}, and no more: {damaged}"), false),
        },
        ReplayOutcome::Stopped(stop) => (
            format!("the guest ended ({stop:?}) earlier than in the recording"),
            false,
        ),
        ReplayOutcome::Diverged { ticks } => (
            format!("the replay diverges from the recording near instruction {ticks}"),
            false,
        ),
        _ => (so_far, true),
    }
}

const ONLY_DBT: &str = "only runs of the dbt engine are recorded";
/// How often the position is logged. This bounds how much of a recording is lost if the process is
/// killed.
const POSITION_INTERVAL: Duration = Duration::from_secs(1);
/// Instructions between two polls.
const POLL_INSTRUCTIONS: u64 = 50_000_000;
