//! An exokernel: applications use disk blocks and network packets directly, and the kernel only
//! isolates them from each other.

mod apps;
mod filter;
mod kernel;
mod process;

use std::fs::File;
use std::io::{Write, stdout};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::Parser;
use comfy_table::{Table, presets};
use example_support::program;

use filter::Filter;
use kernel::{BLOCK, Kernel};
use process::End;

/// Run five applications that share a disk and a network, each with its own abstractions for both.
#[derive(Debug, Parser)]
struct Args {
    /// Check an eBPF packet filter, and exit. The file contains assembly text with one instruction
    /// per line, such as "ldabsb 23" and "exit".
    #[arg(long, value_name = "FILE")]
    check: Option<PathBuf>,
}

fn main() -> ExitCode {
    program::run_check("exokernel", |args: Args| {
        let has_passed = match &args.check {
            Some(path) => check(path)?,
            None => run()?,
        };
        Ok(program::verdict(has_passed))
    })
}

/// Prints whether the kernel accepts the program.
fn check(path: &Path) -> Result<bool> {
    let name = || path.display().to_string();
    let bytes = std::fs::read(path).with_context(|| format!("cannot read {}", name()))?;
    let text = plain_lines::decode(&bytes).with_context(name)?;
    let code = rbpf::assembler::assemble(text).map_err(anyhow::Error::msg);
    let code = code.with_context(name)?;
    let checked = Filter::check(&code);
    match &checked {
        Ok(_) => writeln!(
            stdout(),
            "it may run: {} instructions, and it ends",
            code.len() / 8
        )?,
        Err(refusal) => writeln!(stdout(), "refused: {refusal}")?,
    }
    Ok(checked.is_ok())
}

const BLOCKS: usize = 64;
/// The packets on the network: a number of packets for the name server and for the web server, and
/// others.
const DNS: u64 = 30;
const WEB: u64 = 50;
const OTHERS: u64 = 20;

/// IPv4 over Ethernet, which contains only a protocol and a port.
fn packet(protocol: u8, port: u16) -> Vec<u8> {
    let mut packet = vec![0; 60];
    (packet[12], packet[14], packet[23]) = (8, 0x45, protocol);
    packet[36..38].copy_from_slice(&port.to_be_bytes());
    packet
}

/// Checks that each application accessed its own resources, and no others.
fn run() -> Result<bool> {
    let apps = apps::all(DNS, WEB)?;
    let disk: File = tempfile::tempfile().context("a file for the disk")?;
    disk.set_len((BLOCKS * BLOCK) as u64)?;
    let mut kernel = Kernel::new(BLOCKS, apps.len());
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    table.set_header([
        "application",
        "blocks",
        "written",
        "packets",
        "calls",
        "ended",
        "refused",
    ]);
    let mut is_right = true;
    for (number, app) in apps.iter().enumerate() {
        // A server sets its filter first: packets are delivered only afterwards.
        let is_server = number > 2;
        let mut ended = process::run(&mut kernel, number, &app.code, &disk)?;
        if is_server {
            for (protocol, port, count) in [(17, 53, DNS), (6, 80, WEB), (6, 22, OTHERS)] {
                (0..count).for_each(|_| kernel.arrived(&packet(protocol, port)));
            }
            ended = process::run(&mut kernel, number, &app.code, &disk)?;
        }
        is_right &= match (&ended.end, app.result) {
            (End::Own(result), Some(expected)) => *result == expected,
            (End::Stray(_), None) => ended.refusals.len() == 3,
            _ => false,
        };
        let refusals: Vec<_> = ended.refusals.iter().map(ToString::to_string).collect();
        table.add_row([
            app.name.to_owned(),
            kernel.blocks_of(number).to_string(),
            ended.written.to_string(),
            ended.packets.to_string(),
            ended.calls.to_string(),
            match ended.end {
                End::Own(result) => format!("with {result}"),
                End::Stray(address) => format!("by the kernel: {address:#x} is not its memory"),
                End::Fault(fault) => format!("by the kernel: {fault}"),
            },
            refusals.join("; "),
        ]);
    }
    writeln!(stdout(), "{table}")?;
    writeln!(
        stdout(),
        "{} packets were sent, and {} came that nobody wanted.",
        kernel.sent().len(),
        kernel.unwanted()
    )?;
    Ok(is_right)
}
