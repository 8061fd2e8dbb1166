//! Runs jobs on simulated workers that fail. The result must equal that of plain vectors.

mod cluster;
#[path = "../../../crates/rdd/tests/simulator/workers.rs"]
mod workers;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use arbitrary::{Result, Unstructured};
use rdd::internal::block::Block;
use rdd::internal::lineage::{RddId, ShuffleId};
use rdd::internal::runner::{Job, Runner};
use rdd::{Context, JobError, Rdd};

use crate::Reached;

const GOALS: &[&str] = &[
    "result compared",
    "worker lost",
    "fetch failed",
    "backup launched",
    "job failed",
];

type Pair = (u8, u8);

/// Runs the job that `data` describes, with the faults that the rest of `data` describes.
pub fn rdd_scheduler(data: &[u8]) -> Reached {
    Reached::collect(GOALS, data, run)
}

fn run(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    let mut model = u
        .arbitrary::<[u8; 8]>()?
        .map(|value| (value % 5, value))
        .to_vec();
    let operators: [u8; 3] = u.arbitrary()?;
    let partitions = u.int_in_range(1..=4)?;
    let runner = Arc::new(Simulator {
        faults: u.bytes(u.len())?.to_vec(),
        reached: Mutex::new(Reached::new(GOALS)),
    });
    let mut rdd = Context::new(runner.clone(), 2).parallelize(model.clone(), partitions);
    for operator in operators {
        rdd = apply(operator, &rdd, &mut model);
    }
    let result = rdd.collect();
    std::mem::swap(reached, &mut runner.reached.lock().expect("one thread"));
    // The cluster has checked that its faults justify a failure.
    reached.add("job failed", result.is_err());
    if let Ok(mut result) = result {
        result.sort_unstable();
        model.sort_unstable();
        assert_eq!(result, model);
        reached.add("result compared", true);
    }
    Ok(())
}

fn apply(operator: u8, rdd: &Rdd<Pair>, model: &mut Vec<Pair>) -> Rdd<Pair> {
    let change_key = |(key, value): Pair| ((key ^ value) % 7, value);
    if operator.is_multiple_of(4) {
        *model = model.iter().copied().map(change_key).collect();
        return rdd.map(change_key);
    }
    let partitions = usize::from(operator / 64 + 1);
    if operator % 8 == 2 {
        return rdd.repartition(partitions);
    }
    let mut sums = BTreeMap::new();
    for &(key, value) in &*model {
        let sum = sums.entry(key).or_default();
        *sum = value.wrapping_add(*sum);
    }
    let reduced = rdd.reduce_by_key(partitions, u8::wrapping_add);
    if operator % 4 == 1 {
        model.extend(sums);
        rdd.union(&reduced)
    } else {
        *model = sums.into_iter().collect();
        reduced
    }
}

struct Simulator {
    faults: Vec<u8>,
    reached: Mutex<Reached>,
}

impl Runner for Simulator {
    fn run(&self, job: &Job) -> Result<Vec<Block>, JobError> {
        let reached = &mut self.reached.lock().expect("one thread");
        cluster::run(job, &mut Unstructured::new(&self.faults), reached)
            .expect("no choice needs input")
    }

    // A cluster keeps no data after its job.
    fn forget_shuffle(&self, _: ShuffleId) {}
    fn unpersist(&self, _: RddId) {}
}
