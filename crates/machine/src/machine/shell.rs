//! Talking with a guest on its serial line.

use super::{Machine, Unfinished};
use crate::engine::MachineEngine;

impl<E: MachineEngine> Machine<E> {
    /// Runs until the guest prints `text`, and answers what it printed up to there, since what was
    /// waited for before.
    ///
    /// # Errors
    ///
    /// As [`run_until`](Self::run_until).
    pub fn read_until(&mut self, text: &str) -> Result<String, Unfinished> {
        let from = self.read;
        self.run_until(text)?;
        let end = self.read.saturating_sub(text.len());
        Ok(self.output.part(from..end))
    }

    /// Has the shell that waits on the serial line run `command`, of 900 bytes at most: what that
    /// printed, and its exit status.
    ///
    /// ```no_run
    /// # let mut machine = machine::Machine::builder(machine::greeting("")).build()?;
    /// machine.run_until("/ # ")?;
    /// let (version, status) = machine.command("uname -r")?;
    /// assert_eq!((version.as_str(), status), ("6.1.0\n", 0));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// As [`run_until`](Self::run_until).
    pub fn command(&mut self, command: &str) -> Result<(String, i32), Unfinished> {
        // The line shows what is typed as well: only what is printed has the marks without their
        // quotes.
        let quoted = command.replace('\'', r"'\''");
        let number = self.read;
        self.type_text(&format!(
            "echo \"\"begin-{number}; eval '{quoted}'; echo \"\"end-{number}-$?\n"
        ));
        self.run_until(&format!("\nbegin-{number}"))?;
        self.run_until("\n")?;
        let printed = self.read_until(&format!("end-{number}-"))?;
        let status = self.read_until("\n")?;
        let digits: String = status.chars().take_while(char::is_ascii_digit).collect();
        // A shell's status is a byte.
        Ok((printed.replace("\r\n", "\n"), digits.parse().unwrap_or(-1)))
    }
}
