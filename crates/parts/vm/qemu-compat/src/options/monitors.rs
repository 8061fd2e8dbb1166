//! Resolves the monitor options `-monitor`, `-qmp` and `-mon`.

use anyhow::{Context, Result, bail};

use super::Parser;
use crate::chardev_config::Backend;
use crate::monitor::MonitorMode;

impl Parser {
    /// Whether the command line has `-qmp stdio` and nothing to boot.
    pub(super) fn is_qmp_probe(&self) -> bool {
        let mut monitors = self.monitors.iter();
        let has_nothing = !self.has_kernel() && self.vm.disks.is_empty() && self.ide.is_empty();
        has_nothing && monitors.any(|line| *line == (MonitorMode::Qmp, "stdio".into()))
    }

    pub(super) fn finish_monitors(&mut self) -> Result<()> {
        for (mode, id) in std::mem::take(&mut self.chardev_monitors) {
            // Add the monitor only if it has a socket to itself. Skip a monitor that is multiplexed
            // with a serial port.
            if let Ok(stream) = self.chardev(&id)
                && matches!(stream.to, Backend::Socket(_))
                && !stream.is_multiplexed
            {
                self.vm.qemu.monitors.push((mode, stream));
            }
        }
        for (mode, line) in std::mem::take(&mut self.monitors) {
            let name = match mode {
                MonitorMode::Human => "monitor",
                MonitorMode::Qmp => "qmp",
            };
            let stream = self.resolve_backend(&line);
            let stream = stream.with_context(|| format!("-{name} {}", line.display()))?;
            match (&stream.to, mode) {
                (Backend::Socket(_), _) => self.vm.qemu.monitors.push((mode, stream)),
                // Skip a monitor that has no backend, or that would share the terminal with the
                // serial port.
                (Backend::Null, _) | (Backend::Stdio, MonitorMode::Human) => {}
                _ => bail!("-{name} {}: the backend must be a socket", line.display()),
            }
        }
        Ok(())
    }
}
