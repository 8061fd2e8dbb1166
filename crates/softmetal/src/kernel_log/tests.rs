use super::reports::Message;
use super::*;

/// `/dev/kmsg` of Debian's 6.12 while a module commits one fault after another. Between some of
/// them, the kernel notes a write to `drop_caches`.
const LOG: &str = include_str!("../../tests/data/linux-6.12.kmsg");
const KINDS: [Kind; 7] = [
    Kind::HungTask,
    Kind::Lockup,
    Kind::Warning,
    Kind::Bug,
    Kind::Oops,
    Kind::Oops,
    Kind::Sanitizer,
];

fn messages(log: &str) -> Vec<Message> {
    log.lines()
        .flat_map(|record| Message::from_record(record).unwrap().1)
        .collect()
}

fn reports(messages: Vec<Message>) -> Vec<Report> {
    let mut classifier = Classifier::default();
    for message in messages {
        classifier.push(message);
    }
    classifier.flush();
    classifier.take_reports()
}

fn kinds(messages: Vec<Message>) -> Vec<Kind> {
    reports(messages).iter().map(|report| report.kind).collect()
}

fn lines(messages: &[Message]) -> Vec<String> {
    messages.iter().map(Message::to_string).collect()
}

/// Sources that have received the log from two consoles.
fn after_console_output() -> Sources {
    let mut sources = Sources::default();
    for record in LOG.lines() {
        let text = lines(&messages(record)).join("\r\n") + "\r\n";
        sources.push_console(text.repeat(2).as_bytes());
    }
    sources
}

fn merged(mut sources: Sources) -> Vec<Message> {
    sources.advance(Duration::MAX);
    sources.take_messages()
}

#[test]
fn reports_are_whole_and_have_no_other_lines() {
    assert_eq!(kinds(messages(LOG)), KINDS);
    let mut expected = messages(LOG);
    expected.retain(|line| {
        !line.text.starts_with("m: ")
            && !line.text.contains("drop_caches")
            && !line.text.starts_with("kfence: ")
    });
    let found: Vec<_> = reports(messages(LOG))
        .into_iter()
        .flat_map(|report| report.messages)
        .collect();
    assert_eq!(lines(&found), lines(&expected));
}

#[test]
fn reports_without_pauses_stay_apart() {
    let at_once = messages(LOG)
        .into_iter()
        .map(|line| Message { time_us: 1, ..line });
    assert_eq!(kinds(at_once.collect()), KINDS);
}

#[test]
fn console_alone_gives_the_same_reports() {
    assert_eq!(kinds(merged(after_console_output())), KINDS);
}

#[test]
fn console_stands_in_for_missing_and_late_records() {
    let records: Vec<_> = LOG.lines().collect();
    for (missing, is_late) in [
        (0..0, false),
        (0..0, true),
        (40..90, false),
        (90..records.len(), false),
    ] {
        let mut sources = after_console_output();
        sources.advance(if is_late {
            Duration::MAX
        } else {
            Duration::ZERO
        });
        for (index, record) in records.iter().enumerate() {
            if index == missing.end {
                sources.push_status(&format!("lost {}", messages(record)[0].time_us));
            }
            if !missing.contains(&index) {
                sources.push_status(&format!("record {record}"));
            }
        }
        assert_eq!(
            lines(&merged(sources)),
            lines(&messages(LOG)),
            "{missing:?}"
        );
    }
}

#[test]
fn text_of_processes_is_no_report() {
    let mut sources = after_console_output();
    for record in LOG.lines() {
        sources.push_status(&format!("record 8{}", &record[1..]));
    }
    assert_eq!(kinds(merged(sources)), []);
    let mut sources = after_console_output();
    sources.advance(Duration::from_secs(2));
    assert!(sources.take_flush_request() && !sources.take_flush_request());
    sources.push_status("end 0");
    assert_eq!(kinds(merged(sources)), []);
    assert_eq!(
        kinds(vec![Message::from_console(
            b"[    1.000000] Oops: 0002 [#1] SMP"
        )]),
        []
    );
}

/// These reports need other configurations or versions of Linux, so only their headings are here.
#[test]
fn other_headings_are_classified() {
    for (heading, kind) in [
        (
            "BUG: KASAN: slab-out-of-bounds in f+0x1/0x9",
            Kind::Sanitizer,
        ),
        ("BUG: KCSAN: data-race in f / g", Kind::Sanitizer),
        ("UBSAN: shift-out-of-bounds in m.c:1:2", Kind::Sanitizer),
        (
            "WARNING: possible circular locking dependency detected",
            Kind::Locking,
        ),
        ("[ BUG: Invalid wait context ]", Kind::Locking),
        ("WARNING: suspicious RCU usage", Kind::Warning),
        (
            "rcu: INFO: rcu_preempt self-detected stall on CPU",
            Kind::Lockup,
        ),
        ("BUG kmalloc-8 (Not tainted): Poison overwritten", Kind::Bug),
        (
            "general protection fault, maybe for address 0x1: 0000 [#1] SMP",
            Kind::Oops,
        ),
    ] {
        assert_eq!(
            kinds(messages(&format!("3,0,1,-;{heading}\n4,1,2,-;Call Trace:"))),
            [kind]
        );
    }
    for advice in [
        "WARNING: Unprivileged eBPF is enabled",
        "m: DEBUG: slot 0001 [#1]",
    ] {
        assert_eq!(kinds(messages(&format!("4,0,1,-;{advice}"))), []);
    }
}

#[test]
fn slab_report_keeps_the_diagnosis_above_its_ruler() {
    let log = "3,0,1,-;[Right Redzone overwritten]\n3,1,2,-;====================\n\
        3,2,3,-;BUG kmalloc-8 (Not tainted): Object corrupt";
    assert_eq!(reports(messages(log))[0].messages, messages(log));
}

#[test]
fn prefixes_and_escapes_are_decoded() {
    let line = Message::from_console(b"[   12.000034][  T123] text\r");
    assert_eq!(line.to_string(), "[   12.000034] text");
    assert_eq!(messages(r"6,0,1,-;\xc3\xa4\x5cx41\x1b\x")[0].text, r"ä\x41");
}

#[test]
fn rejected_modules_are_named() {
    for text in [
        "m: disagrees about version of symbol module_layout",
        "module m: .gnu.linkonce.this_module section size must match",
        "failed to validate module [m] BTF: -22",
    ] {
        assert_eq!(modules::rejected_module(text), Some("m"));
    }
    assert!(
        messages(LOG)
            .iter()
            .all(|line| modules::rejected_module(&line.text).is_none())
    );
}
