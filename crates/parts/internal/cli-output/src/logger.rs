//! Writes records of the `log` crate to standard error, as selected by `RUST_LOG`. Without that
//! variable it is silent.
//!
//! The syntax is that of `env_logger`, without regular expressions. Each record is one `write`. The
//! logger reads no clock and does not query the terminal, so a library can use it under its host
//! program's seccomp filter.

use std::fmt::Arguments;
use std::io::{self, Write};
use std::sync::LazyLock;

use env_filter::{Builder, Filter};
use log::{Level, LevelFilter, Log, Metadata, Record};

struct StderrLogger(Filter);

static LOGGER: LazyLock<StderrLogger> = LazyLock::new(|| {
    let mut filter = Builder::new();
    filter.filter_level(LevelFilter::Off);
    if let Err(error) = filter.try_parse(&std::env::var("RUST_LOG").unwrap_or_default()) {
        let _ = writeln!(
            io::stderr(),
            "warning: RUST_LOG: {error}; try RUST_LOG=debug"
        );
    }
    StderrLogger(filter.build())
});

/// Installs the logger for this program, unless it already has one.
pub fn init() {
    if log::set_logger(&*LOGGER).is_ok() {
        log::set_max_level(LOGGER.0.filter());
    }
}

/// Logs with the program's logger if that is enabled, or else with this one, without installing it.
///
/// This is intended for a library that may be linked or preloaded. When linked, it must leave the
/// choice of logger to the program; when preloaded, it cannot reach the program's logger.
pub fn log(level: Level, target: &str, message: Arguments<'_>) {
    let record = Record::builder()
        .level(level)
        .target(target)
        .args(message)
        .build();
    if log::max_level() == LevelFilter::Off {
        LOGGER.log(&record);
    } else if level <= log::max_level() {
        log::logger().log(&record);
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
            let _ = io::stderr().write_all(line.as_bytes());
        }
    }

    fn flush(&self) {}
}
