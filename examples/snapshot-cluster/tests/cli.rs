//! Runs the example as a user would.

use example_support::demo::Ports;
use example_support::demo_tests::{Running, assert_cleans_up_when_interrupted, assert_timeline};

const PROGRAM: &str = env!("CARGO_BIN_EXE_snapshot-cluster");

#[test]
fn money_survives_a_branch() {
    let (restored, correct) = ("from snapshot 1", "which is correct");
    let texts = [
        "KILLS", restored, restored, restored, correct, correct, correct, "OK",
    ];
    assert_timeline(PROGRAM, &texts);
}

#[test]
#[ignore = "long test"]
fn long_money_survives_100_branches() {
    (0..100).for_each(|_| money_survives_a_branch());
}

#[test]
fn interrupted_demo_leaves_nothing() {
    assert_cleans_up_when_interrupted(PROGRAM, "begins");
}

#[test]
fn separate_branches_resume_and_a_wrong_balance_fails_the_check() {
    let (directory, mut ports) = (tempfile::tempdir().unwrap(), Ports::default());
    let addresses = [(); 2].map(|()| ports.reserve().unwrap()).join(" ");
    let start = |index: usize, options: &str| {
        let arguments = format!("branch --index {index} --data {index} {options} {addresses}");
        Running::start(PROGRAM, directory.path(), &arguments)
    };
    let expect = |mut branch: Running, code, text: &str| {
        let (ended, printed) = branch.finish();
        assert!(ended == Some(code) && printed.contains(text), "{printed}");
    };
    // In 7 rounds each branch pays each amount once, so 252 rounds leave the balances unchanged.
    for branch in [0, 1].map(|index| start(index, "--rounds 252")) {
        expect(branch, 0, "ends with 1000,");
    }
    // Both continue from snapshot 2, in which the second branch has not begun with 999.
    let [first, second] = [
        start(0, "--rounds 259"),
        start(1, "--rounds 259 --opening 999"),
    ];
    expect(first, 0, "from snapshot 2");
    expect(second, 1, "the balance is 1000, but it should be 999");
}
