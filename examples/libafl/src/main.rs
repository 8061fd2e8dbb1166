//! LibAFL finds a bug in a Linux driver: its executor is a machine that returns to the same state
//! for each frame.
#![forbid(unsafe_code)]

mod executor;
mod least_tried;

use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context, Result};
use clap::Parser;
use driver_fuzzing::{Fault, Target, plant};
use libafl::corpus::{Corpus, InMemoryCorpus};
use libafl::events::SimpleEventManager;
use libafl::feedbacks::{CrashFeedback, MaxMapFeedback};
use libafl::inputs::BytesInput;
use libafl::monitors::SimpleMonitor;
use libafl::mutators::{
    BitFlipMutator, ByteInterestingMutator, ByteRandMutator, HavocScheduledMutator, TokenReplace,
};
use libafl::stages::StdMutationalStage;
use libafl::state::{HasCorpus, HasExecutions, HasSolutions, StdState};
use libafl::{Evaluator, Fuzzer, StdFuzzer};
use libafl_bolts::rands::StdRand;
use libafl_bolts::tuples::tuple_list;

use executor::{MachineExecutor, edges, frame};
use least_tried::LeastTried;

/// Makes LibAFL send frames to Debian's virtio network driver until one triggers an error in the
/// kernel.
///
/// First, a bug is planted. It is triggered by a frame whose payload starts with "BUG". Exit code 0
/// means that it was found.
#[derive(Debug, Parser)]
#[command(name = "libafl", version)]
struct Args {
    /// Give up after this many frames, with exit code 1.
    #[arg(long, value_name = "COUNT", default_value_t = 2_000_000)]
    runs: u64,
    /// Seed of the random numbers: the same seed generates the same frames.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The kind of bug to plant.
    #[arg(long, value_name = "KIND", default_value = "out-of-bounds")]
    fault: Fault,
}

fn main() -> ExitCode {
    match run(&Args::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("libafl: {error:#}");
            ExitCode::from(2)
        }
    }
}

fn run(args: &Args) -> Result<bool> {
    eprintln!("boots Debian with its virtio_net driver");
    let mut target = Target::boot(true)?;
    plant(&mut target, args.fault)?;

    let edges = edges();
    let mut feedback = MaxMapFeedback::new(&edges);
    let mut objective = CrashFeedback::new();
    let mut state = StdState::new(
        StdRand::with_seed(args.seed),
        InMemoryCorpus::<BytesInput>::new(),
        InMemoryCorpus::new(),
        &mut feedback,
        &mut objective,
    )?;
    let mut fuzzer = StdFuzzer::new(LeastTried, feedback, objective);
    let mut events = SimpleEventManager::new(SimpleMonitor::new(|text| eprintln!("{text}")));
    let mut executor = MachineExecutor::new(target, edges);
    let changes = tuple_list!(
        BitFlipMutator::new(),
        ByteRandMutator::new(),
        ByteInterestingMutator::new(),
        TokenReplace::new(),
    );
    // Only few mutations at a time, so that a frame that reached new code stays nearly unchanged.
    let mutator = HavocScheduledMutator::with_max_stack_pow(changes, 2);
    let mut stages = tuple_list!(StdMutationalStage::new(mutator));

    // A broadcast from a neighbour, with three meaningless bytes.
    let mut first = vec![0xff; 6];
    first.extend([0x52, 0x54, 0, 0, 0, 9, 8, 0, 0, 0, 0]);
    fuzzer.add_input(&mut state, &mut executor, &mut events, first.into())?;
    let began = Instant::now();
    while *state.executions() < args.runs && state.solutions().count() == 0 {
        fuzzer.fuzz_one(&mut stages, &mut executor, &mut state, &mut events)?;
    }
    let (runs, rate) = (
        *state.executions(),
        *state.executions() as f64 / began.elapsed().as_secs_f64(),
    );
    println!(
        "{runs} frames, {rate:.0} a second; {} showed new code",
        state.corpus().count()
    );
    let Some(id) = state.solutions().first() else {
        println!("no frame triggered an error in the kernel");
        return Ok(false);
    };
    let found = state.solutions().cloned_input_for_id(id)?;
    let what = executor.explain(&found)?;
    println!(
        "{}",
        what.context("the frame that was found has no effect the second time")?
    );
    let bytes: Vec<_> = frame(&found)
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    println!("by the frame\n{}", bytes.join(" "));
    Ok(true)
}
