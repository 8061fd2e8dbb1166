//! `--gdb`: a gdb server for the guest. Clients can detach and reconnect.

use std::net::TcpStream;
use std::thread;
use std::time::Duration;

use anyhow::{Result, bail};
pub(crate) use linux_guests::gdb::Left;
use linux_guests::gdb::{self, Screen, Way};
use linux_guests::output::say;
use machine::engines::Engine;
use machine::replay::{Replay, Travel};

use crate::console::Console;
use crate::description::Description;
use crate::recording::InputMode;
use crate::session::Session;
use crate::signals;

/// The listening socket.
#[derive(Debug)]
pub(crate) struct Server {
    server: gdb::Server,
    /// The guest is paused until the first client connects.
    is_first: bool,
    /// The first client starts at the end of the recording.
    from_end: bool,
}

impl Server {
    /// Starts the server if configured, and prints its address.
    pub(crate) fn start_if_configured(guest: &Description) -> Result<Option<Self>> {
        let Some(debugger) = guest.state.debugger else {
            return Ok(None);
        };
        let server = gdb::Server::new(debugger.port)?;
        let address = server.address()?;
        say(format_args!(
            "gdb:     waits; in gdb: target remote {address}"
        ));
        Ok(Some(Self {
            server,
            is_first: debugger.waits,
            from_end: debugger.from_end,
        }))
    }

    /// Accepts a gdb client, if one is waiting. Until the first client has connected, this blocks
    /// unless a termination signal arrives.
    fn accept_client(&mut self) -> Result<Option<TcpStream>> {
        loop {
            if let Some(stream) = self.server.look()? {
                self.is_first = false;
                return Ok(Some(stream));
            }
            if !self.is_first || signals::pending().is_some() {
                return Ok(None);
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
}

/// Serves a newly connected client, if any, until it detaches.
pub(crate) fn serve_client(session: &mut Session) -> Result<Left> {
    let Some(server) = &mut session.debugger else {
        return Ok(Left::Running);
    };
    let Some(stream) = server.accept_client()? else {
        return Ok(Left::Running);
    };
    // Leave raw mode while gdb is connected, so that Ctrl-C reaches this process. The guest gets no
    // keyboard input during that time.
    crate::terminal_modes::restore();
    signals::divert_typed_signals(false);
    signals::stop_polling();
    let from_end = std::mem::take(&mut server.from_end);
    run_debug_session(session, stream, from_end)
}

fn run_debug_session(session: &mut Session, stream: TcpStream, from_end: bool) -> Result<Left> {
    let Engine::Dbt(engine) = &mut session.engine else {
        bail!("--gdb needs the dbt engine");
    };
    let input_mode = std::mem::replace(&mut session.input_mode, InputMode::Live);
    let (replay, is_recorded) = match input_mode {
        InputMode::Replayed(replay) => (replay, true),
        _ => (Replay::of_nothing(), false),
    };
    let way = Way {
        travel: Travel::new(replay, engine, &mut session.board)?,
        is_recorded,
        from_end,
    };
    let machine = (&mut **engine, &mut session.board);
    let (left, replay) = gdb::debug(stream, machine, way, &mut session.console)?;
    if is_recorded {
        session.input_mode = InputMode::Replayed(replay);
    }
    if left == Left::Running {
        say("gdb has detached: the guest continues, and gdb can reconnect");
    }
    Ok(left)
}

impl Screen for Console {
    fn mute(&mut self, muted: bool) {
        Console::mute(self, muted);
    }

    fn print(&mut self, bytes: &[u8]) {
        Console::print(self, bytes);
    }
}

const POLL_INTERVAL: Duration = Duration::from_millis(20);
