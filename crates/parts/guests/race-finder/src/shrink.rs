//! Minimizes a failing input by delta debugging.

/// Removes as many elements of `items` as possible while keeping `predicate` true. The predicate
/// must hold for the full list, and is called at most `tries` times. Unless that limit is reached,
/// every remaining element is necessary.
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
    mut items: Vec<T>,
    tries: usize,
    mut predicate: impl FnMut(&[T]) -> bool,
) -> Vec<T> {
    let mut remaining = tries;
    let mut predicate = |subset: &[T]| {
        remaining = remaining.checked_sub(1)?;
        Some(predicate(subset))
    };
    let mut chunk_size = items.len();
    while chunk_size > 0 {
        let mut at = 0;
        let mut has_shrunk = false;
        while at < items.len() {
            let end = (at + chunk_size).min(items.len());
            let rest = [&items[..at], &items[end..]].concat();
            match predicate(&rest) {
                Some(true) => (items, has_shrunk) = (rest, true),
                Some(false) => at = end,
                None => return items,
            }
        }
        // Repeat the single-element pass until nothing changes, because removing one element can
        // make another element unnecessary.
        if chunk_size > 1 || !has_shrunk {
            chunk_size /= 2;
        }
    }
    items
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shrinking_returns_a_minimal_failing_subset() {
        // The predicate requires 5. It also requires 9, but only while 3 is in the subset.
        let predicate =
            |subset: &[u32]| subset.contains(&5) && (!subset.contains(&3) || subset.contains(&9));
        assert_eq!(shrink((0..10).collect(), 100, predicate), [5]);
        assert_eq!(shrink(vec![1, 2], 100, |_| true), [0_u32; 0]);
        assert_eq!(
            shrink(vec![1, 2, 3], 2, |subset| subset.len() > 2),
            [1, 2, 3]
        );
    }
}
