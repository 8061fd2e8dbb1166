//! Plots speedup, and the count of numbers needed for an efficiency, against the number of workers.

use anyhow::Result;
use example_support::chart::{Axis, Chart, Series, draw};

use crate::threads::Measured;
use crate::{Args, Row};

pub(crate) fn panels(rows: &[Row], measured: &[Measured], args: &Args) -> Result<String> {
    let of = |name: String, y: fn(&Row) -> f64| Series {
        name,
        points: rows
            .iter()
            .map(|row| (f64::from(row.workers), y(row)))
            .collect(),
    };
    let most = measured.iter().map(|sum| sum.numbers).max().unwrap_or(0);
    let by_threads = measured.iter().filter(|sum| sum.numbers == most);
    let axis = |title| Axis {
        title,
        is_logarithmic: true,
    };
    let speedup = Chart {
        title: "Speedup".to_owned(),
        x: axis("workers P"),
        y: axis("speedup"),
        series: vec![
            of("ideal: P".to_owned(), |row| f64::from(row.workers)),
            of(format!("N = {}", args.numbers), |row| row.fixed.speedup()),
            of(
                format!("N = {}, one worker 10x slow", args.numbers),
                |row| row.straggling.speedup(),
            ),
            of("N = P".to_owned(), |row| row.one_each.speedup()),
            Series {
                name: format!("threads, N = {most}"),
                points: by_threads
                    .map(|sum| (f64::from(sum.workers), sum.speedup()))
                    .collect(),
            },
        ],
    };
    let needed = Chart {
        title: "Isoefficiency".to_owned(),
        x: axis("workers P"),
        y: axis("numbers N"),
        series: vec![
            of("P log P".to_owned(), |row| {
                f64::from(row.workers) * f64::from(row.workers.ilog2())
            }),
            of(
                format!("for an efficiency of {} %", args.efficiency),
                |row| row.isoefficient as f64,
            ),
        ],
    };
    draw(&[speedup, needed])
}
