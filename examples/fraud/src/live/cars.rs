//! Counts the cars on each junction, based on reports of its detectors.

use dataflow::{Stream, Time, Windows};

use super::text::split_first_field;
use super::time::{format_time, parse_leading_time};

/// Parses a detector's report that a car is on a junction, such as
/// `2026-12-21T10:00:00Z A7/B12 car-5120`. The same car may be reported repeatedly while it stays
/// on the junction.
pub(crate) fn parse_car_report(line: &str) -> Option<(Time, (String, String))> {
    let (time, rest) = parse_leading_time(line)?;
    let (junction, rest) = split_first_field(rest)?;
    let (car, rest) = split_first_field(rest)?;
    // Reject a line with extra words, because they could belong to the junction, the car or another
    // column.
    rest.is_empty()
        .then(|| (time, (junction.to_owned(), car.to_owned())))
}

/// Counts per minute: each car counts once on each junction where it was.
pub(crate) fn count_cars_per_junction(reports: Stream<(Time, (String, String))>) -> Stream<String> {
    let cars = reports.key_by(|(_, place)| place.clone()).window(
        "car",
        1,
        Windows::tumbling(MINUTE),
        |(time, _)| *time,
        || (),
        |(), _| (),
    );
    let counts = cars
        .map(|((junction, _), start, ())| (start, junction))
        .key_by(|(_, junction)| junction.clone())
        .window(
            "junction",
            1,
            Windows::tumbling(MINUTE),
            |(start, _)| *start,
            || 0u64,
            |count, _| *count += 1,
        );
    counts.map(|(junction, start, count)| {
        let cars = if count == 1 { "car" } else { "cars" };
        format!("{}  {junction} {count} {cars}", format_time(start + MINUTE))
    })
}

const MINUTE: Time = 60_000;
