//! Generates frames: modified copies of those that reached new code.

/// The frames to modify, and the state of the random numbers.
pub(crate) struct Frames {
    random: u64,
    kept: Vec<CorpusEntry>,
}

/// A frame that made the guest run new code.
struct CorpusEntry {
    frame: Vec<u8>,
    /// The first bytes of the newly reached code: they often contain the values that frames are
    /// compared with.
    code: Vec<u8>,
    /// How many times the frame has been modified.
    used: u64,
}

impl Frames {
    pub(crate) fn new(seed: u64) -> Self {
        // An ARP request for the guest's address: a broadcast from a neighbour.
        let mut arp = vec![0xff; 6];
        arp.extend([0x52, 0x54, 0, 0, 0, 9, 8, 6, 0, 1, 8, 0, 6, 4, 0, 1]);
        arp.resize(60, 0);
        let mut frames = Self {
            random: seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1,
            kept: Vec::new(),
        };
        frames.keep(arp, vec![0]);
        frames
    }

    /// How many frames reached new code.
    pub(crate) fn kept(&self) -> usize {
        self.kept.len() - 1
    }

    /// Keeps a frame, with the new code that it reached.
    pub(crate) fn keep(&mut self, frame: Vec<u8>, code: Vec<u8>) {
        let used = 0;
        self.kept.push(CorpusEntry { frame, code, used });
    }

    /// Marsaglia's xorshift64 (2003).
    fn below(&mut self, limit: usize) -> usize {
        (seeded_rng::xorshift64(&mut self.random) >> 16) as usize % limit
    }

    /// Returns the next frame to try, with 14 to 1,514 bytes.
    pub(crate) fn next(&mut self) -> Vec<u8> {
        // Chooses the less often tried one of two frames, so that new ones catch up soon.
        let pair = [self.below(self.kept.len()), self.below(self.kept.len())];
        let chosen = *pair
            .iter()
            .min_by_key(|&&one| self.kept[one].used)
            .expect("two");
        self.kept[chosen].used += 1;
        let mut frame = self.kept[chosen].frame.clone();
        for _ in 0..1 << self.below(3) {
            // Headers are at the start, and have the most influence.
            let end = frame.len().min([1514, 64, 24][self.below(3)]);
            let at = self.below(end);
            match self.below(8) {
                0 => frame[at] ^= 1 << self.below(8),
                1 => frame[at] = [0, 1, 0x7f, 0x80, 0xff][self.below(5)],
                2 => frame.truncate(at.max(14)),
                3 => {
                    let more = self.below(64);
                    frame.resize((frame.len() + more).min(1514), 0);
                }
                4 | 5 if !self.kept[chosen].code.is_empty() => {
                    let constant = self.below(self.kept[chosen].code.len());
                    frame[at] = self.kept[chosen].code[constant];
                }
                _ => {
                    let [byte, ..] = self.below(256).to_le_bytes();
                    frame[at] = byte;
                }
            }
        }
        frame
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeded_frames_are_deterministic_and_sendable() {
        let frames = |seed| {
            let mut frames = Frames::new(seed);
            let next = |_| {
                let frame = frames.next();
                frames.keep(frame.clone(), Vec::new());
                frame
            };
            (0..2_000).map(next).collect::<Vec<_>>()
        };
        assert!(frames(1) == frames(1) && frames(1) != frames(2));
        assert!(
            frames(3)
                .iter()
                .all(|frame| (14..=1514).contains(&frame.len()))
        );
    }

    /// Three nested comparisons: the code of each is reached only through the one before.
    #[test]
    fn new_coverage_guides_mutation() {
        for seed in 1..=20 {
            let mut frames = Frames::new(seed);
            // Other code that leads no further.
            (0..30).for_each(|byte| frames.keep(vec![byte; 100], vec![byte; 32]));
            let (mut depth, mut tries) = (0, 0);
            while depth < 3 {
                tries += 1;
                let frame = frames.next();
                let payload = frame.get(14..17).unwrap_or_default();
                let equal = payload.iter().zip(b"BUG").take_while(|(a, b)| a == b);
                let reached = equal.count();
                if reached > depth {
                    depth = reached;
                    let code = [
                        0x80,
                        0x7a,
                        26,
                        b"BUG."[depth],
                        0x74,
                        1,
                        0xc3,
                        0x80,
                        0x7a,
                        28,
                    ];
                    frames.keep(frame, code.repeat(3));
                }
            }
            assert!(tries < 300_000, "seed {seed}: {tries}");
        }
    }
}
