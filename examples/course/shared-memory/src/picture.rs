//! Draws which process could write which page when.

use std::collections::BTreeMap;

use anyhow::{Result, anyhow};
use plotters::coord::Shift;
use plotters::prelude::*;

use crate::job::{Cost, MOST_MOMENTS};

/// Number of pages in the picture: those that moved most often.
const PAGES: usize = 5;
/// How many changes of the writer of the first page the picture shows.
const MOVES: usize = 60;
/// Size in pixels.
const WIDTH: u32 = 760;
const LANE: u32 = 15;
const LEFT: u32 = 120;
const TOP: u32 = 50;
const BOTTOM: u32 = 50;

/// A time span in which a process could write a page, in nanoseconds.
#[derive(Clone, Copy, Debug)]
struct Span {
    process: usize,
    from: u64,
    to: u64,
}

/// Draws an SVG with a lane for each process in each page.
pub(crate) fn draw(title: &str, costs: &[Cost]) -> Result<String> {
    let (begin, mut end) = seen_by_all(costs);
    let mut pages: Vec<_> = spans(costs, end).into_iter().collect();
    pages.sort_by_key(|(page, spans)| (std::cmp::Reverse(spans.len()), *page));
    pages.truncate(PAGES);
    if let Some(last) = pages.first().and_then(|(_, spans)| spans.get(MOVES)) {
        end = last.from;
    }
    pages.sort_by_key(|(page, _)| *page);
    let lanes = u32::try_from(pages.len() * costs.len())?;
    let mut svg = String::new();
    let size = (WIDTH, TOP + lanes * LANE + BOTTOM);
    let area = SVGBackend::with_string(&mut svg, size).into_drawing_area();
    let drawn = fill(&area, title, &pages, costs.len(), (begin, end));
    drawn.map_err(|error| anyhow!("cannot draw the pages: {error}"))?;
    drop(area);
    Ok(svg)
}

/// From the first event to the last one that the records of all processes include.
fn seen_by_all(costs: &[Cost]) -> (u64, u64) {
    let histories = costs.iter().map(|cost| &cost.history);
    let times = histories.clone().flatten().map(|&(at, ..)| at);
    let cut = histories.filter(|history| history.len() == MOST_MOMENTS);
    let cut = cut.filter_map(|history| history.last()).map(|&(at, ..)| at);
    let begin = times.clone().min().unwrap_or(0);
    (begin, cut.min().or_else(|| times.max()).unwrap_or(0))
}

/// The time spans of each page, ordered by their start.
fn spans(costs: &[Cost], end: u64) -> BTreeMap<u32, Vec<Span>> {
    let mut pages: BTreeMap<u32, Vec<Span>> = BTreeMap::new();
    for (process, cost) in costs.iter().enumerate() {
        let mut begun = BTreeMap::new();
        for &(at, page, writes) in cost.history.iter().filter(|&&(at, ..)| at < end) {
            if writes {
                begun.entry(page).or_insert(at);
            } else if let Some(from) = begun.remove(&page) {
                let span = Span {
                    process,
                    from,
                    to: at,
                };
                pages.entry(page).or_default().push(span);
            }
        }
        for (page, from) in begun {
            let span = Span {
                process,
                from,
                to: end,
            };
            pages.entry(page).or_default().push(span);
        }
    }
    for spans in pages.values_mut() {
        spans.sort_by_key(|span| span.from);
    }
    pages
}

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;
type Failed<'a> = DrawingAreaErrorKind<<SVGBackend<'a> as DrawingBackend>::ErrorType>;

fn fill<'a>(
    area: &Area<'a>,
    title: &str,
    pages: &[(u32, Vec<Span>)],
    processes: usize,
    (begin, end): (u64, u64),
) -> Result<(), Failed<'a>> {
    area.fill(&WHITE)?;
    area.titled(title, ("sans-serif", 17))?;
    let milliseconds = |at: u64| at.min(end).saturating_sub(begin) as f64 / 1e6;
    let lanes = pages.len() * processes;
    let mut chart = ChartBuilder::on(area)
        .margin_top(TOP)
        .margin_right(20)
        .set_label_area_size(LabelAreaPosition::Left, LEFT)
        .set_label_area_size(LabelAreaPosition::Bottom, BOTTOM)
        .build_cartesian_2d(0.0..milliseconds(end).max(1e-3), 0.0..lanes as f64)?;
    chart
        .configure_mesh()
        .disable_y_mesh()
        .disable_y_axis()
        .x_desc("time (ms)")
        .light_line_style(TRANSPARENT)
        .draw()?;
    // The first lane is at the top.
    let lane = |place: usize, process: usize| (lanes - 1 - place * processes - process) as f64;
    for (place, (page, spans)) in pages.iter().enumerate() {
        let shade = if place % 2 == 0 { 0.06 } else { 0.0 };
        let band = [
            (0.0, lane(place, processes - 1)),
            (milliseconds(end).max(1e-3), lane(place, 0) + 1.0),
        ];
        chart.draw_series([Rectangle::new(band, BLACK.mix(shade).filled())])?;
        let bars = spans.iter().filter(|span| span.from < end).map(|span| {
            let lane = lane(place, span.process);
            let bar = [
                (milliseconds(span.from), lane),
                (milliseconds(span.to), lane + 1.0),
            ];
            Rectangle::new(bar, BLUE.mix(0.8).filled())
        });
        chart.draw_series(bars)?;
        name(area, *page, place, processes)?;
    }
    area.present()
}

/// The names of the page and of its processes, to the left of their lanes.
fn name<'a>(area: &Area<'a>, page: u32, place: usize, processes: usize) -> Result<(), Failed<'a>> {
    let height = |lane: usize| i32::try_from(TOP + LANE * u32::try_from(lane).unwrap_or(0));
    let style = TextStyle::from(("sans-serif", 12).into_font());
    for process in 0..processes {
        let top = height(place * processes + process).unwrap_or(0) + 2;
        if process == 0 {
            area.draw_text(&format!("page {page}"), &style, (8, top))?;
        }
        area.draw_text(&format!("process {process}"), &style, (62, top))?;
    }
    Ok(())
}
