//! Renders a run as HTML: a timeline of faults and operations per node, and the log.

use std::fmt::Write;
use std::time::Duration;

use html_escape::encode_double_quoted_attribute as escaped;

use crate::clients::{ClientOperation, Verdict};
use crate::run::{LogLine, Run};
use crate::schedule::Schedule;

/// Returns a self-contained HTML page for a run. It shows `command` as the way to reproduce it.
pub fn html_report(run: &Run, schedule: &Schedule, nodes: usize, command: &str) -> String {
    let mut page = format!("{HEAD}<h1>{}</h1>\n", escaped(&run.summary()));
    let _ = writeln!(page, "<p>Again: <code>{}</code></p>", escaped(command));
    let contradicting = match &run.verdict {
        Some(Verdict::NotLinearizable { operations, .. }) => &operations[..],
        _ => &[],
    };
    if !contradicting.is_empty() {
        page += "<ol>\n";
        for answer in contradicting {
            let _ = writeln!(page, "<li>{}", escaped(&answer.to_string()));
        }
        page += "</ol>\n";
    }
    let position = |from: u64, to: u64| {
        let share = |time: u64| 100.0 * seconds(time.min(run.length)) / seconds(run.length.max(1));
        let (left, right) = (share(from), share(to));
        format!("left:{left:.3}%;width:{:.3}%", right - left)
    };
    page += "<div class=lanes>\n";
    for node in 0..nodes {
        let _ = write!(page, "<div class=lane><b>n{node}</b>");
        let hits = schedule
            .0
            .iter()
            .filter(|scheduled| scheduled.scope().links.ports().any(|port| port == node));
        for scheduled in hits {
            let during = &scheduled.scope().during;
            let _ = write!(
                page,
                "<i class=trouble style=\"{}\" title=\"{}\"></i>",
                position(during.start, during.end),
                escaped(&scheduled.to_string())
            );
        }
        for answer in run.operations.iter().filter(|answer| answer.node == node) {
            let class = if contradicting.contains(answer) {
                "bad"
            } else {
                "asked"
            };
            write_operation_bar(&mut page, class, &position(answer.from, answer.to), answer);
        }
        page += "</div>\n";
    }
    page += "<div class=axis>";
    for second in 0..=run.length / SECOND {
        let _ = write!(
            page,
            "<span style=\"{}\">{second}</span>",
            position(second * SECOND, second * SECOND)
        );
    }
    page += "</div>\n</div>\n";
    write_log_table(
        &mut page,
        run.lines.iter().filter(|line| !line.is_client_event),
    );
    page += "<details><summary>All lines, with what clients asked and were answered</summary>\n";
    write_log_table(&mut page, run.lines.iter());
    page + "</details>\n</html>\n"
}

fn write_log_table<'a>(page: &mut String, lines: impl Iterator<Item = &'a LogLine>) {
    *page += "<table>\n";
    for line in lines {
        let source = line
            .node
            .map_or_else(String::new, |node| format!("n{node}"));
        let class = if line.node.is_none() {
            " class=trouble"
        } else {
            ""
        };
        let _ = writeln!(
            page,
            "<tr{class}><td>{:.3}<td>{source}<td>{}",
            seconds(line.at),
            escaped(&line.text)
        );
    }
    *page += "</table>\n";
}

fn write_operation_bar(page: &mut String, class: &str, position: &str, answer: &ClientOperation) {
    let text = answer.to_string();
    let title = escaped(&text);
    let _ = write!(
        page,
        "<i class={class} style=\"{position}\" title=\"{title}\"></i>"
    );
}

fn seconds(nanoseconds: u64) -> f64 {
    Duration::from_nanos(nanoseconds).as_secs_f64()
}

const SECOND: u64 = 1_000_000_000;

const HEAD: &str = "<!doctype html>
<html lang=en><meta charset=utf-8><title>cluster</title>
<style>
body{font:14px sans-serif;margin:1em 2em}
h1{font-size:1.3em}
code{background:#eee;padding:.1em .3em}
.lanes{margin:1em 0 2em 2em}
.lane{position:relative;height:2.4em;border-top:1px solid #ccc}
.lane b{position:absolute;left:-2em}
i{position:absolute;min-width:2px}
i.trouble{top:0;height:100%;background:#e8d8a8}
i.asked{top:.7em;height:1em;background:#4a80b5}
i.bad{top:.2em;height:2em;background:#d22;min-width:5px;z-index:1}
.axis{position:relative;height:1.5em;border-top:1px solid #ccc}
.axis span{position:absolute}
summary{margin:1.5em 0 .5em;cursor:pointer}
td{padding:0 .8em 0 0;vertical-align:top;white-space:pre-wrap;font-family:monospace}
tr.trouble{background:#e8d8a8}
</style>
";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guest_output_is_html_escaped() {
        let answer = |node, to| ClientOperation {
            node,
            from: SECOND,
            to,
            text: "read <x>: \"1\"".to_owned(),
        };
        let run = Run {
            was_aborted: false,
            lines: vec![LogLine {
                at: 5,
                node: Some(0),
                text: "<script>alert(1)</script> & more".to_owned(),
                is_client_event: false,
            }],
            operations: vec![answer(0, 2 * SECOND), answer(1, SECOND)],
            verdict: Some(Verdict::NotLinearizable {
                operations: vec![answer(1, SECOND)],
                why: None,
            }),
            failures: Vec::new(),
            counters: Default::default(),
            length: 4 * SECOND,
        };
        let schedule = Schedule::parse("cut n1 @1+2").unwrap();
        let page = html_report(&run, &schedule, 2, "cluster 'a<b'");
        assert!(!page.contains("<script") && page.contains("&lt;script"));
        assert!(page.contains("'a&lt;b'") && page.contains("read &lt;x&gt;: &quot;1&quot;"));
        assert_eq!(page.matches("class=bad").count(), 1);
        assert_eq!(page.matches("class=asked").count(), 1);
        assert!(
            page.contains("left:25.000%;width:50.000%\" title=\"cut n1 @1+2"),
            "{page}"
        );
    }
}
