//! Scales the size of long-running tests, which are small by default and full-size in CI's shards.

use std::env;
use std::ops::Div;

/// Returns `full` if `SOFTMETAL_TEST_SIZE` is `full`, and `small` if it is `small` or not set.
///
/// # Panics
///
/// For any other value of the variable.
pub fn sized<T>(small: T, full: T) -> T {
    let size = env::var_os("SOFTMETAL_TEST_SIZE").unwrap_or_default();
    match size.to_str() {
        Some("" | "small") => small,
        Some("full") => full,
        _ => panic!("SOFTMETAL_TEST_SIZE cannot be {size:?}: set it to small or full"),
    }
}

/// A number of seeds or cases: `full`, or a twentieth of it but at least one. See [`sized`].
pub fn cases<T: Copy + Ord + From<u8> + Div<Output = T>>(full: T) -> T {
    sized((full / T::from(20)).max(T::from(1)), full)
}
