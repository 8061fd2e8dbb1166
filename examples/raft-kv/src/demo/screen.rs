//! Prints events line by line, above a live table of the servers' status.

use std::io::{self, IsTerminal, Write, stdout};
use std::time::Instant;

use crossterm::cursor::MoveUp;
use crossterm::queue;
use crossterm::terminal::{Clear, ClearType};
use raft_node::Status;

use crate::admin;

pub(crate) struct Screen {
    live: bool,
    /// The number of lines that the status table currently takes on the screen.
    lines: u16,
    began: Instant,
}

impl Screen {
    pub(crate) fn new(quiet: bool) -> Self {
        Self {
            live: !quiet && stdout().is_terminal(),
            lines: 0,
            began: Instant::now(),
        }
    }

    pub(crate) fn log_event(&mut self, what: &str) -> io::Result<()> {
        self.clear_table();
        writeln!(
            stdout(),
            "{:6.2} s  {what}",
            self.began.elapsed().as_secs_f64()
        )?;
        Ok(())
    }

    pub(crate) fn show_statuses(&mut self, all: &[Status]) -> io::Result<()> {
        if !self.live {
            return Ok(());
        }
        self.clear_table();
        let table = admin::table(all).to_string();
        writeln!(stdout(), "{table}")?;
        self.lines = u16::try_from(table.lines().count()).unwrap_or(0);
        Ok(())
    }

    fn clear_table(&mut self) {
        if self.lines > 0 {
            // Ignore write errors, because there is nowhere else to report them.
            let _ = queue!(
                stdout(),
                MoveUp(self.lines),
                Clear(ClearType::FromCursorDown)
            );
            let _ = stdout().flush();
            self.lines = 0;
        }
    }
}
