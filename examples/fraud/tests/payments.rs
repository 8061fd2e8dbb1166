//! Command-line tests of the `fraud` binary, including invalid arguments.

use std::process::Output;

use example_support::cli;

fn fraud(arguments: &[&str]) -> Output {
    cli::output(env!("CARGO_BIN_EXE_fraud"), arguments)
}

/// The integers in the program's output, in order.
fn integers_in_output(output: &Output) -> Vec<u64> {
    let text = String::from_utf8_lossy(&output.stdout);
    let words = text.split(|letter: char| letter.is_whitespace() || ",:".contains(letter));
    words.filter_map(|word| word.parse().ok()).collect()
}

/// Payments, kills, rejected payments, how many of these had stolen cards, and the number of
/// payments with stolen cards.
const EXPECTED: [u64; 5] = [300_000, 2, 42, 36, 48];

#[test]
fn rejected_payments_match_sequential_reference_despite_process_kills() {
    for processes in ["1", "2"] {
        let run = fraud(&[
            "--payments",
            "300000",
            "--kills",
            "2",
            "--processes",
            processes,
        ]);
        assert_eq!(run.status.code(), Some(0), "{run:?}");
        assert_eq!(integers_in_output(&run), EXPECTED, "{run:?}");
    }
}

#[test]
fn wrong_arguments_are_refused() {
    for arguments in [["--payments", "0"], ["--processes", "9"], ["--own", "1"]] {
        assert_eq!(fraud(&arguments).status.code(), Some(2), "{arguments:?}");
    }
}
