//! All tests in one program, so that what they share is compiled once.

mod brute_force;
mod cycle;
mod published_histories;
mod timeline;
mod unique_writes;
mod verify;

/// The number of random histories per test. Override it with `LINEARIZABILITY_CASES`.
fn cases() -> u32 {
    let cases = std::env::var("LINEARIZABILITY_CASES").ok();
    cases.map_or_else(
        || test_support::cases(10_000),
        |cases| cases.parse().expect("a number of cases"),
    )
}
