//! Measures image sizes, and the time to the first console output.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use comfy_table::{Table, presets};
use machine::Machine;

use crate::image::Image;

/// The cost from the first instruction to the first console output, as the median of several runs.
#[derive(Clone, Copy, Debug)]
pub struct FirstWord {
    /// Wall-clock time on the host.
    pub host: Duration,
    /// The number of guest instructions executed.
    pub instructions: u64,
    /// The time from building the VM to the guest's exit.
    pub whole: Duration,
}

/// Boots an image `runs` times, and measures the time to its first output.
///
/// # Errors
///
/// When it does not run, or prints nothing.
pub fn first_word(image: &Image, runs: u16) -> Result<FirstWord> {
    let mut words = Vec::new();
    for _ in 0..runs {
        let began = Instant::now();
        let mut machine = Machine::builder(image.kernel()?).memory(8 << 20).build()?;
        let started = Instant::now();
        while machine.console().is_empty() {
            if machine.run_for(STEP).is_some() {
                break;
            }
        }
        let host = started.elapsed();
        let instructions = machine.cost().instructions;
        if machine.console().is_empty() {
            bail!("the guest exited without any output");
        }
        machine.run_to_end()?;
        words.push(FirstWord {
            host,
            instructions,
            whole: began.elapsed(),
        });
    }
    words.sort_by_key(|word| word.host);
    Ok(words[words.len() / 2])
}

/// Builds a table of image sizes and boot times. Servers wait for a network, so only their sizes
/// are listed.
///
/// # Errors
///
/// When an image cannot be built or run.
pub fn table(runs: u16) -> Result<Table> {
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN);
    table.set_header([
        "image",
        "bytes",
        "without link-time optimization",
        "first character",
        "instructions",
        "machine built, run and gone",
    ]);
    for name in ["hello", "mapped", "threads"] {
        let image = Image::build_with_lto(name)?;
        let word = first_word(&image, runs)?;
        table.add_row([
            name.to_owned(),
            image.kernel()?.bytes.len().to_string(),
            size_without_lto(name)?,
            format!("{} us", word.host.as_micros()),
            word.instructions.to_string(),
            format!("{:.1} ms", word.whole.as_secs_f64() * 1e3),
        ]);
    }
    for name in ["kv", "web", "linux"] {
        let size = Image::build_with_lto(name)?.kernel()?.bytes.len();
        table.add_row([
            name,
            &size.to_string(),
            &size_without_lto(name)?,
            "",
            "",
            "",
        ]);
    }
    Ok(table)
}

fn size_without_lto(name: &str) -> Result<String> {
    let image = Image::build_without_lto(name)?;
    Ok(image.kernel()?.bytes.len().to_string())
}

/// Instructions between two polls of the console.
const STEP: u64 = 200;
