//! Shows guest code next to its translation to host code.

mod alone;
mod guest;
mod overheads;
mod page;
mod prices;
mod text;

use std::io::{Write, stdout};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::Parser;
use example_support::code_file;
use example_support::program;

use alone::Width;

/// Show the output of the binary translator: for a function, instruction by instruction, or for the
/// most frequent code of a Linux guest.
#[derive(Debug, Parser)]
struct Args {
    /// Raw machine code, as `objcopy -O binary` writes it; the default is isPrime from the course
    /// notes.
    #[arg(conflicts_with = "run")]
    file: Option<PathBuf>,
    /// Operand size of the code.
    #[arg(long, value_enum, default_value = "64", conflicts_with = "run")]
    bits: Width,
    /// Argument of the function, passed in (R/E)DI.
    #[arg(long, default_value_t = 49, conflicts_with = "run")]
    argument: u64,
    /// Instead, boot Debian, run this in its shell, and show the blocks that took the most time.
    #[arg(long, value_name = "COMMANDS")]
    run: Option<String>,
    /// Number of these blocks.
    #[arg(long, default_value_t = 5, requires = "run", value_parser = clap::value_parser!(u16).range(1..=1000))]
    top: u16,
    /// Instead, show a store before and after the translator has adapted to its traps.
    #[arg(long, conflicts_with_all = ["file", "bits", "argument", "run"])]
    adapt: bool,
    /// Instead, compare the sources of overhead with those of KVM, for programs.sh or the commands
    /// of --run. KVM runs in a Debian on the emulator.
    #[arg(long, conflicts_with_all = ["file", "bits", "argument", "top", "adapt", "rare", "html"])]
    overheads: bool,
    /// Draw them as bars to this SVG file.
    #[arg(long, value_name = "FILE", requires = "overheads")]
    svg: Option<PathBuf>,
    /// Be the monitor in that Debian.
    #[arg(long, hide = true)]
    inner: bool,
    /// Also show the host code that is rarely executed.
    #[arg(long)]
    rare: bool,
    /// Also write the result to this HTML file.
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
}

fn main() -> ExitCode {
    program::run("translation", |args| show(&args))
}

fn show(args: &Args) -> Result<()> {
    if args.inner {
        return overheads::inner();
    }
    if args.overheads {
        linux_guests::output::can_write(args.svg.as_ref())?;
        let commands = args.run.as_deref().unwrap_or(overheads::PROGRAMS);
        return overheads::show(commands, args.svg.as_deref());
    }
    linux_guests::output::can_write(args.html.as_ref())?;
    let shown = match (&args.run, &args.file) {
        (Some(commands), _) => guest::hottest(commands, usize::from(args.top))?,
        (None, None) if args.adapt => alone::adaptation()?,
        (None, None) => alone::is_prime(args.bits, args.argument)?,
        (None, Some(file)) => {
            let code = code_file::read(
                file,
                "`objcopy -O binary -j .text.NAME` writes a function of one that was built with \
                 -ffunction-sections",
            )?;
            alone::run(&code, args.bits, args.argument)?
        }
    };
    let mut all = format!(
        "{}\n`further on` is in the same block's host code; --rare shows its exits\n",
        shown.summary
    );
    for block in &shown.blocks {
        all += &format!("\n{}\n{}\n", block.title, text::table(block, args.rare));
    }
    write!(stdout(), "{all}")?;
    if let Some(path) = &args.html {
        std::fs::write(path, page::page(&shown, args.rare))
            .with_context(|| format!("cannot write {}", path.display()))?;
        eprintln!("page: {}", path.display());
    }
    Ok(())
}
