//! `-monitor`, `-qmp` and `-mon`.

use anyhow::{Context, Result, bail};

use super::Parts;
use crate::monitor::Language;
use crate::stream::To;

impl Parts {
    /// Whether there is nothing to run, and a monitor on the standard streams.
    pub(super) fn only_talks(&self) -> bool {
        let mut monitors = self.monitors.iter();
        let has_nothing =
            !self.has_kernel() && self.machine.disks.is_empty() && self.ide.is_empty();
        has_nothing && monitors.any(|line| *line == (Language::Qmp, "stdio".into()))
    }

    pub(super) fn finish_monitors(&mut self) -> Result<()> {
        for (language, id) in std::mem::take(&mut self.chardev_monitors) {
            // A monitor that shares its line with a serial port is left out.
            if let Ok(stream) = self.chardev(&id)
                && matches!(stream.to, To::Socket(_))
                && !stream.has_commands
            {
                self.machine.front.monitors.push((language, stream));
            }
        }
        for (language, line) in std::mem::take(&mut self.monitors) {
            let name = match language {
                Language::Human => "monitor",
                Language::Qmp => "qmp",
            };
            let stream = self.stream(&line);
            let stream = stream.with_context(|| format!("-{name} {}", line.display()))?;
            match (&stream.to, language) {
                (To::Socket(_), _) => self.machine.front.monitors.push((language, stream)),
                // It shares the terminal with the serial line.
                (To::Nowhere, _) | (To::Standard, Language::Human) => {}
                _ => bail!("-{name} {}: it leads to a socket here", line.display()),
            }
        }
        Ok(())
    }
}
