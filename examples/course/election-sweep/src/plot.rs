//! Plots unavailability and elections against the timeout.

use anyhow::Result;
use example_support::chart::{Axis, Chart, Series, draw};

use crate::sweep::Point;

pub(crate) fn svg(points: &[Point]) -> Result<String> {
    let line = |name: &str, value: fn(&Point) -> f64| Series {
        name: name.to_owned(),
        points: points
            .iter()
            .map(|point| (point.timeout as f64 / 1e3, value(point)))
            .collect(),
    };
    let axis = |title| Axis {
        title,
        is_logarithmic: true,
    };
    let shares = points.iter().map(|point| point.unavailable);
    let least = shares.fold(1.0, f64::min);
    let advice = Series {
        name: "the paper's 150 to 300 ms".to_owned(),
        points: vec![(150.0, least), (300.0, least)],
    };
    draw(&[
        Chart {
            title: "Part of the time without a leader".to_owned(),
            x: axis("election timeout, ms"),
            y: axis("part of the time"),
            series: vec![line("without a leader", |point| point.unavailable), advice],
        },
        Chart {
            title: "Elections while nobody crashes".to_owned(),
            x: axis("election timeout, ms"),
            y: axis("elections a minute"),
            series: vec![line("elections", |point| point.elections)],
        },
    ])
}
