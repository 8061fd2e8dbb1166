//! The timeline as an HTML page: one row per host, and one for the clients' answers.

use std::fmt::Write;

use html_escape::encode_double_quoted_attribute as escaped;

use super::clients::ClientHistory;
use super::side::HostProcess;
use super::table::Takeover;
use crate::report::Report;
use vm_failover::Event;

/// Creates a self-contained page. Every element has a tooltip.
pub(crate) fn timeline(
    seen: &ClientHistory,
    takeovers: &[Takeover],
    sides: &[HostProcess],
) -> String {
    let reports = sides.iter().flat_map(|side| &side.reports);
    let answers = seen.answers.iter().map(|answer| answer.answered);
    let times = || {
        reports
            .clone()
            .map(|report| report.at)
            .chain(answers.clone())
    };
    let scale = Scale {
        from: times().min().unwrap_or(0),
        to: times().max().unwrap_or(0),
    };
    let height = ROW * (sides.len() + 2);
    let mut page = format!(
        "{HEAD}<svg viewBox=\"0 0 {} {height}\" width=\"100%\">\n",
        LEFT + WIDTH + 20
    );
    for (row, side) in sides.iter().enumerate() {
        host(&mut page, &scale, row * ROW, side);
    }
    clients(&mut page, &scale, sides.len() * ROW, seen, takeovers);
    seconds(&mut page, &scale, (sides.len() + 1) * ROW);
    page.push_str("</svg>\n</html>\n");
    page
}

struct Scale {
    from: u64,
    to: u64,
}

impl Scale {
    fn x(&self, at: u64) -> usize {
        let span = (self.to - self.from).max(1);
        let along = at.clamp(self.from, self.to) - self.from;
        LEFT + usize::try_from(along * WIDTH as u64 / span).unwrap_or(0)
    }
}

fn host(page: &mut String, scale: &Scale, top: usize, side: &HostProcess) {
    label(page, top, &format!("host {}", side.name));
    let mut since = side.reports.first().map_or(scale.to, |report| report.at);
    let mut state = if side.follows || side.is_member {
        "follows"
    } else {
        "leads"
    };
    for report in &side.reports {
        let next = match report.what {
            Event::Live { .. } => "leads",
            // A halted cluster member starts again as a follower.
            Event::Halted if side.is_member => "follows",
            Event::Halted => "halted",
            _ => continue,
        };
        bar(page, scale, top, (since, report.at), state);
        (since, state) = (report.at, next);
    }
    let end = side.killed_at.unwrap_or(scale.to);
    bar(page, scale, top, (since, end), state);
    for report in &side.reports {
        if let Some(words) = words(report) {
            mark(page, scale, top, report.at, &words);
        }
    }
    if let Some(at) = side.killed_at {
        mark(page, scale, top, at, "killed");
    }
}

/// The text of a marker.
fn words(report: &Report) -> Option<String> {
    Some(match &report.what {
        Event::Listens(_) | Event::Traffic(_) => return None,
        Event::Copied { pause_us, bytes } => format!(
            "copied {} MB to a backup; the guest was paused for {} ms",
            bytes / 1_000_000,
            pause_us / 1_000
        ),
        Event::Paired { .. } => "output waits for the backup from now on".to_owned(),
        Event::Restored => "continues from a copy of the guest".to_owned(),
        Event::Joins => "a backup joins".to_owned(),
        Event::Silent => "receives nothing from the other host".to_owned(),
        Event::Decided { won: true } => "the arbiter lets it continue".to_owned(),
        Event::Decided { won: false } => "the arbiter makes it halt".to_owned(),
        Event::Live { .. } => "has replayed the log, and leads".to_owned(),
        Event::Halted => "halts".to_owned(),
        Event::Flipped => "a register of its guest is changed".to_owned(),
        Event::Diverged(why) => format!("the backup differs: {}", escaped(why)),
    })
}

fn clients(
    page: &mut String,
    scale: &Scale,
    top: usize,
    seen: &ClientHistory,
    takeovers: &[Takeover],
) {
    label(page, top, "answers");
    for takeover in takeovers {
        if let Some(pause) = takeover.pause(seen) {
            bar(page, scale, top, pause, "no client had an answer");
        }
    }
    // Answers at the same pixel share one line.
    let mut places: Vec<_> = seen.answers.iter().map(|it| scale.x(it.answered)).collect();
    places.sort_unstable();
    places.dedup();
    page.push_str("<path class=answer d=\"");
    for x in places {
        let _ = write!(page, "M{x} {}v{}", top + 6, ROW - 12);
    }
    page.push_str("\"/>\n");
}

fn seconds(page: &mut String, scale: &Scale, top: usize) {
    for second in 0..=(scale.to - scale.from) / 1_000_000 {
        let x = scale.x(scale.from + second * 1_000_000);
        let _ = writeln!(page, "<text x={x} y={}>{second} s</text>", top + 20);
    }
}

fn label(page: &mut String, top: usize, text: &str) {
    let _ = writeln!(page, "<text x=4 y={}>{text}</text>", top + 20);
}

fn bar(page: &mut String, scale: &Scale, top: usize, (from, to): (u64, u64), what: &str) {
    if from >= to {
        return;
    }
    let (x, end) = (scale.x(from), scale.x(to));
    let class = what.split(' ').next().unwrap_or(what);
    let _ = writeln!(
        page,
        "<rect class={class} x={x} y={} width={} height={}><title>{what} for {} ms</title></rect>",
        top + 4,
        (end - x).max(1),
        ROW - 8,
        (to - from) / 1_000
    );
}

fn mark(page: &mut String, scale: &Scale, top: usize, at: u64, words: &str) {
    let _ = writeln!(
        page,
        "<circle cx={} cy={} r=5><title>{} ms: {words}</title></circle>",
        scale.x(at),
        top + ROW / 2,
        at.saturating_sub(scale.from) / 1_000
    );
}

const LEFT: usize = 80;
const WIDTH: usize = 1_400;
const ROW: usize = 32;
const HEAD: &str = "<!doctype html>
<html lang=en><meta charset=utf-8><title>a guest and its hosts</title>
<style>
text { font: 13px sans-serif }
.follows { fill: #cde }
.leads { fill: #7b7 }
.nobody { fill: #d55 }
.halted { fill: #eee }
.answer { stroke: #345; stroke-width: 1 }
circle { fill: #222 }
</style>
<p>Point at a bar or a dot to see what it is.</p>
";
