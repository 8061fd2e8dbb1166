//! Translates the code of a migrating guest while its memory is still arriving.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use super::Running;
use crate::engines::{HotCode, MachineEngine};

/// Warms the translation cache at the destination of a migration, so that the guest resumes at
/// full speed. The source supplies [`Machine::recent_code`](crate::Machine::recent_code) and
/// [`Machine::hot_code`](crate::Machine::hot_code).
///
/// Errors only stop the pre-translation. The remaining code is translated on demand when the guest
/// runs.
#[derive(Debug)]
pub struct Pretranslator<E> {
    machine: Arc<Running<E>>,
    is_stopped: Arc<AtomicBool>,
}

impl<E: MachineEngine + 'static> Pretranslator<E> {
    /// Creates a translator for a machine that [expects a guest](crate::Machine::expect_guest).
    #[must_use]
    pub fn new(machine: Arc<Running<E>>) -> Self {
        let is_stopped = Arc::default();
        Self {
            machine,
            is_stopped,
        }
    }

    /// Ends the translation on all threads. Call this before restoring the guest's state.
    pub fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }

    /// Translates the blocks in `recent` repeatedly as their pages arrive, until a pass adds no
    /// more blocks. The migration source should send those pages first. Returns `false` if the
    /// translation was stopped or failed before that.
    #[must_use]
    pub fn translate_recent(&self, recent: &HotCode) -> bool {
        let mut has_started = recent.is_empty();
        while let Some(blocks) = self.translate_arrived_blocks(recent) {
            if has_started && blocks == 0 {
                return true;
            }
            has_started |= blocks > 0;
            thread::sleep(RECENT_CODE_INTERVAL);
        }
        false
    }

    /// Translates both lists as their pages arrive, until [`stop`](Self::stop).
    pub fn translate_all(&self, recent: &HotCode, hot: &HotCode) {
        while self.translate_arrived_blocks(recent).is_some()
            && self.translate_arrived_blocks(hot).is_some()
        {
            thread::sleep(HOT_CODE_INTERVAL);
        }
    }

    /// Translates the part of `code` that has arrived. Returns the number of new blocks, or `None`
    /// after a stop or a failure.
    fn translate_arrived_blocks(&self, code: &HotCode) -> Option<usize> {
        if self.is_stopped.load(Ordering::Relaxed) {
            return None;
        }
        let (mut code, is_stopped) = (code.clone(), Arc::clone(&self.is_stopped));
        let blocks = self.machine.with(move |machine| {
            let mut blocks = 0;
            while !code.is_empty() && !is_stopped.load(Ordering::Relaxed) {
                blocks += machine.translate_ahead(&mut code, BLOCKS_PER_BATCH).ok()?;
            }
            Some(blocks)
        });
        blocks.ok()?
    }
}

/// The number of blocks to translate at a time. It is small because a batch in progress delays the
/// restore, which adds to the downtime.
const BLOCKS_PER_BATCH: usize = 16;
const RECENT_CODE_INTERVAL: Duration = Duration::from_millis(2);
const HOT_CODE_INTERVAL: Duration = Duration::from_millis(10);
