//! Interaction with a guest over its serial console.

use super::{Machine, Unfinished};
use crate::engine::MachineEngine;

impl<E: MachineEngine> Machine<E> {
    /// Runs until the guest prints `text`, and returns the output between the previous match and
    /// this one.
    ///
    /// # Errors
    ///
    /// As [`run_until`](Self::run_until).
    pub fn read_until(&mut self, text: &str) -> Result<String, Unfinished> {
        let from = self.read;
        self.run_until(text)?;
        let end = self.read.saturating_sub(text.len());
        Ok(self.output.retained_text(from..end))
    }

    /// Runs `command` (at most 900 bytes) in the shell on the serial console, and returns its
    /// output and exit status.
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
        // The terminal echoes input. The empty quotes distinguish the echoed markers from the
        // printed ones.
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
        // A shell's exit status is at most 255, so -1 can stand for a status that cannot be parsed.
        Ok((printed.replace("\r\n", "\n"), digits.parse().unwrap_or(-1)))
    }
}
