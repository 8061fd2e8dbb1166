//! Boots a Linux kernel with an initramfs and waits for a text:
//! `cargo run --release -p machine --example linux -- vmlinuz initrd.img TEXT`.

use std::error::Error;
use std::path::Path;
use std::process::ExitCode;

use machine::Machine;
use machine::kernel::{KernelImage, read_file};

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("linux: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [kernel, initrd, text] = &arguments[..] else {
        return Err("usage: linux KERNEL INITRD TEXT".into());
    };
    let mut machine = Machine::builder(KernelImage::read(Path::new(kernel))?)
        .initrd(read_file(Path::new(initrd))?)
        .memory(512 << 20)
        .network()
        .show_console()
        .build()?;
    machine.run_until(text)?;
    let millions = machine.cost().instructions / 1_000_000;
    eprintln!("\n{text:?} came after {millions} million instructions");
    Ok(())
}
