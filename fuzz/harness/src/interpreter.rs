//! Runs random code in every mode. Translation, budgets and a restore must not change the result.

use arbitrary::{Result, Unstructured};

use crate::Reached;
use crate::x86::guest::Guest;
use crate::x86::vcpu::{Model, Settings};

const GOALS: &[&str] = &[
    "block translated",
    "blocks linked",
    "exception",
    "interrupt",
    "device access",
];

/// Runs the guest that `data` describes in three ways, and compares the results.
pub fn interpreter(data: &[u8]) -> Reached {
    Reached::collect(GOALS, data, compare)
}

fn compare(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    let model = *u.choose(&[Model::Amd, Model::Intel, Model::V3])?;
    let small_budget = Settings::with_small_budget(u)?;
    let start = Guest::arbitrary(u, model)?.start;
    let before = counters(model);
    let expected = model.run(&start, Settings::INTERPRETED);
    expected.assert_same(&model.run(&start, Settings::TRANSLATED), "translated");
    expected.assert_same(&model.run(&start, small_budget), "small budget");
    for ((goal, after), before) in GOALS.iter().zip(counters(model)).zip(before) {
        reached.add(goal, after - before);
    }
    Ok(())
}

/// The vCPU's counter for each of [`GOALS`].
fn counters(model: Model) -> [u64; GOALS.len()] {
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
