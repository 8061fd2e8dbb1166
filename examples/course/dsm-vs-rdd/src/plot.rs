//! Plots the number of repeated tasks against the time at which a worker is lost.

use anyhow::Result;
use example_support::chart::{Axis, Chart, Series, draw};

/// Names of the recovery methods, with the points (tasks completed before a worker is lost, tasks
/// repeated).
pub(crate) fn svg(ways: &[(&str, Vec<(u64, u64)>)]) -> Result<String> {
    let series = ways.iter().map(|(name, points)| Series {
        name: (*name).to_owned(),
        points: points
            .iter()
            .map(|&(at, tasks)| (at as f64, tasks as f64))
            .collect(),
    });
    let axis = |title| Axis {
        title,
        is_logarithmic: false,
    };
    draw(&[Chart {
        title: "Work after the loss of a worker".to_owned(),
        x: axis("tasks done when it is lost"),
        y: axis("tasks that run again"),
        series: series.collect(),
    }])
}
