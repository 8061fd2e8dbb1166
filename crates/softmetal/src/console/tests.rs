use super::*;

#[test]
fn a_text_split_over_writes_is_found() {
    let mut console = Console::new();
    console.write_all(b"softmetal: user sp").unwrap();
    assert!(!console.has_printed("user space"));
    console.write_all(b"ace is up\n").unwrap();
    assert!(console.has_printed("user space"));
}

#[test]
fn an_awaited_text_is_found_before_much_else() {
    let mut console = Console::new();
    console.give_way();
    console.await_text("the first file");
    let mut output = console.line(Line::Output);
    output.mute(false);
    output.write_all(b"the first f").unwrap();
    // What another line prints does not come between.
    console.write_all(b"softmetal").unwrap();
    assert!(!console.has_printed("the first file"));
    output.printed().note(Line::Output, b"ile\n");
    output
        .printed()
        .note(Line::Output, &vec![b'x'; 3 * RECENT_MAX]);
    output.printed().note(Line::Output, b"x");
    assert!(console.has_printed("the first file"));
    assert!(!console.has_printed("file\n"), "no longer there");
}

#[test]
fn commands_at_a_terminal_have_the_console() {
    let console = Console::new();
    console.show_commands();
    let mut printed = console.printed();
    let mut shown = |bytes: &[u8]| {
        printed.note(Line::Console, bytes);
        printed.shown(bytes)
    };
    let line = format!("{READY}\r\n");
    assert_eq!(shown(b"[ 0.0] Linux\r\n"), 0);
    assert_eq!(shown(&line.as_bytes()[..20]), 0);
    let rest = [&line.as_bytes()[20..], b"ls"].concat();
    assert_eq!(shown(&rest), 2);
    assert_eq!(shown(b"a.txt"), 5);
    drop(printed);
    console.end_commands();
    assert_eq!(console.printed().shown(b"Power down"), 0);
    assert!(console.last_lines().ends_with("lsa.txt"));
}

#[test]
fn commands_have_the_bytes_that_they_wrote() {
    let mut text = Text::default();
    let parts: [&[u8]; 4] = [b"a\r", b"\nb\r\r", b"\n\r\r\nc", b"\rd"];
    let own = parts.map(|part| text.as_written(part)).concat();
    assert_eq!(own, b"a\nb\r\n\r\nc\rd");
}
