//! Runs the example as a user would, with short simulations.

use example_support::cli::succeed;

const PROGRAM: &str = env!("CARGO_BIN_EXE_election-sweep");

#[test]
fn sweep_has_a_row_for_each_timeout() {
    let printed = succeed(PROGRAM, &["--steps", "1000", "--crashes", "2"]);
    assert!(
        printed.contains(" 1 ms ") && printed.contains(" 5 ms "),
        "{printed}"
    );
}
