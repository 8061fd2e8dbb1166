//! Code coverage of the guest.

/// Records which pairs of basic blocks ran directly after each other. Their counts are ignored,
/// because timers change them.
pub(crate) struct Seen(Box<[bool; 1 << 16]>);

impl Default for Seen {
    fn default() -> Self {
        Self(Box::new([false; 1 << 16]))
    }
}

impl Seen {
    /// Adds the counts of a run. Returns whether there was a new pair.
    pub(crate) fn add(&mut self, edges: &[u8; 1 << 16]) -> bool {
        let mut is_new = false;
        // Most counts are 0, so eight are checked at a time.
        for (edges, seen) in edges
            .as_chunks::<8>()
            .0
            .iter()
            .zip(self.0.as_chunks_mut::<8>().0)
        {
            if *edges == [0; 8] {
                continue;
            }
            for (&count, seen) in edges.iter().zip(seen) {
                is_new |= count > 0 && !*seen;
                *seen |= count > 0;
            }
        }
        is_new
    }

    /// Number of pairs seen.
    pub(crate) fn count(&self) -> usize {
        self.0.iter().filter(|seen| **seen).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_edge_is_coverage_but_new_count_is_not() {
        let mut seen = Seen::default();
        let mut edges = [0; 1 << 16];
        assert!(!seen.add(&edges));
        edges[7] = 4;
        assert!(seen.add(&edges));
        edges[7] = 200;
        assert!(!seen.add(&edges));
        edges[8] = 1;
        assert!(seen.add(&edges));
        assert_eq!(seen.count(), 2);
    }
}
