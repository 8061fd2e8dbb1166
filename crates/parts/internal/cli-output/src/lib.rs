#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

pub mod logger;

use std::fmt::Arguments;
use std::io::{self, ErrorKind, Write};

/// Standard output that discards writes to a closed pipe, and returns any other error.
#[derive(Debug)]
pub struct Stdout;

impl Write for Stdout {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match io::stdout().write(bytes) {
            Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(bytes.len()),
            written => written,
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match io::stdout().flush() {
            Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
            flushed => flushed,
        }
    }
}

/// Writes `text` to [`Stdout`] and flushes it. Exits with status 1 if that fails.
pub fn write(text: Arguments<'_>) {
    if let Err(error) = Stdout.write_fmt(text).and_then(|()| Stdout.flush()) {
        fail(&error);
    }
}

/// Parses the command line. Unlike [`clap::Parser::parse`], exits with status 1 if the text of
/// `--help` cannot be written.
pub fn arguments<T: clap::Parser>() -> T {
    T::try_parse().unwrap_or_else(
        |usage| match usage.print().and_then(|()| io::stdout().flush()) {
            Err(error) if !usage.use_stderr() && error.kind() != ErrorKind::BrokenPipe => {
                fail(&error)
            }
            _ => std::process::exit(usage.exit_code()),
        },
    )
}

fn fail(error: &io::Error) -> ! {
    eprintln!("cannot write to standard output: {error}");
    std::process::exit(1)
}

/// Like [`std::print!`], but prints with [`write()`].
#[macro_export]
macro_rules! print {
    ($($text:tt)*) => { $crate::write(format_args!($($text)*)) };
}

/// Like [`std::println!`], but prints with [`write()`].
#[macro_export]
macro_rules! println {
    () => { $crate::write(format_args!("\n")) };
    ($($text:tt)*) => { $crate::write(format_args!("{}\n", format_args!($($text)*))) };
}
