//! The settings of a migration: each strategy is one set of these values.

use crate::{BATCH_PAGES_MAX, Layout, Prepaging};

/// Whether the guest may run at the destination before all its memory has arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum PostCopy {
    /// All memory arrives before the guest runs.
    Never,
    /// Switch to post-copy after the pre-copy rounds.
    Always,
    /// Switch to post-copy if the guest writes its memory faster than it can be sent, so that the
    /// downtime would exceed the goal. If the destination does not support post-copy, this is
    /// [`Never`](Self::Never).
    WhenNeeded,
}

/// How to migrate a guest. Times are in nanoseconds.
///
/// ```
/// use live_migration::{Config, PostCopy};
///
/// // The read-only pages before, the written ones after: two copies at most, no long pause.
/// let hybrid = Config { live_rounds: 1, post_copy: PostCopy::Always, ..Config::PRE_COPY };
/// assert!(hybrid.check(&live_migration::Layout::of_bytes(1 << 30)).is_ok());
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Config {
    /// Maximum number of pre-copy rounds. The first copies all memory, and each later one the pages
    /// dirtied since.
    pub live_rounds: u32,
    /// Whether the remaining pages are sent by post-copy.
    pub post_copy: PostCopy,
    /// Copying ends early once the predicted downtime is no longer than this.
    pub downtime_goal: u64,
    /// The migration fails, and the guest stays at the source, if the downtime would exceed this.
    pub downtime_max: u64,
    /// The time to pause, save and load the devices: a part of the downtime that only the VMM
    /// knows.
    pub device_time: u64,
    /// How much the guest's throttling increases after each round without progress, in thousandths.
    /// 0 disables throttling.
    pub throttle_step: u16,
    /// The maximum throttling in thousandths.
    pub throttle_max: u16,
    /// The order in which pages are pushed during post-copy, while the guest requests none.
    pub prepaging: Prepaging,
    /// Number of neighbours that are sent with a requested page.
    pub fault_around: u32,
    /// Number of pages in a frame.
    pub batch_pages: u32,
    /// Maximum number of pages that are sent and not acknowledged.
    pub window_pages: u32,
    /// Replaces `batch_pages` during post-copy, when demand-fetched pages queue behind pushed ones.
    pub push_batch_pages: u32,
    /// Replaces `window_pages` during post-copy.
    pub push_window_pages: u32,
    /// The number of sent pages that are cached so that they can be resent as deltas. 0 disables
    /// deltas. Deltas are not used with multiple channels.
    pub delta_pages: usize,
    /// The level at which Zstandard compresses pages; `None` disables it. This needs the `zstd`
    /// feature on both sides.
    pub zstd: Option<i32>,
    /// How long the destination may stay silent before the connection is closed, and how long the
    /// source then waits for a new one.
    pub patience: u64,
    /// Whether a fence decides which side runs the guest if the connection is lost during the
    /// hand-over.
    pub fence: bool,
}

/// Maximum number of frames with pages that are not acknowledged.
const BATCHES_MAX: u32 = 128;

/// Why a [`Config`] is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// Frames do not support pages of this size.
    #[error("page size {0}: it is a power of two from 64 bytes to 2 MiB")]
    PageSize(u32),
    /// The number of pages in a frame is 0, or too large.
    #[error("a batch of {0} pages: it takes one page at least, and 2 MiB at most")]
    Batch(u32),
    /// The send window holds less than 1 or more than 128 frames. The upper limit ensures that all
    /// acknowledgements fit into a socket buffer, so that peers which alternate between reading and
    /// writing cannot deadlock.
    #[error("a window of {window} pages, for batches of {batch}: it takes 1 to 128 batches")]
    Window {
        /// The configured value of `window_pages` or `push_window_pages`.
        window: u32,
        /// The configured value of `batch_pages` or `push_batch_pages`.
        batch: u32,
    },
    /// The `zstd` feature is off.
    #[error("this program was built without compression")]
    NoZstd,
}

impl Config {
    /// Copies memory while the guest runs, then repeatedly copies the pages dirtied meanwhile until
    /// few are left.
    pub const PRE_COPY: Self = Self {
        live_rounds: 30,
        post_copy: PostCopy::Never,
        downtime_goal: 50_000_000,
        downtime_max: u64::MAX,
        device_time: 2_000_000,
        throttle_step: 0,
        throttle_max: 990,
        prepaging: Prepaging::Bubble { pivots: 8 },
        fault_around: 15,
        batch_pages: 128,
        window_pages: 4096,
        push_batch_pages: 16,
        push_window_pages: 64,
        delta_pages: 0,
        zstd: None,
        patience: 10_000_000_000,
        fence: false,
    };

    /// Pauses the guest while all its memory is copied.
    pub const STOP_AND_COPY: Self = Self {
        live_rounds: 0,
        ..Self::PRE_COPY
    };

    /// Moves the guest immediately, and its memory afterwards.
    pub const POST_COPY: Self = Self {
        live_rounds: 0,
        post_copy: PostCopy::Always,
        ..Self::PRE_COPY
    };

    /// Copies memory once while the guest runs; pages written meanwhile follow after it has moved.
    pub const HYBRID: Self = Self {
        live_rounds: 1,
        post_copy: PostCopy::Always,
        ..Self::PRE_COPY
    };

    /// Starts like [`PRE_COPY`](Self::PRE_COPY), and switches to [`POST_COPY`](Self::POST_COPY)
    /// when pre-copy stops making progress.
    pub const AUTOMATIC: Self = Self {
        post_copy: PostCopy::WhenNeeded,
        ..Self::PRE_COPY
    };

    /// Checks the configuration for a guest with this `layout`.
    pub fn check(&self, layout: &Layout) -> Result<(), ConfigError> {
        if !layout.is_sound() {
            return Err(ConfigError::PageSize(layout.page_size));
        }
        let fit = ((2 << 20) / layout.page_size).min(BATCH_PAGES_MAX);
        let around = self.fault_around.saturating_add(1);
        for batch in [self.batch_pages, self.push_batch_pages, around] {
            if batch == 0 || batch > fit {
                return Err(ConfigError::Batch(batch));
            }
        }
        let pairs = [
            (self.window_pages, self.batch_pages),
            (self.push_window_pages, self.push_batch_pages),
        ];
        if self.zstd.is_some() && !cfg!(feature = "zstd") {
            return Err(ConfigError::NoZstd);
        }
        let fits = |&(window, batch): &(u32, u32)| (1..=BATCHES_MAX).contains(&(window / batch));
        match pairs.into_iter().find(|pair| !fits(pair)) {
            Some((window, batch)) => Err(ConfigError::Window { window, batch }),
            None => Ok(()),
        }
    }
}
