//! Refuses closures that would differ between processes.
//!
//! A worker process builds its own instance of each closure, so it has its own captured values.
//! A closure's size shows whether it captures anything.

use std::any::type_name;
use std::panic::Location;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use twox_hash::XxHash3_64;

use crate::Row;
use crate::plan::context::Context;
use crate::plan::job::JobError;
use crate::plan::rdd::Rdd;

/// What a context with worker processes knows about its closures.
#[derive(Default)]
pub(crate) struct Closures {
    /// A digest of the types and source locations of all closures so far.
    code: AtomicU64,
    /// Where the first closure that captures was passed.
    refused: OnceLock<&'static Location<'static>>,
}

impl Closures {
    /// Tells lineages apart that differ only in their closures.
    #[cfg(all(unix, feature = "cluster"))]
    pub(crate) fn code_digest(&self) -> u64 {
        self.code.load(Ordering::Relaxed)
    }

    /// Fails if a closure was refused.
    pub(crate) fn check(&self) -> Result<(), JobError> {
        self.refused.get().map_or(Ok(()), |location| {
            Err(JobError::Capture {
                location: location.to_string(),
            })
        })
    }
}

impl Context {
    /// Notes that tasks run code of the type `F`.
    #[track_caller]
    pub(crate) fn record_code<F>(&self, _: &F) {
        if self.replay_log().is_some() {
            let code = &self.closures().code;
            let text = format!("{} {}", Location::caller(), type_name::<F>());
            let digest =
                XxHash3_64::oneshot_with_seed(code.load(Ordering::Relaxed), text.as_bytes());
            code.store(digest, Ordering::Relaxed);
        }
    }

    /// Makes all further jobs fail if tasks run in other processes, and `f` captures a value. A
    /// function pointer counts as one.
    #[track_caller]
    pub(crate) fn admit<F>(&self, f: &F) {
        self.record_code(f);
        if size_of::<F>() > 0 && self.replay_log().is_some() {
            let location = Location::caller();
            self.closures().refused.get_or_init(|| location);
        }
    }
}

impl<T: Row> Rdd<T> {
    /// Like [`Context::admit`], unless this handle comes from [`Self::trusting`].
    #[track_caller]
    pub(crate) fn admit<F>(&self, f: &F) {
        match self.trusts_closures {
            true => self.context.record_code(f),
            false => self.context.admit(f),
        }
    }

    /// Returns a handle whose operators accept any closure. Its captured values must be the
    /// driver's.
    pub(crate) fn trusting(&self) -> Self {
        Self {
            trusts_closures: true,
            ..self.clone()
        }
    }
}
