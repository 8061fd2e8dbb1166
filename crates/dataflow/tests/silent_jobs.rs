//! A job that can never emit is refused, in each runtime.

use std::io::ErrorKind;

use dataflow::{Context, Generator, Job, Poll, Program, Source, Stream, TaskError};

use crate::oracle::program;
use crate::runtimes::Runtime;
use crate::shared_storage::SharedStorage;

/// Says that it never ends, and has no records. It fails after many reads, to end the test.
struct Quiet(u64);

const GAVE_UP: &str = "waiting for records";

impl Source for Quiet {
    type Item = u64;

    fn read(&mut self, _: &mut Vec<u64>, _: usize) -> Result<Poll, TaskError> {
        self.0 += 1;
        if self.0 > 20_000 {
            return Err(TaskError::io(GAVE_UP)(ErrorKind::Other.into()));
        }
        Ok(Poll::Idle)
    }

    fn is_unbounded(&self) -> bool {
        true
    }

    fn cursor(&self) -> Vec<u8> {
        self.0.to_le_bytes().into()
    }

    fn seek(&mut self, cursor: &[u8]) -> Result<(), TaskError> {
        self.0 = u64::from_le_bytes(cursor.try_into().unwrap());
        Ok(())
    }
}

/// Merges events that have event time with profiles that have none.
fn events_and_profiles(program: &Program) -> Stream<u64> {
    let events = program.source("events", 1, 4, |_| Generator::new(0, 1, 40, |n| n));
    let profiles = program.source("profiles", 1, 4, |_| Quiet(0));
    events.event_time(|time| *time, 0).union(profiles)
}

fn enrichment(sets_timers: bool) -> Job {
    let program = program();
    let update = move |_: &u64, (): &mut (), time, context: &mut Context<'_, ()>| {
        if sets_timers {
            context.set_timer(time + 1);
        }
    };
    let keyed = events_and_profiles(&program).key_by(|time| *time);
    let results = keyed.process("enrich", 2, || (), update, |_, (), _, _| {});
    results.for_each(|_| drop);
    program.job()
}

#[test]
fn timer_that_can_never_fire_is_refused() {
    let expected = "\"enrich\" can never fire, because source \"profiles\" never ends";
    for runtime in Runtime::with_storage().iter().chain([&Runtime::Replicated]) {
        runtime.assert_fails(&enrichment(true), &SharedStorage::default(), expected);
    }
}

#[test]
fn results_that_need_no_timer_need_no_event_time() {
    let [local, ..] = Runtime::with_storage();
    local.assert_fails(&enrichment(false), &SharedStorage::default(), GAVE_UP);

    let program = program();
    let keyed = events_and_profiles(&program).key_by(|time| *time);
    let ttl = (|time: &u64| *time, 10);
    let results = keyed.stateful_with_expiry("seen", 1, ttl, || (), |_, (), _, out| out.push(()));
    results.for_each(|_| drop);
    local.assert_fails(&program.job(), &SharedStorage::default(), GAVE_UP);
}
