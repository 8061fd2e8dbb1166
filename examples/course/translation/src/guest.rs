//! Shows where a Linux guest spends its time.

use std::collections::HashMap;

use anyhow::{Context, Result, bail, ensure};
use example_support::under_kvm::{BEGIN, COMMAND_LINE, END, marked};
use iced_x86::{Decoder, DecoderOptions, Mnemonic};
use linux_guests::initramfs::{Addressing, RamDisk};
use linux_guests::{Flavour, debian};
use machine::Machine;
use machine::kernel::KernelImage;
use machine::x86_dbt::jit::Translation;

use crate::text::{Block, Listing};

/// Number of instructions between two samples: a prime, so that no loop is in step with it.
const STEP: u64 = 19_997;
/// Maximum number of samples; this takes some minutes.
const LOOKS: u64 = 10_000_000;

/// The same counts in Adams and Agesen's paper of 2006, and why they differ.
const PUBLISHED: &str = "published for Windows XP, from power-on to power-off: 6680 of 16-bit code, \
    23909 of 32-bit, 229347 of 64-bit; its BIOS and boot loader run in the narrower modes, and this \
    kernel is entered in 64-bit mode";

/// The code of a block, by its address in memory, and the number of samples in it.
type Met = HashMap<u64, (Translation, u64)>;

/// The fraction of return instructions in a block, and so in its executed instructions.
fn share_of_returns(block: &Translation) -> f64 {
    let is_return = |bytes: &[u8]| {
        let instruction = Decoder::new(64, bytes, DecoderOptions::NONE).decode();
        instruction.mnemonic() == Mnemonic::Ret
    };
    let all = &block.guest;
    let returns = all
        .iter()
        .filter(|instruction| is_return(&instruction.bytes));
    returns.count() as f64 / all.len().max(1) as f64
}

/// The kernel and the initramfs of a Debian that runs `commands` between two marks.
pub(crate) fn files(commands: &str) -> Result<(KernelImage, Vec<u8>)> {
    let files = debian::obtain(Flavour::Cloud, None)?;
    let busybox = std::fs::read(&files.busybox).context("busybox")?;
    let initrd = RamDisk::new(&busybox, Addressing::Manual)
        .with_commands(Some(&marked(commands)))
        .build()?;
    Ok((linux_guests::kernel::read(&files.kernel)?, initrd))
}

/// Boots the Debian guest up to its commands.
pub(crate) fn boot(commands: &str) -> Result<Machine> {
    let (kernel, initrd) = files(commands)?;
    let mut machine = Machine::builder(kernel)
        .initrd(initrd)
        .command_line(COMMAND_LINE)
        .build()?;
    machine.run_until(BEGIN)?;
    machine.type_text("\n");
    Ok(machine)
}

/// Where a guest was at regular intervals.
pub(crate) struct Samples {
    met: Met,
    looks: u64,
    /// Number of samples in code that is not translated.
    interpreted: u64,
}

impl Samples {
    /// The estimated fraction of executed instructions that were returns.
    pub(crate) fn returns(&self) -> f64 {
        let blocks = self.met.values();
        let shares = blocks.map(|(block, times)| share_of_returns(block) * *times as f64);
        shares.sum::<f64>() / self.looks as f64
    }
}

/// Runs the guest's commands, and samples the current instruction regularly.
pub(crate) fn sample(machine: &mut Machine) -> Result<Samples> {
    let (mut met, mut looks, mut interpreted) = (Met::new(), 0, 0);
    while !machine.console().contains(END) {
        if let Some(stop) = machine.run_for(STEP) {
            bail!(
                "the guest ended before its commands did: {stop:?}\n{}",
                machine.console()
            );
        }
        looks += 1;
        ensure!(looks < LOOKS, "the commands take too long");
        let processor = machine.processor();
        let rip = processor.registers().rip;
        let Some(linear) = processor.jit().translated_block(rip) else {
            interpreted += 1;
            continue;
        };
        let place = processor.physical_address(linear).unwrap_or(linear);
        if let Some((_, times)) = met.get_mut(&place) {
            *times += 1;
        } else if let Some(block) = processor.jit().translation_at(rip) {
            met.insert(place, (block, 1));
        }
    }
    ensure!(
        !met.is_empty(),
        "the commands ended before the first sample: run longer ones"
    );
    Ok(Samples {
        met,
        looks,
        interpreted,
    })
}

/// Boots Debian, runs `commands` in its shell, and returns the blocks with the most samples.
pub(crate) fn hottest(commands: &str, top: usize) -> Result<Listing> {
    let mut machine = boot(commands)?;
    let before = machine.processor().jit().translated_by_width();
    let calls_before = machine.processor().profile().system_calls();
    let samples = sample(&mut machine)?;
    let returns = 1e6 * samples.returns();
    let Samples {
        met,
        looks,
        interpreted,
    } = samples;
    let after = machine.processor().jit().translated_by_width();
    let calls = machine.processor().profile().system_calls() - calls_before;
    let [narrow, middle, wide] = std::array::from_fn(|n| after[n] - before[n]);
    let mut met: Vec<_> = met.into_values().collect();
    met.sort_by_key(|(block, times)| (std::cmp::Reverse(*times), block.linear));
    let share = |times: u64| format!("{:.1} %", 100.0 * times as f64 / looks as f64);
    let blocks = met.iter().take(top).map(|(block, times)| {
        let whose = match block.linear.cast_signed() {
            ..0 => "the kernel",
            _ => "a program",
        };
        let title = format!(
            "{} of the time: {whose}, at {:#x}",
            share(*times),
            block.linear
        );
        Block::new(title, block)
    });
    Ok(Listing {
        summary: format!(
            "the samples are in {} blocks; {} of the time in code that is not translated\n\
             translated: {narrow} blocks of 16-bit code, {middle} of 32-bit, {wide} of 64-bit; {}, {} and {} with booting\n\
             {PUBLISHED}\n\
             {calls} system calls; of a million instructions some {returns:.0} were returns",
            met.len(),
            share(interpreted),
            after[0],
            after[1],
            after[2]
        ),
        blocks: blocks.collect(),
    })
}
