//! Plots exits and interrupts per segment against the adapter's delay.

use anyhow::Result;
use example_support::chart::{Axis, Chart, Series, draw};

use crate::Point;

/// Which of the two values a panel shows, and the published values for e1000 and virtio.
struct Panel {
    title: &'static str,
    value: fn(&Point) -> f64,
    published: [(f64, &'static str); 2],
}

const PANELS: [Panel; 2] = [
    Panel {
        title: "exits per segment",
        value: |point| point.exits_per_segment,
        published: [
            (9.0, "published, e1000: 9"),
            (1.0 / 25.0, "published, virtio: 1/25"),
        ],
    },
    Panel {
        title: "interrupts per segment",
        value: |point| point.interrupts_per_segment,
        published: [
            (1.0, "published, e1000: 1"),
            (1.0 / 118.0, "published, virtio: 1/118"),
        ],
    },
];

pub(crate) fn curves(points: &[Point]) -> Result<String> {
    let mut adapters: Vec<&str> = points.iter().map(|point| point.adapter).collect();
    adapters.dedup();
    // A delay of 0 has no logarithm, so it is drawn at the left end.
    let delay = |point: &Point| f64::from(point.delay_us.max(1));
    let longest = points.iter().map(delay).fold(10.0, f64::max);
    let chart = |panel: &Panel| {
        let measured = adapters.iter().map(|adapter| Series {
            name: (*adapter).to_owned(),
            points: points
                .iter()
                .filter(|point| point.adapter == *adapter)
                .map(|point| (delay(point), (panel.value)(point)))
                .collect(),
        });
        let published = panel.published.iter().map(|&(value, name)| Series {
            name: name.to_owned(),
            points: vec![(1.0, value), (longest, value)],
        });
        Chart {
            title: panel.title.to_owned(),
            x: Axis {
                title: "the adapter's delay, us",
                is_logarithmic: true,
            },
            y: Axis {
                title: panel.title,
                is_logarithmic: true,
            },
            series: measured.chain(published).collect(),
        }
    };
    draw(&PANELS.each_ref().map(chart))
}
