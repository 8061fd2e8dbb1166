//! What a machine runs for, by its options.

use machine::disk_image::Access;

use super::{Args, ConsoleArg, GuestArg};

impl Args {
    /// Whether virtio consoles spare the guest interrupts without work. Machines that were saved,
    /// and runs that were recorded, before they did continue as they were.
    pub(crate) fn has_late_interrupts(&self) -> bool {
        let is_new = !self.state.is_resumed();
        self.devices.console == ConsoleArg::Virtio && (self.devices.late_interrupts || is_new)
    }

    /// Whether the guest starts with the RAM disk that is made here, and says when user space is
    /// up.
    pub(crate) fn has_own_ram_disk(&self) -> bool {
        let is_other = self.front.is_some()
            || self.payload.firmware.is_some()
            || self.state.is_resumed()
            || self.payload.guest == GuestArg::Embedded;
        let has_files = self.storage.root.is_some()
            || !self.storage.share.is_empty()
            || !self.payload.install.is_empty();
        !is_other
            && (self.payload.own_kernel().is_none() || self.program.run.is_some() || has_files)
    }

    /// Whether nobody would miss a machine whose console has lost its reader: it has no commands,
    /// writes no file of the host's, has no network that leads outside, and ends by nothing that is
    /// still awaited.
    pub(crate) fn runs_for_its_console(&self) -> bool {
        let writes_disk = self
            .storage
            .disk
            .iter()
            .any(|disk| disk.access == Access::Write);
        let writes = writes_disk || !self.storage.share.is_empty() || self.state.save.is_some();
        let has_others =
            self.network.net_lives() || self.devices.qmp.is_some() || self.state.gdb.is_some();
        let has_results = self.state.record.is_some()
            || self.devices.screen.is_some()
            || self.devices.sound.is_some()
            || self.processor.icount;
        self.program.run.is_none()
            && !writes
            && !has_others
            && !has_results
            && self.program.expect.is_none()
            && self.front.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    fn args(line: &str) -> Args {
        Args::try_parse_from(line.split(' ')).unwrap()
    }

    #[test]
    fn a_machine_that_somebody_needs_outlives_its_reader() {
        assert!(args("boot --kernel k").runs_for_its_console());
        assert!(args("boot --kernel k --disk d").runs_for_its_console());
        for line in [
            "boot --disk d,rw",
            "boot --forward 2222:22",
            "boot --share .",
            "boot --expect x",
            "boot --qmp s",
            "boot --run x",
        ] {
            assert!(!args(line).runs_for_its_console(), "{line}");
        }
    }

    #[test]
    fn only_our_own_ram_disk_says_when_it_is_up() {
        for line in ["boot", "boot --kernel k --run x", "boot --root /dev/vda"] {
            assert!(args(line).has_own_ram_disk(), "{line}");
        }
        for line in [
            "boot --kernel k",
            "boot --guest embedded",
            "boot --firmware f",
        ] {
            assert!(!args(line).has_own_ram_disk(), "{line}");
        }
    }
}
