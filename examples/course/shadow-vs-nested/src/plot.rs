//! Plots the total cost against the cost of an exit, with one panel for each workload.

use anyhow::Result;
use example_support::chart::{Axis, Chart, Series, draw};

use crate::machine::Cost;

/// The highest cost of an exit in the plot, in cycles.
const PRICE_MAX: u64 = 4000;

pub(crate) fn panels(
    measured: &[(String, Vec<(&'static str, Cost)>)],
    reference: u64,
) -> Result<String> {
    let axis = |title| Axis {
        title,
        is_logarithmic: false,
    };
    let chart = |(workload, costs): &(String, Vec<(&'static str, Cost)>)| {
        let series = costs.iter().map(|(name, cost)| Series {
            name: name.trim_start().to_owned(),
            // The total cost is linear in the cost of an exit.
            points: [0, PRICE_MAX]
                .map(|price| (price as f64, cost.cycles(price, reference) as f64 / 1e6))
                .to_vec(),
        });
        Chart {
            title: workload.clone(),
            x: axis("cycles of an exit"),
            y: axis("million cycles"),
            series: series.collect(),
        }
    };
    draw(&measured.iter().map(chart).collect::<Vec<_>>())
}
