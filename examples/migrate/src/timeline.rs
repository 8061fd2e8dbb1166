//! A timeline chart for each strategy.

use anyhow::{Result, anyhow};
use example_support::chart::{self, Area, Axis, Chart, Failed, Series};
use plotters::prelude::*;

use crate::demo::{MigrationResult, milliseconds};

/// Draws an SVG with the phases of each migration, and below them the costs over time.
pub(crate) fn draw(moves: &[MigrationResult]) -> Result<String> {
    let charts = [
        chart("memory sent (MiB)", moves, pages_sent_series),
        chart(
            "written again after it was sent (MiB)",
            moves,
            dirtied_pages_series,
        ),
        chart("waits for pages of the source", moves, page_wait_series),
        chart(
            "time between two answers of the client (ms)",
            moves,
            reply_gap_series,
        ),
    ];
    let lanes = LANE * u32::try_from(moves.len())? + 110 + LEGEND;
    let mut svg = String::new();
    let whole = SVGBackend::with_string(&mut svg, (WIDTH, lanes + 2 * HEIGHT)).into_drawing_area();
    let drawn = |error: &dyn std::fmt::Display| anyhow!("cannot draw the chart: {error}");
    whole.fill(&WHITE).map_err(|error| drawn(&error))?;
    let (above, below) = whole.split_vertically(lanes);
    draw_phases(moves, &above).map_err(|error| drawn(&error))?;
    for (chart, area) in charts.iter().zip(below.split_evenly((2, 2))) {
        chart::panel(chart, &area).map_err(|error| drawn(&error))?;
    }
    whole.present().map_err(|error| drawn(&error))?;
    drop((whole, above, below));
    Ok(svg)
}

/// Draws one lane per strategy, which shows where the guest was during the migration.
fn draw_phases<'a>(moves: &[MigrationResult], area: &Area<'a>) -> Result<(), Failed<'a>> {
    let ends = moves
        .iter()
        .map(|one| one.millis_since_start(one.sent.ended));
    let end = ends.fold(1.0, f64::max);
    let lanes = moves.len() as f64;
    let (area, below) = area.split_vertically(area.dim_in_pixel().1 - LEGEND);
    let mut context = ChartBuilder::on(&area)
        .caption("where the guest is", ("sans-serif", 17))
        .margin(12)
        .x_label_area_size(46)
        .y_label_area_size(110)
        .build_cartesian_2d(0.0..end, 0.0..lanes)?;
    // Lanes are labelled in the middle.
    let name = |lane: &f64| {
        let mut lanes = moves.iter().zip(0..);
        let one = lanes.find(|&(_, number)| f64::from(number) + 0.5 == *lane);
        one.map(|(one, _)| one.strategy.name()).unwrap_or_default()
    };
    context
        .configure_mesh()
        .disable_mesh()
        .x_desc("time (ms)")
        .y_labels(2 * moves.len() + 1)
        .y_label_formatter(&name)
        .draw()?;
    let kinds: [(_, _, fn(&MigrationResult) -> _); 3] = [
        ("runs at the source, and is copied", BLUE, |one| {
            [one.sent.began, one.sent.paused]
        }),
        ("paused", RED, |one| [one.sent.paused, one.came.runs]),
        (
            "runs at the destination, and memory follows",
            GREEN,
            |one| [one.came.runs, one.sent.ended],
        ),
    ];
    let places = chart::legend(&kinds.map(|kind| kind.0), WIDTH.cast_signed());
    for ((label, color, times), (x, _)) in kinds.into_iter().zip(places) {
        let color = color.mix(0.6).filled();
        below.draw(&Rectangle::new([(x, 3), (x + 18, 13)], color))?;
        below.draw(&Text::new(label, (x + 24, 2), ("sans-serif", 13)))?;
        let bars = moves.iter().zip(0..).map(|(one, lane)| {
            let [from, to] = times(one).map(|time| one.millis_since_start(time));
            let (low, high) = (f64::from(lane) + 0.2, f64::from(lane) + 0.8);
            Rectangle::new([(from, low), (to.max(from), high)], color)
        });
        context.draw_series(bars)?;
    }
    Ok(())
}

impl MigrationResult {
    /// Milliseconds since the start of the migration.
    fn millis_since_start(&self, time: u64) -> f64 {
        milliseconds(time.saturating_sub(self.sent.began))
    }
}

fn chart(
    title: &'static str,
    moves: &[MigrationResult],
    points: fn(&MigrationResult) -> Vec<(f64, f64)>,
) -> Chart {
    let axis = |title| Axis {
        title,
        is_logarithmic: false,
    };
    let series = moves.iter().map(|one| Series {
        name: one.strategy.name(),
        points: points(one),
    });
    Chart {
        title: title.to_owned(),
        x: axis("time (ms)"),
        y: axis(""),
        series: series.collect(),
    }
}

/// Cumulative pages after each round, in MiB.
fn cumulative_mib_series(
    one: &MigrationResult,
    pages: fn(&crate::sides::Copied) -> u64,
) -> Vec<(f64, f64)> {
    let mut sum = 0;
    let begin = std::iter::once((0.0, 0.0));
    let points = one.sent.rounds.iter().map(|round| {
        sum += pages(round);
        (one.millis_since_start(round.ended), sum as f64 / 256.0)
    });
    begin.chain(points).collect()
}

fn pages_sent_series(one: &MigrationResult) -> Vec<(f64, f64)> {
    let mut points = cumulative_mib_series(one, |round| round.pages);
    if one.sent.post_copy_pages() > 0 {
        points.push((
            one.millis_since_start(one.sent.ended),
            one.sent.pages() as f64 / 256.0,
        ));
    }
    points
}

/// Returns the cumulative pages that were dirtied and resent. The last round is left out, because
/// its remaining pages had not been sent before.
fn dirtied_pages_series(one: &MigrationResult) -> Vec<(f64, f64)> {
    let mut points = cumulative_mib_series(one, |round| round.left);
    points.pop();
    points
}

fn page_wait_series(one: &MigrationResult) -> Vec<(f64, f64)> {
    let waits = one.came.waits.iter().zip(1..);
    let points = waits.map(|(&at, count)| (one.millis_since_start(at), f64::from(count)));
    std::iter::once((one.millis_since_start(one.came.runs), 0.0))
        .chain(points)
        .collect()
}

/// Returns the time of each answer since the migration began, with the gap since the previous
/// answer, in milliseconds.
fn reply_gap_series(one: &MigrationResult) -> Vec<(f64, f64)> {
    let pairs = one.answers.iter().zip(&one.answers[1..]);
    pairs
        .filter(|&(before, _)| *before >= one.sent.began)
        .map(|(before, at)| (one.millis_since_start(*at), milliseconds(at - before)))
        .collect()
}

const WIDTH: u32 = 1120;
const HEIGHT: u32 = 400;
/// The height of one strategy's lane.
const LANE: u32 = 34;
/// The height of the legend, which is below the lanes.
const LEGEND: u32 = 26;
