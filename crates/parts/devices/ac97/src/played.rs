//! The recorded output.

/// A part of the guest's output.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Played {
    /// Start time in nanoseconds.
    pub at: u64,
    /// Number of frames per second.
    pub rate: u32,
    /// Whether this part directly continues the previous part. Otherwise there may be silence in
    /// between.
    pub continues: bool,
    /// Samples for left and right, as in the guest's memory: before the [mixer's
    /// volume](crate::Ac97::volume) is applied.
    pub frames: Vec<[i16; 2]>,
}

/// Appends `piece` to the recorded output. It is merged into the previous entry if it continues
/// that entry at the same sample rate.
pub(crate) fn append_played(played: &mut Vec<Played>, piece: Played) {
    match played.last_mut() {
        Some(last) if piece.continues && last.rate == piece.rate => {
            last.frames.extend(piece.frames);
        }
        _ => played.push(piece),
    }
}
