use super::*;

#[test]
fn console_finds_text_split_across_writes() {
    let mut console = Console::new();
    console.write_all(b"softmetal: user sp").unwrap();
    assert!(!console.has_printed("user space"));
    console.write_all(b"ace is up\n").unwrap();
    assert!(console.has_printed("user space"));
}

#[test]
fn watched_text_survives_buffer_trim() {
    let mut console = Console::new();
    console.reserve_stdout();
    console.watch_for("the first file");
    let mut output = console.for_channel(Channel::Output);
    output.mute(false);
    output.write_all(b"the first f").unwrap();
    // Write to another channel in the middle of the watched text. The text must still be found.
    console.write_all(b"softmetal").unwrap();
    assert!(!console.has_printed("the first file"));
    output
        .state()
        .record_recent_output(Channel::Output, b"ile\n");
    output
        .state()
        .record_recent_output(Channel::Output, &vec![b'x'; 3 * RECENT_MAX]);
    output.state().record_recent_output(Channel::Output, b"x");
    assert!(console.has_printed("the first file"));
    assert!(!console.has_printed("file\n"), "no longer there");
}

#[test]
fn quiet_console_hides_kernel_messages() {
    let console = Console::new();
    console.show_commands();
    let mut state = console.state();
    let mut visible_length = |bytes: &[u8]| {
        state.record_recent_output(Channel::Console, bytes);
        state.visible_length(bytes)
    };
    let line = format!("{READY}\r\n");
    assert_eq!(visible_length(b"[ 0.0] Linux\r\n"), 0);
    assert_eq!(visible_length(&line.as_bytes()[..20]), 0);
    let rest = [&line.as_bytes()[20..], b"ls"].concat();
    assert_eq!(visible_length(&rest), 2);
    assert_eq!(visible_length(b"a.txt"), 5);
    drop(state);
    console.mark_command_exited();
    assert_eq!(console.state().visible_length(b"Power down"), 0);
    assert!(console.last_lines().ends_with("lsa.txt"));
}

#[test]
fn strips_tty_carriage_returns() {
    let mut text = ChannelBuffer::default();
    let parts: [&[u8]; 4] = [b"a\r", b"\nb\r\r", b"\n\r\r\nc", b"\rd"];
    let stripped = parts.map(|part| text.strip_tty_cr(part)).concat();
    assert_eq!(stripped, b"a\nb\r\n\r\nc\rd");
}
