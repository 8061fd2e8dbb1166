//! Writes the log to standard error, since a preloaded library cannot reach its program's logger.
//!
//! `RUST_LOG` has the syntax of `env_logger`, without regular expressions. Each record is one
//! `write`. The logger reads no clock, queries no terminal and keeps nothing in thread-local
//! storage, because it runs on another program's threads, under that program's seccomp filter.

use std::io::{self, Write};
use std::sync::LazyLock;

use env_filter::{Builder, Filter};
use log::{LevelFilter, Log, Metadata, Record};

struct StderrLogger(Filter);

static LOGGER: LazyLock<StderrLogger> = LazyLock::new(|| {
    let mut filter = Builder::new();
    filter.filter_level(LevelFilter::Warn);
    filter.parse(&std::env::var("RUST_LOG").unwrap_or_default());
    StderrLogger(filter.build())
});

/// Installs the logger for this library's own copy of `log`.
pub(crate) fn init() {
    if log::set_logger(&*LOGGER).is_ok() {
        log::set_max_level(LOGGER.0.filter());
    }
}

/// A program that links this library shares `log` with it, and chooses its own logger.
pub(crate) fn init_if_preloaded() {
    unsafe extern "C" {
        /// The linker defines this as the header of the file that contains this code.
        safe static __ehdr_start: libc::Elf64_Ehdr;
    }
    let own_program_headers = (&raw const __ehdr_start).addr() as u64 + __ehdr_start.e_phoff;
    // SAFETY: the call has no preconditions.
    let main_program_headers = unsafe { libc::getauxval(libc::AT_PHDR) };
    if own_program_headers != main_program_headers {
        init();
    }
}

impl Log for StderrLogger {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        self.0.enabled(metadata)
    }

    fn log(&self, record: &Record<'_>) {
        if self.0.matches(record) {
            let line = format!(
                "[{} {}] {}\n",
                record.level(),
                record.target(),
                record.args()
            );
            // A daemon's standard error may be a closed pipe.
            let _ = io::stderr().write_all(line.as_bytes());
        }
    }

    fn flush(&self) {}
}
