//! The search as its users start it.

/// An Ethernet broadcast with the payload "BUG".
const FOUND: &str = "ff ff ff ff ff ff 52 54 00 00 00 09 08 00 42 55 47";

fn run(arguments: &[&str]) -> (Option<i32>, String) {
    example_support::cli::run(env!("CARGO_BIN_EXE_driver-fuzzer"), arguments)
}

#[test]
fn planted_bugs_trigger_only_on_their_frame() {
    // The kernel itself detects neither planted bug.
    for (fault, what) in [
        ("use-after-free", "freed memory is read: byte 8 of 64"),
        ("out-of-bounds", "right behind an object of 40 bytes"),
    ] {
        let (code, text) = run(&["--frame", FOUND, "--fault", fault]);
        assert!(
            text.contains(what) && text.contains("planted_fault"),
            "{text}"
        );
        assert_eq!(code, Some(0));
    }
    let (code, text) = run(&["--runs", "200"]);
    assert!(text.contains("no frame triggered"), "{text}");
    assert_eq!(code, Some(1));
}

#[test]
fn malformed_frame_is_rejected() {
    for (frame, why) in [
        ("12 3", "pairs of hexadecimal digits"),
        ("1234", "14 to 1514 bytes"),
    ] {
        let (code, text) = run(&["--frame", frame]);
        assert!(code == Some(2) && text.contains(why), "{text}");
    }
}
