//! Standard output. A pipe that its reader has closed, as `| head -1` does, is no error; any other
//! failed write, such as one to a full disk, ends the program with an error. With `#[macro_use]` on
//! this module, `println!` has this behaviour.

use std::io::{self, ErrorKind, Write};

pub(crate) fn write(bytes: &[u8]) {
    let mut out = io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => {
            eprintln!("cannot write to standard output: {error}");
            std::process::exit(1);
        }
        _ => {}
    }
}

macro_rules! println {
    ($($text:tt)*) => { $crate::stdout::write(format!("{}\n", format_args!($($text)*)).as_bytes()) };
}
