//! Write windows, through which translated code stores to the data on a page with code.

use std::ops::Range;

use super::Frame;
use crate::memory::layout::{Bank, WINDOWS, WINDOWS_PER_BANK, WindowTable, WriteWindow};
use crate::memory::pages::PAGE;
use crate::memory::ram::HostPage;

impl Frame {
    /// Lets translated code read and write the bytes at `offsets` of the linear `page`. Replaces
    /// the bank's oldest window.
    pub(crate) fn open_window(
        &mut self,
        bank: Bank,
        page: u64,
        host: HostPage,
        offsets: Range<u64>,
    ) {
        assert!(offsets.start < offsets.end && offsets.end <= PAGE);
        let shift = PAGE - offsets.end;
        let windows = &mut self.windows()[bank as usize];
        // The last window stays empty, and ends a search.
        windows.copy_within(..WINDOWS_PER_BANK - 2, 1);
        windows[0] = WriteWindow {
            start: page + offsets.start,
            tag: page.wrapping_sub(shift),
            host: host.address().wrapping_sub(shift),
            length: offsets.end - offsets.start,
        };
        self.has_windows = true;
    }

    /// Removes all write windows. Returns whether there were any.
    #[inline]
    pub(crate) fn close_windows(&mut self) -> bool {
        let had_windows = std::mem::take(&mut self.has_windows);
        if had_windows {
            // The windows after an empty one are never reached, and only move further back.
            self.windows()
                .iter_mut()
                .for_each(|bank| bank[0].length = 0);
        }
        had_windows
    }

    fn windows(&mut self) -> &mut WindowTable {
        // SAFETY: the table lies in this frame's own memory, aligned, and every bit pattern is
        // valid; `&mut self` guarantees exclusive access.
        unsafe { &mut *self.base().wrapping_add(WINDOWS).cast() }
    }
}
