//! Translates code of an incoming guest while its memory is still arriving.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use machine::HotCode;

use crate::guest::Guest;

/// Translates code before the guest runs here.
#[derive(Clone)]
pub(crate) struct Pretranslator {
    guest: Guest,
    /// The whole guest has arrived.
    has_come: Arc<AtomicBool>,
}

impl Pretranslator {
    pub(crate) fn new(guest: &Guest) -> Self {
        Self {
            guest: guest.clone(),
            has_come: Arc::default(),
        }
    }

    /// Must be called before the guest is loaded: nothing more is translated afterwards.
    pub(crate) fn guest_comes(&self) {
        self.has_come.store(true, Ordering::Relaxed);
    }

    /// Translates the code that the guest ran most recently, until all of it is translated. Returns
    /// whether the guest is still arriving, that is, whether there is time for more. The pages of
    /// this code arrive before all others.
    pub(crate) fn translate_recent(&self, recent: &HotCode) -> bool {
        let mut has_begun = recent.is_empty();
        while self.is_coming() {
            let Ok(made) = self.translate(recent) else {
                return false;
            };
            if has_begun && made == 0 {
                return true;
            }
            has_begun |= made > 0;
            thread::sleep(SOON);
        }
        false
    }

    /// Translates this code and the code that the guest runs often, until the guest has arrived.
    /// Its memory keeps arriving, so there is more to translate each time.
    pub(crate) fn translate_all(&self, recent: &HotCode, often: &HotCode) {
        while self.is_coming() && self.translate(recent).is_ok() && self.translate(often).is_ok() {
            thread::sleep(BETWEEN_LOOKS);
        }
    }

    /// Translates the part of `code` that has arrived. Returns the number of new blocks.
    fn translate(&self, code: &HotCode) -> io::Result<usize> {
        let has_come = Arc::clone(&self.has_come);
        self.guest.translate_ahead(code.clone(), has_come)
    }

    fn is_coming(&self) -> bool {
        !self.has_come.load(Ordering::Relaxed)
    }
}

/// Interval between two attempts to translate code that has arrived.
const BETWEEN_LOOKS: Duration = Duration::from_millis(10);
/// The same for the code that the guest needs first.
const SOON: Duration = Duration::from_millis(2);
