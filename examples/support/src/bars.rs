//! A bar chart with the value of each bar, drawn as SVG with `plotters`.

use anyhow::{Result, anyhow};
use plotters::prelude::*;

/// Draws for each of `kinds` one bar for each of `series`, from left to right.
pub fn draw(
    title: &str,
    unit: &str,
    series: &[&str],
    kinds: &[(String, Vec<f64>)],
) -> Result<String> {
    let longest = kinds.iter().map(|(name, _)| name.chars().count()).max();
    let left = 24 + LETTER * i32::try_from(longest.unwrap_or(0))?;
    let group = BAR * i32::try_from(series.len())? + GAP;
    let height = TOP + group * i32::try_from(kinds.len())? + 30;
    let most = kinds.iter().flat_map(|(_, values)| values).copied();
    let scale = f64::from(WIDTH - left - 70) / most.fold(f64::MIN_POSITIVE, f64::max);

    let mut svg = String::new();
    let size = (WIDTH.unsigned_abs(), height.unsigned_abs());
    let area = SVGBackend::with_string(&mut svg, size).into_drawing_area();
    let failed = |error: &dyn std::fmt::Display| anyhow!("cannot draw the chart: {error}");
    let text = |text: &str, at, size: i32| {
        let drawn = area.draw(&Text::new(text.to_owned(), at, ("sans-serif", size)));
        drawn.map_err(|error| failed(&error))
    };
    let fill = |from: (i32, i32), to: (i32, i32), number: usize| {
        let color = COLORS[number % COLORS.len()];
        let drawn = area.draw(&Rectangle::new([from, to], color.filled()));
        drawn.map_err(|error| failed(&error))
    };
    area.fill(&WHITE).map_err(|error| failed(&error))?;
    text(title, (left, 10), 17)?;
    let mut x = left;
    for (number, name) in series.iter().enumerate() {
        fill((x, 38), (x + 12, 50), number)?;
        text(name, (x + 18, 38), 13)?;
        x += 40 + LETTER * i32::try_from(name.chars().count())?;
    }
    let mut y = TOP;
    for (name, values) in kinds {
        text(name, (12, y + (group - GAP) / 2 - 7), 13)?;
        for (number, value) in values.iter().enumerate() {
            #[expect(clippy::cast_possible_truncation, reason = "it is in the picture")]
            let end = left + (value * scale) as i32;
            fill((left, y), (end, y + BAR - 2), number)?;
            text(&format!("{value:.1}"), (end + 5, y), 12)?;
            y += BAR;
        }
        y += GAP;
    }
    text(unit, (left, y), 13)?;
    area.present().map_err(|error| failed(&error))?;
    drop(area);
    Ok(svg)
}

/// Colours on white that people with colour blindness can distinguish too: Okabe and Ito's.
const COLORS: [RGBColor; 3] = [
    RGBColor(0, 114, 178),
    RGBColor(213, 94, 0),
    RGBColor(0, 158, 115),
];
const WIDTH: i32 = 760;
const TOP: i32 = 66;
const BAR: i32 = 15;
const GAP: i32 = 12;
/// Upper limit for the average width of a character in pixels.
const LETTER: i32 = 7;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_has_a_bar_for_each_series() {
        let kinds = [
            ("CPUID".to_owned(), vec![31.0, 2.0]),
            ("HLT".to_owned(), vec![13.5, 0.0]),
        ];
        let svg = draw("Exits", "exits", &["trapping", "assisted"], &kinds).unwrap();
        for text in ["CPUID", "HLT", "31.0", "13.5", "0.0", "trapping", "exits"] {
            assert!(svg.contains(text), "{text}");
        }
        // The background, two legend entries, four bars.
        assert_eq!(svg.matches("<rect").count(), 7);
    }
}
