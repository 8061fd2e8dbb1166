//! Runs random code in every mode. Translation, budgets and a restore must not change the result.

use arbitrary::{Result, Unstructured};

use crate::Reached;
use crate::x86::guest::Guest;
use crate::x86::rewrite::{Rewrite, Writer};
use crate::x86::vcpu::{Model, Settings};

const GOALS: &[&str] = &[
    "block translated",
    "blocks linked",
    "exception",
    "interrupt",
    "device access",
    "rewritten by DMA",
    "rewritten by a second vCPU",
];

/// Runs the guest that `data` describes in three ways, and compares the results.
pub fn interpreter(data: &[u8]) -> Reached {
    Reached::collect(GOALS, data, compare)
}

fn compare(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    let data = u.peek_bytes(u.len()).unwrap_or_default();
    let model = *u.choose(&[Model::Amd, Model::Intel, Model::V3])?;
    let small_budget = Settings::with_small_budget(u)?;
    let Guest {
        mut start,
        instructions,
        ..
    } = Guest::arbitrary(u, model)?;
    start.rewrites = Rewrite::list(data, &[Writer::Dma, Writer::SecondVcpu], |u| {
        // Other code of the program, with one byte changed.
        let (to, from) = (*u.choose(&instructions)?, *u.choose(&instructions)?);
        let mut bytes = start.memory.bytes(from, u.int_in_range(1..=15)?).to_vec();
        let changed = u.choose_index(bytes.len())?;
        bytes[changed] ^= u.arbitrary::<u8>()?;
        Ok((to, bytes))
    })?;
    let before = counters(model);
    let expected = model.run(&start, Settings::INTERPRETED);
    expected.assert_same(&model.run(&start, Settings::TRANSLATED), "translated");
    expected.assert_same(&model.run(&start, small_budget), "small budget");
    for ((goal, after), before) in GOALS.iter().zip(counters(model)).zip(before) {
        reached.add(goal, after - before);
    }
    Rewrite::count(&start.rewrites, expected.cpu.ticks, reached);
    Ok(())
}

/// The vCPU's counters for the first [`GOALS`].
fn counters(model: Model) -> [u64; 5] {
    let (cpu, translator) =
        model.with_vcpu(|vcpu| (vcpu.cpu.counters(), vcpu.cpu.jit().counters()));
    [
        translator.units,
        translator.chained,
        cpu.exceptions.iter().sum(),
        cpu.interrupts,
        cpu.mmio + cpu.ports,
    ]
}
