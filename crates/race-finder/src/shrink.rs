//! Reduces a list while a property holds.

/// Removes as many elements of `all` as possible while `holds` returns true, which it must for the
/// whole list; each remaining element is necessary. Stops after `tries` calls.
///
/// This is delta debugging (Zeller and Hildebrandt, 2002), which removes smaller and smaller parts.
///
/// ```
/// let needed = |some: &[u32]| some.contains(&17) && some.contains(&80);
/// let mut tries = 0;
/// let left = race_finder::shrink((0..200).collect(), 1000, |some| { tries += 1; needed(some) });
/// assert_eq!(left, [17, 80]);
/// assert!(tries < 100);
/// ```
pub fn shrink<T: Clone>(
    mut all: Vec<T>,
    tries: usize,
    mut holds: impl FnMut(&[T]) -> bool,
) -> Vec<T> {
    let mut left = tries;
    let mut holds = |some: &[T]| {
        left = left.checked_sub(1)?;
        Some(holds(some))
    };
    let mut part = all.len();
    while part > 0 {
        let mut at = 0;
        let mut has_shrunk = false;
        while at < all.len() {
            let end = (at + part).min(all.len());
            let rest = [&all[..at], &all[end..]].concat();
            match holds(&rest) {
                Some(true) => (all, has_shrunk) = (rest, true),
                Some(false) => at = end,
                None => return all,
            }
        }
        // An element may have been necessary only because of another that has been removed since.
        if part > 1 || !has_shrunk {
            part /= 2;
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shrunk_set_is_minimal() {
        // 9 is necessary as long as 3 is present.
        let holds = |some: &[u32]| some.contains(&5) && (!some.contains(&3) || some.contains(&9));
        assert_eq!(shrink((0..10).collect(), 100, holds), [5]);
        assert_eq!(shrink(vec![1, 2], 100, |_| true), [0_u32; 0]);
        assert_eq!(shrink(vec![1, 2, 3], 2, |some| some.len() > 2), [1, 2, 3]);
    }
}
