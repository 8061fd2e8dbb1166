//! The checks that the random tests of SVM and VMX share.

use std::cell::Cell;
use std::fmt::Debug;

use proptest::collection::vec;
use proptest::prelude::*;
use x86_dbt::internal::nested::{SvmState, VmxState};
use x86_dbt::{ExitReason, SavedCpu, State};

use crate::common::Guest;
use crate::saved::hostile::{damage, leaves, replace};
use crate::saved::memory;
use crate::saved::random::{Recorder, check_until, check_until_timeout};

pub(crate) const HOST_CODE: u64 = 0x3_0000;
pub(crate) const HOST_STACK: u64 = 0x3_f000;
/// The address at which the host counts its guest's exits.
pub(crate) const COUNT: u64 = 0x3_8000;
const END_TICK: u64 = 6000;

/// Creates a host that runs the case's random program as its nested guest.
type NewHost<Case> = fn(&Case) -> Guest;

#[derive(Clone, Copy, Debug)]
struct Timing {
    /// The period of the platform's interrupts.
    period: u64,
    /// The tick at which the vCPU is saved and restored.
    saved_at: u64,
    slice_length: u64,
}

fn timing() -> impl Strategy<Value = Timing> {
    (3u64..300, 0u64..2000, 1u64..200).prop_map(|(period, saved_at, slice_length)| Timing {
        period,
        saved_at,
        slice_length,
    })
}

struct Outcome {
    state: State,
    nested: (Option<SvmState>, Option<VmxState>),
    retired: u64,
    memory: Vec<u8>,
    platform: Recorder,
    exits: u64,
}

/// Runs until [`END_TICK`]. If `saves` is true, a restored vCPU takes over on the way.
fn run(
    new_host: &dyn Fn() -> Guest,
    timing: Timing,
    translate: Option<u32>,
    saves: bool,
) -> Outcome {
    let mut host = new_host();
    let mut platform = Recorder::new(timing.period);
    host.cpu.jit_mut().set_threshold(translate);
    let mut run_to = |host: &mut Guest, end: u64| {
        while host.cpu.ticks() < end {
            let budget = timing.slice_length.min(end - host.cpu.ticks());
            if host.cpu.resume(&mut platform, budget) != ExitReason::Deadline {
                return;
            }
        }
    };
    run_to(&mut host, timing.saved_at);
    if saves {
        let text = serde_json::to_string(&host.cpu.save()).unwrap();
        let saved: SavedCpu = serde_json::from_str(&text).unwrap();
        let mut other = new_host();
        other.load(0, &memory(&host));
        other.cpu.restore(&saved).unwrap();
        assert_eq!(other.cpu.save(), saved);
        other.cpu.jit_mut().set_threshold(translate);
        host = other;
    }
    run_to(&mut host, END_TICK);
    Outcome {
        state: host.cpu.state(),
        nested: (host.cpu.nested().svm_state(), host.cpu.nested().vmx_state()),
        retired: host.cpu.retired(),
        memory: memory(&host),
        platform,
        exits: host.read_u64(COUNT),
    }
}

/// Checks that the interpreter and the translator agree, wherever the run is interrupted or saved.
/// Returns the number of exits in all cases.
pub(crate) fn assert_engines_agree<Case: Debug>(
    cases: impl Strategy<Value = Case>,
    new_host: NewHost<Case>,
) -> u64 {
    let exits = Cell::new(0);
    check_until_timeout(&(cases, timing()), |(case, sliced)| {
        let new_host = || new_host(&case);
        let unsliced = Timing {
            slice_length: u64::MAX,
            ..sliced
        };
        let whole = run(&new_host, unsliced, None, false);
        exits.set(exits.get() + whole.exits);
        for (label, timing, translate, saves) in [
            ("pieces", sliced, None, false),
            ("translated", unsliced, Some(0), false),
            ("translated later, saved", unsliced, Some(3), true),
            ("saved", sliced, None, true),
        ] {
            let other = run(&new_host, timing, translate, saves);
            prop_assert_eq!(&other.state, &whole.state, "{}", label);
            prop_assert_eq!(&other.nested, &whole.nested, "{}", label);
            prop_assert_eq!(other.retired, whole.retired, "{}", label);
            prop_assert_eq!(&other.platform, &whole.platform, "{}", label);
            prop_assert!(other.memory == whole.memory, "{label}: memory differs");
        }
        Ok(())
    });
    exits.get()
}

/// Damages `field` of a saved vCPU. The result must be rejected, or run without a panic.
pub(crate) fn assert_corrupt_state_is_rejected_or_runs<Case: Debug>(
    cases: impl Strategy<Value = Case>,
    new_host: NewHost<Case>,
    field: &str,
) {
    let rejected = Cell::new(0);
    let ran = Cell::new(0);
    let thresholds = prop::option::of(0u32..3);
    let damaged = (cases, timing(), vec(damage(), 1..4), thresholds);
    // Much damage does not even deserialize, and a slow host tries only a few cases.
    let has_enough = || rejected.get() + ran.get() > 0;
    check_until(
        &damaged,
        has_enough,
        |(case, timing, damages, translate)| {
            let mut host = new_host(&case);
            host.cpu.resume(&mut Recorder::new(100), timing.saved_at);
            let mut saved = serde_json::to_value(host.cpu.save()).unwrap();
            for (selector, number, flips) in damages {
                replace(selector.select(leaves(&mut saved[field])), number, flips);
            }
            let Ok(saved) = serde_json::from_value::<SavedCpu>(saved) else {
                return Ok(());
            };
            host.cpu.jit_mut().set_threshold(translate);
            if host.cpu.restore(&saved).is_err() {
                rejected.set(rejected.get() + 1);
                return Ok(());
            }
            prop_assert_eq!(&host.cpu.save(), &saved);
            let mut platform = Recorder::new(saved.ticks % 1000 + 50);
            host.cpu.resume(&mut platform, 1500);
            ran.set(ran.get() + 1);
            Ok(())
        },
    );
    eprintln!("{} refused, {} ran", rejected.get(), ran.get());
    assert!(rejected.get() + ran.get() > 0);
}
