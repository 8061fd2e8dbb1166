//! Plots the latency over time: the 99th percentile of every twentieth of a second.

use std::collections::BTreeMap;

use anyhow::Result;
use example_support::chart::{Axis, Chart, Series, draw};

use crate::designs::Run;
use crate::percentile;

pub(crate) fn latency(runs: &[Run], kill_at: u64) -> Result<String> {
    let crash = Series {
        name: "crash".to_owned(),
        points: [0.1, 10_000.0].map(|ms| (kill_at as f64, ms)).to_vec(),
    };
    let line = |run: &Run| Series {
        name: run.design.name().to_owned(),
        points: slowest(run),
    };
    draw(&[Chart {
        title: "Latency, the 99th percentile of each 50 ms".to_owned(),
        x: Axis {
            title: "time since the start, ms",
            is_logarithmic: false,
        },
        y: Axis {
            title: "from a word's arrival to its count, ms",
            is_logarithmic: true,
        },
        series: runs.iter().map(line).chain([crash]).collect(),
    }])
}

fn slowest(run: &Run) -> Vec<(f64, f64)> {
    let mut buckets: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
    for (due, latency) in run.meter.latencies() {
        buckets.entry(due / BUCKET).or_default().push(latency);
    }
    let point = |(bucket, mut latencies): (u64, Vec<u64>)| {
        latencies.sort_unstable();
        let nanos = percentile(&latencies, 99).copied()?;
        Some(((bucket * BUCKET) as f64 / 1e6, nanos as f64 / 1e6))
    };
    buckets.into_iter().filter_map(point).collect()
}

const BUCKET: u64 = 50_000_000;
