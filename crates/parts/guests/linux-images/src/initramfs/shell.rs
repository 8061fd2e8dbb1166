//! An interactive shell whose exit powers the guest off.

use super::archive::{EXECUTABLE, FILE};
use super::{RamDisk, WindowSize, quoted, scripts};

/// The shell of a guest without commands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shell {
    greeting: String,
    size: WindowSize,
}

impl Shell {
    /// The prefix of the shell's exit code on the console.
    pub const EXITED: &str = "softmetal: the shell exited with code ";
    /// The prefix of the kernel's taint flags, which are printed at the end if it has oopsed.
    pub const OOPSED: &str = "softmetal: after an oops, the taint flags are ";

    /// A shell that starts after `greeting`, on a console of this size.
    #[must_use]
    pub fn new(greeting: String, size: WindowSize) -> Self {
        Self { greeting, size }
    }

    pub(super) fn init_files(&self) -> Vec<(&'static str, u32, String)> {
        // Use `once`, because init defers `poweroff` during a `wait` entry.
        let inittab = "::sysinit:/etc/rc\n::once:/bin/busybox cttyhack /etc/shell\n\
                       ::shutdown:/etc/taint\n::shutdown:/bin/busybox sync\n";
        let ([rows, columns, ..], greeting) = (self.size, quoted(&self.greeting));
        // Ignore SIGTTOU at the end, because a killed shell stays the foreground group.
        let script = format!(
            "#!/bin/sh\ntrap : INT QUIT\nstty rows {rows} cols {columns} 2> /dev/null\n\
             echo {greeting}\n\
             /bin/sh -l\necho \"{}$?\"\n. /etc/taint\ntrap '' TTOU\nexec /etc/off\n",
            Self::EXITED
        );
        let taint = format!(
            "#!/bin/sh\nflags=$(cat /proc/sys/kernel/tainted)\n\
             [ $((flags & 128)) = 0 ] || echo \"{}$flags\"\n",
            Self::OOPSED
        );
        vec![
            ("etc/taint", EXECUTABLE, taint),
            ("etc/inittab", FILE, inittab.to_owned()),
            ("etc/shell", EXECUTABLE, script),
            ("etc/off", EXECUTABLE, scripts::OFF.to_owned()),
        ]
    }
}

impl<'a> RamDisk<'a> {
    /// Makes a guest without commands power off when its shell exits, instead of starting another.
    #[must_use]
    pub fn with_shell(self, shell: Option<&'a Shell>) -> Self {
        Self { shell, ..self }
    }
}
