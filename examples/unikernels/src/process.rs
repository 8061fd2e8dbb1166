//! Runs Linux programs on the image `linux`.

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result};
use linux_guests::server::Description;
use linux_guests::unikernel::{self, Program};

use crate::image::Image;

pub use linux_guests::unikernel::Lines;

/// Runs a program until it exits, with its output on standard output. `port` forwards a loopback
/// port of the host to a port of the guest.
///
/// # Errors
///
/// When the VM cannot be built, or stops without an exit code.
pub fn run(program: &Program, memory: u64, port: Option<(u16, u16)>) -> Result<ExitCode> {
    let kernel = Image::build("linux")?.kernel()?;
    Ok(unikernel::run(kernel, program, memory, port)?)
}

/// Describes a guest whose program listens on `port`, and prints `ready` once it does.
///
/// # Errors
///
/// When the image cannot be built.
pub fn server(program: &Program, memory: u64, port: u16, ready: &str) -> Result<Description> {
    let kernel = Image::build("linux")?.kernel()?;
    Ok(unikernel::server(kernel, program, memory, port, ready)?)
}

/// Boots a program until it accepts connections on its guest port, `ports.1`, and saves a snapshot
/// to the file `to`.
///
/// # Errors
///
/// When it accepts no connections, or the file cannot be written.
pub fn save(program: &Program, memory: u64, ports: (u16, u16), to: &Path) -> Result<()> {
    let image = Image::build("linux")?;
    let symbols = image.symbols()?;
    let clock = symbols
        .iter()
        .find(|symbol| symbol.name == unikernel::CLOCK);
    let clock = clock.context("the image has no clock")?.address;
    Ok(unikernel::save(
        (image.kernel()?, clock),
        program,
        memory,
        ports,
        to,
    )?)
}
