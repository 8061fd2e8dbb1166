//! Charts for the examples, drawn as SVG with `plotters`.

use anyhow::{Result, anyhow};
use plotters::prelude::*;

/// An axis: its name, its unit, and its scale.
#[derive(Clone, Copy, Debug)]
pub struct Axis {
    /// The label, with its unit.
    pub title: &'static str,
    /// Logarithmic; values of 0 are left out.
    pub is_logarithmic: bool,
}

/// A line with its name.
#[derive(Clone, Debug)]
pub struct Series {
    /// The entry in the legend.
    pub name: String,
    /// The (x, y) values, in drawing order.
    pub points: Vec<(f64, f64)>,
}

/// Lines in one coordinate system.
#[derive(Clone, Debug)]
pub struct Chart {
    /// The caption.
    pub title: String,
    /// The horizontal axis.
    pub x: Axis,
    /// The vertical axis.
    pub y: Axis,
    /// The data series, each drawn as a line.
    pub series: Vec<Series>,
}

/// Draws an SVG with the charts, two per row.
pub fn draw(charts: &[Chart]) -> Result<String> {
    let (across, down) = (charts.len().min(2), charts.len().div_ceil(2));
    let size = (
        WIDTH * u32::try_from(across)?,
        HEIGHT * u32::try_from(down)?,
    );
    let mut svg = String::new();
    let whole = SVGBackend::with_string(&mut svg, size).into_drawing_area();
    let drawn = |error: &dyn std::fmt::Display| anyhow!("cannot draw the chart: {error}");
    whole.fill(&WHITE).map_err(|error| drawn(&error))?;
    for (chart, area) in charts.iter().zip(whole.split_evenly((down, across))) {
        panel(chart, &area).map_err(|error| drawn(&error))?;
    }
    whole.present().map_err(|error| drawn(&error))?;
    drop(whole);
    Ok(svg)
}

/// A part of the drawing.
pub type Area<'a> = DrawingArea<SVGBackend<'a>, plotters::coord::Shift>;
/// Why a chart cannot be drawn.
pub type Failed<'a> = DrawingAreaErrorKind<<SVGBackend<'a> as DrawingBackend>::ErrorType>;

/// Draws a chart into its part of the drawing.
pub fn panel<'a>(chart: &Chart, area: &Area<'a>) -> Result<(), Failed<'a>> {
    let (x, y) = (chart.x, chart.y);
    let is_drawn =
        |&(a, b): &(f64, f64)| (!x.is_logarithmic || a > 0.0) && (!y.is_logarithmic || b > 0.0);
    let points = |series: &Series| -> Vec<(f64, f64)> {
        let drawn = series.points.iter().copied().filter(is_drawn);
        drawn.map(|(a, b)| (x.place(a), y.place(b))).collect()
    };
    let all: Vec<_> = chart.series.iter().flat_map(points).collect();
    let across = x.range(all.iter().map(|point| point.0));
    let up = y.range(all.iter().map(|point| point.1));
    let names: Vec<_> = chart.series.iter().map(|series| &series.name[..]).collect();
    let color = |number: usize| color(&chart.series[number], number);
    let (width, height) = area.dim_in_pixel();
    let places = legend(&names, i32::try_from(width).unwrap_or(i32::MAX));
    let rows = places.last().map_or(0, |(_, row)| row + 1);
    let (area, below) = area.split_vertically(height.saturating_sub(12 + 18 * rows.unsigned_abs()));
    for (number, (name, (x, row))) in names.iter().zip(places).enumerate() {
        let y = 8 + 18 * row;
        let line = vec![(x, y), (x + 18, y)];
        below.draw(&PathElement::new(line, color(number)))?;
        below.draw(&Text::new(*name, (x + 24, y - 6), ("sans-serif", 13)))?;
    }
    let mut context = ChartBuilder::on(&area)
        .caption(&chart.title, ("sans-serif", 17))
        .margin(12)
        .x_label_area_size(46)
        .y_label_area_size(70)
        .build_cartesian_2d(across, up)?;
    context
        .configure_mesh()
        .x_desc(x.title)
        .y_desc(y.title)
        .x_label_formatter(&|place| x.label(*place))
        .y_label_formatter(&|place| y.label(*place))
        .light_line_style(TRANSPARENT)
        .draw()?;
    for (number, series) in chart.series.iter().enumerate() {
        context.draw_series(LineSeries::new(points(series), color(number)))?;
    }
    Ok(())
}

/// A vertical line marks a point in time and is black; all others have different colours.
fn color(series: &Series, number: usize) -> ShapeStyle {
    let is_mark =
        series.points.len() > 1 && series.points.iter().all(|(x, _)| *x == series.points[0].0);
    let color = if is_mark {
        BLACK
    } else {
        COLORS[number % COLORS.len()]
    };
    color.stroke_width(2)
}

/// Lays out the legend below the plot. Returns each name's x position and row.
pub fn legend(names: &[&str], width: i32) -> Vec<(i32, i32)> {
    let (mut x, mut row) = (LEFT, 0);
    let mut places = Vec::new();
    for name in names {
        // A character has at most seven pixels on average.
        let length = 44 + 7 * i32::try_from(name.chars().count()).unwrap_or(i32::MAX / 8);
        if x > LEFT && x + length > width {
            (x, row) = (LEFT, row + 1);
        }
        places.push((x, row));
        x += length;
    }
    places
}

impl Axis {
    /// The position of a value; logarithms are applied here.
    fn place(self, value: f64) -> f64 {
        if self.is_logarithmic {
            value.log10()
        } else {
            value
        }
    }

    fn label(self, place: f64) -> String {
        let value = if self.is_logarithmic {
            10f64.powf(place)
        } else {
            place
        };
        match value.abs() {
            size if size >= 1e6 => format!("{value:.0e}"),
            size if size >= 100.0 || value.fract() == 0.0 => format!("{value:.0}"),
            size if size >= 1.0 => format!("{value:.1}"),
            _ => format!("{value:.3}"),
        }
    }

    /// From 0 or the lowest decade to the highest value.
    fn range(self, places: impl Iterator<Item = f64> + Clone) -> std::ops::Range<f64> {
        let least = places.clone().fold(0.0, f64::min);
        let most = places.fold(least, f64::max);
        if self.is_logarithmic {
            least.floor()..most.ceil().max(least.floor() + 1.0)
        } else {
            least..if most > least { most } else { least + 1.0 }
        }
    }
}

/// Colours on white that people with colour blindness can distinguish too: Okabe and Ito's, with
/// grey instead of their yellow and black.
const COLORS: [RGBColor; 7] = [
    RGBColor(0, 114, 178),
    RGBColor(213, 94, 0),
    RGBColor(0, 158, 115),
    RGBColor(204, 121, 167),
    RGBColor(86, 180, 233),
    RGBColor(230, 159, 0),
    RGBColor(136, 136, 136),
];

/// Where the plot and its legend start.
const LEFT: i32 = 82;
const WIDTH: u32 = 560;
const HEIGHT: u32 = 400;
