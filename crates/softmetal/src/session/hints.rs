//! Suggests an option to the user when a guest program has hit a limit of the VM.

use machine::engines::Engine;

use super::Session;
use crate::description::Description;
use crate::invocation::warn;

/// The kernel's out-of-memory messages, which are printed even with `quiet`. Exceeding a cgroup
/// limit prints a different message.
const OUT_OF_MEMORY: [&str; 2] = ["] Out of memory: Kill", "System is deadlocked on memory"];
/// The exit code of a shell whose command got SIGILL.
const ILLEGAL_INSTRUCTION: u8 = 128 + 4;

impl Session {
    pub(super) fn print_hints(&self, guest: &Description) {
        let home = std::env::home_dir();
        if let Some(note) = self
            .status
            .discarded()
            .message(home.as_deref(), guest.control.is_verbose)
        {
            warn(note);
        }
        if self.snapshot.is_some() && !self.was_save_requested {
            warn("no snapshot was taken: --save needs the text of --expect, SIGUSR1 or Ctrl-A s");
        }
        let code = self.status.exit_code();
        // Go writes the message in lower case.
        let was_read_only = || self.console.has_printed("ead-only file system");
        if guest.files.root.is_some() && code.is_some_and(|code| code != 0) && was_read_only() {
            warn("the host's other directories are read-only: to write to one, add --share DIR");
        }
        let has_overlay = guest
            .files
            .root
            .as_ref()
            .is_some_and(|root| root.has_overlay);
        if has_overlay && code != Some(0) && self.console.has_printed("o space left on device") {
            warn(
                "files outside the shares use the guest's memory: if no share's disk is full, raise --memory, or add --share DIR",
            );
        }
        if has_overlay && self.console.kernel_printed("not supported as upperdir") {
            warn(
                "the root is an overlay, as is a /tmp with files of the host: mount a tmpfs for your own overlay's upper layer",
            );
        }
        // Report a refused allocation only if the command failed, because a program may retry with
        // less memory.
        let was_refused = self.status.saw_refused_allocation() && code != Some(0);
        let memory = guest.processor.memory_mib;
        let printed = |text: &&str| self.console.kernel_printed(text);
        if OUT_OF_MEMORY.iter().any(printed) {
            warn(format_args!(
                "the guest ran out of its {memory} MiB of memory: raise --memory"
            ));
        } else if was_refused {
            warn(format_args!(
                "a program was refused more memory than the guest's {memory} MiB: if that caused \
                 the failure, raise --memory"
            ));
        }
        if code != Some(0) && self.console.has_printed("Unknown symbol in module") {
            warn(
                "a module may need others: pass those that \"modinfo -F depends\" prints to --load",
            );
        }
        // Only the full setup detects illegal instructions in the kernel log. Otherwise, rely on
        // the exit code.
        let was_illegal = self.status.saw_illegal_instruction()
            || !guest.control.has_full_setup && code == Some(ILLEGAL_INSTRUCTION);
        if was_illegal && !matches!(self.engine, Engine::Kvm(_)) {
            let advice = if guest.processor.is_v3 {
                "if it needs more than --x86-64-v3 offers, such as AVX-512, build it for that level"
            } else {
                "if it needs AVX2, BMI or FMA, add --x86-64-v3"
            };
            warn(format_args!(
                "a program was killed by an illegal instruction: {advice}"
            ));
        }
    }
}
