//! Reads texts from Arrow's views, without copying their bytes.

use std::fmt;

use arrow_array::StringViewArray;

use crate::chunk::{Chunk, Shares};
use crate::text::{INLINE_BYTES, Text};

/// The texts of an array. A long one keeps its buffer alive.
pub struct TextColumn<'a> {
    views: &'a [u128],
    buffers: Vec<Shares>,
}

impl<'a> TextColumn<'a> {
    /// Prepares to read `array`.
    pub fn new(array: &'a StringViewArray) -> Self {
        let buffers = array.data_buffers().iter().map(|buffer| {
            // SAFETY: The clones of a buffer share its bytes, which are immutable while one exists.
            let chunk = unsafe { Chunk::foreign(buffer, Box::new(buffer.clone())) };
            // SAFETY: A new chunk comes with one share.
            unsafe { Shares::new(chunk) }
        });
        Self {
            views: array.views(),
            buffers: buffers.collect(),
        }
    }

    /// Returns the text of a row. For a null, it is any text.
    ///
    /// # Panics
    ///
    /// If the array has no such row.
    #[inline(always)]
    #[expect(
        clippy::cast_possible_truncation,
        reason = "these are the view's fields"
    )]
    pub fn get(&self, row: usize) -> Text {
        let view = self.views[row];
        let length = view as u32;
        if length as usize <= INLINE_BYTES {
            // SAFETY: Each view of a `StringViewArray` is valid UTF-8, even that of a null.
            return unsafe { Text::from_inline_view(view) };
        }
        let chunk = self.buffers[(view >> 64) as u32 as usize].take();
        // SAFETY: As above, and a long view lies within its buffer.
        unsafe { Text::in_chunk(chunk, (view >> 96) as u32, length) }
    }
}

impl fmt::Debug for TextColumn<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TextColumn").finish_non_exhaustive()
    }
}
