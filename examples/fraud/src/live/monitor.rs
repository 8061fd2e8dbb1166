//! Monitoring: alerts for machines that are silent or exceed a limit, with the recent changes to
//! them.

use anyhow::{Context, Result};
use dataflow::{Joined, Stream, Time, Windows};
use serde::{Deserialize, Serialize};

use super::input::Clock;
use super::report::{Report, parse_number};
use super::text::normalize_line;
use super::time::format_time;

/// An alert.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Alert {
    time: Time,
    machine: String,
    text: String,
}

pub(crate) fn parse_limit(text: &str) -> Result<(String, f64)> {
    let (name, value) = text
        .split_once('=')
        .context("expected NAME=VALUE, such as cpu=90")?;
    let value = parse_number(value).with_context(|| format!("{value} is not a number"))?;
    Ok((normalize_line(name).into_owned(), value))
}

pub(crate) fn detect_alerts(
    reports: Stream<(Time, Report)>,
    limits: Vec<(String, f64)>,
    silent: Time,
    clock: Clock,
) -> Stream<String> {
    let (reports, for_silence) = reports.fork("silence");
    let (values, changes) = reports.split("changes", |(time, report)| {
        match parse_number(&report.value) {
            Some(value) => Ok((time, report, value)),
            None => Err((time, report)),
        }
    });
    let limit = move |name: &str| limits.iter().find(|(of, _)| of == name).map(|of| of.1);
    let averages = values
        .key_by(|(_, report, _)| (report.machine.clone(), report.name.clone()))
        .window(
            "average",
            1,
            Windows::tumbling(MINUTE),
            |(time, _, _)| *time,
            || (0.0, 0u32),
            |(sum, count), (_, _, value)| {
                *sum += value;
                *count += 1;
            },
        );
    let high = averages.flat_map(move |((machine, name), start, (sum, count)), alerts| {
        let average = sum / f64::from(count);
        if let Some(limit) = limit(&name).filter(|limit| average > *limit) {
            alerts.push(Alert {
                // Give the alert a timestamp just before the end of the window, or it would count
                // as a late record.
                time: start + MINUTE - 1,
                machine,
                text: format!("{name} is {average:.1}, more than {limit}"),
            });
        }
    });
    // Alerts about silence must not wait for the end of the current minute.
    let high = high.hold_watermark(0);
    let alerts = high.union(detect_silent_machines(for_silence, silent, clock));
    // Join each alert with the changes that were made to its machine in the preceding ten minutes.
    let explained = alerts.key_by(|alert| alert.machine.clone()).outer_join(
        "explain",
        1,
        changes.key_by(|(_, change)| change.machine.clone()),
        -10 * 60_000..=0,
        (
            |alert: &Alert| alert.time,
            |(time, _): &(Time, Report)| *time,
        ),
    );
    explained.flat_map(|one, answers| match one {
        Joined::Both(alert, (time, change)) => {
            let seconds = (alert.time + 1 - time) / 1_000;
            let change = format!("{} {}", change.name, change.value);
            answers.push(format!(
                "{}, {seconds} s after {change}",
                format_alert(&alert)
            ));
        }
        Joined::Left(alert) => answers.push(format_alert(&alert)),
        Joined::Right(_) => {}
    })
}

/// Emits an alert when a machine has been silent for this long, and another when it is back.
fn detect_silent_machines(
    reports: Stream<(Time, Report)>,
    silent: Time,
    clock: Clock,
) -> Stream<Alert> {
    let alert = |machine: &String, time, text: String| Alert {
        time,
        machine: machine.clone(),
        text,
    };
    in_time_order(reports)
        .key_by(|(_, machine)| machine.clone())
        .process(
            "silent",
            1,
            || (0, false),
            move |machine, (latest, gone), (time, _), context| {
                let last = clock.latest_plausible_time(context.watermark());
                if time > last && (1..=last).contains(latest) {
                    // Ignore a report with a future timestamp, which would suspend monitoring of
                    // the machine until that time.
                    return;
                }
                if *latest > last && time <= last {
                    context.delete_timer(*latest + silent);
                    (*latest, *gone) = (0, false);
                }
                // Detect a silence here too. When a file is read, the next report may arrive before
                // the silence timer has fired.
                if *latest > 0 && time >= *latest + silent && !std::mem::replace(gone, true) {
                    context.emit(alert(machine, *latest + silent, silence_message(*latest)));
                }
                if std::mem::take(gone) {
                    let seconds = time.saturating_sub(*latest) / 1_000;
                    context.emit(alert(machine, time, format!("is back after {seconds} s")));
                }
                context.delete_timer(*latest + silent);
                *latest = time.max(*latest);
                context.set_timer(*latest + silent);
            },
            move |machine, (latest, gone), time, context| {
                // Ignore timers that fire at the end of input, which does not mean that a machine
                // has gone silent.
                if context.watermark() < Time::MAX {
                    *gone = true;
                    context.emit(alert(machine, time, silence_message(*latest)));
                }
            },
        )
}

/// Returns the time and machine name of each report, sorted by time. Without sorting, a
/// future-dated report would look like the end of a silence.
fn in_time_order(reports: Stream<(Time, Report)>) -> Stream<(Time, String)> {
    let reports = reports.map(|(time, report)| (time, report.machine));
    reports.key_by(Clone::clone).process(
        "sort",
        1,
        || (),
        |_, (), report, context| {
            if report.0 > context.watermark() {
                context.set_timer(report.0);
            } else {
                context.emit(report);
                context.clear();
            }
        },
        |report, (), _, context| {
            context.emit(report.clone());
            context.clear();
        },
    )
}

fn silence_message(latest: Time) -> String {
    format!("is silent since {}", format_time(latest))
}

fn format_alert(alert: &Alert) -> String {
    let Alert {
        time,
        machine,
        text,
    } = alert;
    format!("{}  {machine} {text}", format_time(time + 1))
}

const MINUTE: Time = 60_000;
