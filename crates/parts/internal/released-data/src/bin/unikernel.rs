//! `released-unikernel FILE GUEST_PORT` is `unikernels program --restore FILE --port 0:GUEST_PORT`.

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Result, bail};

fn main() -> Result<ExitCode> {
    env_logger::builder().parse_filters("progress=info").init();
    let arguments: Vec<_> = std::env::args().collect();
    let [_, file, guest_port] = &arguments[..] else {
        bail!("usage: released-unikernel FILE GUEST_PORT");
    };
    let ports = Some((0, guest_port.parse()?));
    Ok(linux_guests::unikernel::restore(
        Path::new(file),
        ports,
        None,
    )?)
}
