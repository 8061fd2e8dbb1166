//! The measurements as a table.

use anyhow::Result;
use comfy_table::{CellAlignment, Table, presets};

use super::clients::ClientHistory;
use super::costs::{Costs, traffic};
use super::side::HostProcess;
use vm_failover::{Event, Traffic};

/// A failure and the host that took over; times in microseconds since 1970.
#[derive(Clone, Debug)]
pub(crate) struct Takeover {
    pub(crate) at: u64,
    pub(crate) lost: String,
    pub(crate) goes_on: String,
    /// When the other host noticed the silence, if it waited for that.
    pub(crate) noticed: Option<u64>,
    pub(crate) live: u64,
}

impl Takeover {
    /// Waits until `winner` leads alone after the failure of `loser` at `at`.
    pub(crate) fn of(at: u64, loser: &HostProcess, winner: &mut HostProcess) -> Result<Self> {
        let (noticed, ()) = winner.wait(|what| (*what == Event::Silent).then_some(()))?;
        // A host that followed must first replay the rest of the log.
        let followed = winner.follows;
        let (live, ()) = winner.wait(|what| match what {
            Event::Live { .. } => Some(()),
            Event::Decided { won: true } if !followed => Some(()),
            _ => None,
        })?;
        Ok(Self {
            // A busy host may be considered lost before it is killed.
            at: at.min(noticed),
            lost: loser.name.clone(),
            goes_on: winner.name.clone(),
            noticed: Some(noticed),
            live,
        })
    }

    /// The longest interval without an answer for any client that began or ended between the
    /// failure and shortly after the takeover.
    pub(crate) fn pause(&self, seen: &ClientHistory) -> Option<(u64, u64)> {
        let mut times: Vec<_> = seen.answers.iter().map(|answer| answer.answered).collect();
        times.sort_unstable();
        let gaps = times.windows(2).map(|pair| (pair[0], pair[1]));
        let around = gaps.filter(|(from, to)| *to > self.at && *from < self.live + AFTERMATH);
        around.max_by_key(|(from, to)| to - from)
    }
}

/// How long after a takeover a pause is still attributed to it, in microseconds.
const AFTERMATH: u64 = 1_000_000;

/// Each failure, and the cost of replication.
pub(crate) fn table(
    seen: &ClientHistory,
    takeovers: &[Takeover],
    sides: &[HostProcess],
    is_busy: bool,
) -> Table {
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    table.set_header(["what", "figure"]);
    let mut row = |what: String, figure: String| {
        table.add_row([what, figure]);
    };
    for takeover in takeovers {
        let Takeover { lost, goes_on, .. } = takeover;
        let after = |time: u64| milliseconds(time.saturating_sub(takeover.at));
        if let Some(noticed) = takeover.noticed {
            row(
                format!("host {goes_on} noticed the loss of {lost} after"),
                after(noticed),
            );
        }
        row(
            format!("host {goes_on} took over from {lost} after"),
            after(takeover.live),
        );
        row(
            "longest time without an answer".to_owned(),
            takeover
                .pause(seen)
                .map_or_else(|| "-".to_owned(), |(from, to)| milliseconds(to - from)),
        );
    }
    let mut latencies: Vec<_> = seen
        .answers
        .iter()
        .map(|answer| answer.answered.saturating_sub(answer.asked))
        .collect();
    row("answers".to_owned(), seen.answers.len().to_string());
    row("connections aborted".to_owned(), seen.given_up.to_string());
    row(
        "response time, median and p99".to_owned(),
        quantiles(&mut latencies),
    );
    let reports = sides.iter().flat_map(|side| &side.reports);
    let traffic: Vec<_> = reports.filter_map(traffic).map(|(_, it)| it).collect();
    let all = |of: fn(&Traffic) -> &Vec<u32>| -> Vec<u64> {
        let values = traffic.iter().flat_map(|traffic| of(traffic));
        values.map(|&value| value.into()).collect()
    };
    row(
        "delay of output, median and p99".to_owned(),
        quantiles(&mut all(|traffic| &traffic.held_us)),
    );
    row(
        "lag of the backup, median and p99".to_owned(),
        quantiles(&mut all(|traffic| &traffic.lag_us)),
    );
    // Excludes the boot, which is a different workload.
    let since = seen.answers.iter().map(|answer| answer.answered).min();
    let since = since.unwrap_or(u64::MAX);
    let [alone, paired] = [false, true].map(|replicated| Costs::of(sides, replicated, since));
    if paired.instructions > 0.0 {
        row(
            "log per 1,000 instructions, without payload".to_owned(),
            format!("{:.3} bytes", paired.log_density()),
        );
        let rate = |bytes| format!("{:.2} Mbit/s", paired.megabits(bytes));
        row("log with payload".to_owned(), rate(paired.log_bytes));
        if paired.state_bytes > 0.0 {
            row(
                "checkpoints, sent instead of the log".to_owned(),
                rate(paired.state_bytes),
            );
        }
        row(
            "time the guest waited for its backup".to_owned(),
            format!("{:.1} %", 100.0 * paired.waited / paired.seconds),
        );
    }
    if is_busy && alone.instructions > 0.0 && paired.instructions > 0.0 {
        row(
            "extra processor time per instruction".to_owned(),
            format!("{:.1} %", paired.slowdown(&alone)),
        );
    }
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table
}

fn quantiles(microseconds: &mut [u64]) -> String {
    microseconds.sort_unstable();
    let at = |percent: usize| {
        let index = (microseconds.len() * percent / 100).min(microseconds.len().saturating_sub(1));
        microseconds
            .get(index)
            .map_or_else(|| "-".to_owned(), |value| milliseconds(*value))
    };
    format!("{}, {}", at(50), at(99))
}

#[expect(clippy::cast_precision_loss, reason = "shown to a tenth")]
fn milliseconds(microseconds: u64) -> String {
    format!("{:.1} ms", microseconds as f64 / 1e3)
}
