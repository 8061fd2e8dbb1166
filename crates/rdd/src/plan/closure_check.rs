//! Detects closures whose captured values differ between the driver and a worker process.
//!
//! Safe code cannot inspect a closure's captures, so this module compares results instead. A worker
//! samples the arguments of each capturing closure. The worker and the driver then each call their
//! own instance of the closure on copies of these arguments.

mod digest;
mod wrappers;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, Location, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use twox_hash::XxHash3_64;

use crate::plan::accumulator::capture_updates;
use crate::plan::job::JobError;
use crate::plan::lineage::Lineage;
use crate::plan::replay::ReplayLog;
use digest::ResultDigest;

/// Setting this environment variable to `0` disables the check.
const CHECK_VARIABLE: &str = "RDD_CHECK_CLOSURES";
/// Maximum number of sampled calls per task and closure.
const SAMPLES_MAX: usize = 16;
/// A task stops sampling a closure once it has encoded this many bytes of arguments.
const SAMPLED_BYTES: usize = 1 << 20;
/// Arguments above this size are not sampled. In practice, only entire partitions are that large.
const ARGUMENT_BYTES_MAX: usize = 256 << 20;
/// The time that a worker may spend checking one closure. A single call can be as costly as a task.
const WORKER_BUDGET: Duration = Duration::from_millis(20);
const DRIVER_BUDGET: Duration = Duration::from_secs(1);
/// How long the driver's result must stay the same before a mismatch is attributed to captured
/// values, rather than to randomness or the clock.
const CONFIRMATION_PERIOD: Duration = Duration::from_millis(1100);

/// Identifies a closure across processes. The fields are the context's next dataset ID when the
/// closure was registered, the closure's signature, and a sequence number that breaks ties.
type ClosureId = (u64, String, usize);
/// Calls a closure on encoded arguments and hashes its result. Returns `None` if the arguments
/// cannot be decoded or the result cannot be serialized.
type EvaluateFn = Box<dyn Fn(&[u8]) -> Option<ResultDigest> + Send + Sync>;

/// The calls of one closure that a worker has sampled.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Samples {
    closure: ClosureId,
    location: String,
    /// The encoded arguments and result digest of each call; empty if no call could be repeated.
    calls: Vec<(ByteBuf, ResultDigest)>,
}

/// The registry of a context's capturing closures.
#[derive(Default)]
pub(crate) struct ClosureChecks {
    is_enabled: bool,
    is_worker: bool,
    /// Whether new closures are exempt from sampling. One flag suffices, because a worker builds
    /// its lineage on one thread.
    is_exempt: AtomicBool,
    closures: Mutex<BTreeMap<ClosureId, Weak<Closure>>>,
    /// A digest of the types and source locations of all closures so far, with or without captures.
    code: AtomicU64,
    /// The source locations for which a warning has already been printed.
    warned: Mutex<Vec<String>>,
}

struct Closure {
    location: &'static Location<'static>,
    evaluate: EvaluateFn,
    /// The number of calls since the samples were last reported to the driver.
    calls: AtomicU64,
    /// A call is sampled if the hash of its sequence number is below this. Keeping the smallest
    /// hashes gives a uniform, repeatable sample. 0 disables sampling.
    threshold: AtomicU64,
    state: Mutex<SamplingState>,
    divergence: OnceLock<JobError>,
}

#[derive(Default)]
struct SamplingState {
    arguments: BTreeMap<u64, Vec<u8>>,
    bytes: usize,
    spent: Duration,
}

enum Verdict {
    Equal,
    Diverged,
    Unknown(&'static str),
}

#[cfg_attr(
    not(any(feature = "processes", all(unix, feature = "cluster"))),
    expect(dead_code, reason = "there are no worker processes")
)]
impl ClosureChecks {
    pub(crate) fn new(log: Option<&dyn ReplayLog>) -> Self {
        let is_enabled = log.is_some()
            && std::env::var_os(CHECK_VARIABLE).is_none_or(|value| {
                if value != "0" && value != "1" {
                    log::warn!("{CHECK_VARIABLE} must be 0 or 1; closures are checked");
                }
                value != "0"
            });
        Self {
            is_enabled,
            is_worker: log.is_some_and(ReplayLog::is_worker),
            ..Self::default()
        }
    }

    /// Returns a guard. If `is_exempt` is true, closures that are registered while the guard is
    /// alive are never sampled.
    pub(crate) fn exempt(&self, is_exempt: bool) -> impl Sized {
        struct ExemptionGuard<'a>(&'a AtomicBool, bool);

        impl Drop for ExemptionGuard<'_> {
            fn drop(&mut self) {
                self.0.store(self.1, Ordering::Relaxed);
            }
        }

        ExemptionGuard(
            &self.is_exempt,
            self.is_exempt.swap(is_exempt, Ordering::Relaxed),
        )
    }

    /// Adds a closure's type and location to the code digest, which distinguishes lineages that
    /// differ only in their closures.
    #[track_caller]
    pub(crate) fn record_code(&self, type_name: &str) {
        if self.is_enabled {
            let code = format!("{} {type_name}", Location::caller());
            let digest = XxHash3_64::oneshot_with_seed(self.code_digest(), code.as_bytes());
            self.code.store(digest, Ordering::Relaxed);
        }
    }

    pub(crate) fn code_digest(&self) -> u64 {
        self.code.load(Ordering::Relaxed)
    }

    #[track_caller]
    fn register(&self, dataset: u64, signature: &str, evaluate: EvaluateFn) -> Arc<Closure> {
        let is_sampled = self.is_worker && !self.is_exempt.load(Ordering::Relaxed);
        let closure = Arc::new(Closure {
            location: Location::caller(),
            evaluate,
            calls: AtomicU64::new(0),
            threshold: AtomicU64::new(if is_sampled { u64::MAX } else { 0 }),
            state: Mutex::default(),
            divergence: OnceLock::new(),
        });
        let mut closures = self.closures.lock();
        let mut id = (dataset, signature.to_owned(), 0);
        while closures
            .get(&id)
            .is_some_and(|other| other.strong_count() > 0)
        {
            id.2 += 1;
        }
        closures.insert(id, Arc::downgrade(&closure));
        closure
    }

    /// Returns the live closures that match `filter`, and forgets closures that have been dropped.
    fn select_closures(&self, filter: fn(&Closure) -> bool) -> Vec<(ClosureId, Arc<Closure>)> {
        let mut closures = self.closures.lock();
        closures.retain(|_, closure| closure.strong_count() > 0);
        let live = closures
            .iter()
            .filter_map(|(id, closure)| Some((id, closure.upgrade()?)));
        let selected = live.filter(|(_, closure)| filter(closure));
        selected
            .map(|(id, closure)| (id.clone(), closure))
            .collect()
    }

    /// Evaluates the sampled calls and returns them for the driver to verify. A worker calls this
    /// after each task.
    pub(crate) fn take_samples(&self) -> Vec<Samples> {
        let called = self.select_closures(|closure| closure.calls.swap(0, Ordering::Relaxed) > 0);
        let samples = called.into_iter().map(|(id, closure)| Samples {
            closure: id,
            location: closure.location.to_string(),
            calls: closure.evaluate_samples(),
        });
        samples.collect()
    }

    /// Repeats a worker's sampled calls in the driver, and fails if a result differs.
    pub(crate) fn verify(&self, samples: &[Samples]) -> Result<(), JobError> {
        for Samples {
            closure,
            location,
            calls,
        } in samples
        {
            let Some(closure) = self.closures.lock().get(closure).and_then(Weak::upgrade) else {
                self.warn(location, "the driver has no such closure");
                continue;
            };
            match closure.verify(calls) {
                Verdict::Equal => {}
                Verdict::Unknown(cause) => self.warn(location, cause),
                Verdict::Diverged => {
                    let message = format!(
                        "the closure at {} has other results in a worker than in the driver, \
                         because each process computes its own captured values: send them with \
                         Rdd::with or Context::broadcast_value, and iterate over a BTreeMap or \
                         Vec, not over a HashMap or HashSet",
                        closure.location
                    );
                    return Err(closure
                        .divergence
                        .get_or_init(|| JobError::Executor { message })
                        .clone());
                }
            }
        }
        Ok(())
    }

    /// Returns the error if an earlier job found a diverging closure in this lineage. Later jobs
    /// must fail too, because wrong outputs may still be stored, and workers may no longer sample
    /// the closure.
    pub(crate) fn earlier_divergence(&self, lineage: &Arc<Lineage>) -> Option<JobError> {
        let mut diverged = self.select_closures(|closure| closure.divergence.get().is_some());
        diverged.retain(|(id, _)| lineage.ancestry().iter().any(|rdd| rdd.id.0 == id.0));
        diverged.first()?.1.divergence.get().cloned()
    }

    fn warn(&self, location: &str, cause: &str) {
        let mut warned = self.warned.lock();
        if !warned.iter().any(|other| other == location) {
            warned.push(location.to_owned());
            log::warn!(
                "cannot compare the closure at {location} between driver and \
                 workers, since {cause}: send its captured values with Rdd::with"
            );
        }
    }
}

impl Closure {
    /// Counts a call, and returns its hash if the call should be sampled. The increment need not be
    /// atomic, because a worker runs only one task at a time.
    #[inline]
    fn next_call(&self) -> Option<u64> {
        let threshold = self.threshold.load(Ordering::Relaxed);
        if threshold == 0 {
            return None;
        }
        let mut number = self.calls.load(Ordering::Relaxed);
        self.calls.store(number + 1, Ordering::Relaxed);
        Some(seeded_rng::splitmix64(&mut number)).filter(|hash| *hash < threshold)
    }

    fn add_sample(&self, hash: u64, arguments: Option<Vec<u8>>) {
        let mut state = self.state.lock();
        state.bytes += arguments.as_ref().map_or(SAMPLED_BYTES, Vec::len);
        state.arguments.extend(arguments.map(|bytes| (hash, bytes)));
        if state.bytes >= SAMPLED_BYTES {
            self.threshold.store(0, Ordering::Relaxed);
        } else if state.arguments.len() > SAMPLES_MAX
            && let Some((greatest, _)) = state.arguments.pop_last()
        {
            self.threshold.store(greatest, Ordering::Relaxed);
        }
    }

    /// Calls the closure, discarding its accumulator updates and catching panics.
    fn call(&self, arguments: &[u8]) -> Option<ResultDigest> {
        let (result, _) =
            capture_updates(|| catch_unwind(AssertUnwindSafe(|| (self.evaluate)(arguments))));
        result.ok()?
    }

    /// Calls the closure again on each decoded sample. The results of the original calls would not
    /// be comparable, because the driver sees only decoded arguments, which lack `#[serde(skip)]`
    /// fields.
    fn evaluate_samples(&self) -> Vec<(ByteBuf, ResultDigest)> {
        let mut state = self.state.lock();
        let (start, mut calls) = (Instant::now(), Vec::new());
        for arguments in std::mem::take(&mut state.arguments).into_values() {
            calls.extend(
                self.call(&arguments)
                    .map(|digest| (arguments.into(), digest)),
            );
            if start.elapsed() > DRIVER_BUDGET {
                break;
            }
        }
        state.bytes = 0;
        state.spent += start.elapsed();
        let threshold = if state.spent < WORKER_BUDGET {
            u64::MAX
        } else {
            0
        };
        self.threshold.store(threshold, Ordering::Relaxed);
        calls
    }

    fn verify(&self, calls: &[(ByteBuf, ResultDigest)]) -> Verdict {
        if self.divergence.get().is_some() {
            return Verdict::Diverged;
        }
        if calls.is_empty() {
            return Verdict::Unknown("its arguments are too large, or a call cannot be repeated");
        }
        let mut state = self.state.lock();
        for (arguments, expected) in calls {
            if state.spent >= DRIVER_BUDGET {
                break;
            }
            let start = Instant::now();
            match self.compare(arguments, *expected) {
                Some(Verdict::Equal) => state.spent += start.elapsed(),
                verdict => {
                    state.spent = DRIVER_BUDGET;
                    return verdict.unwrap_or(Verdict::Unknown("it panics in the driver"));
                }
            }
        }
        Verdict::Equal
    }

    /// Compares the closure's result with the worker's. A mismatch counts only if the local result
    /// is deterministic.
    fn compare(&self, arguments: &[u8], expected: ResultDigest) -> Option<Verdict> {
        let first = self.call(arguments)?;
        if first == expected {
            return Some(Verdict::Equal);
        }
        let is_permutation = first.unordered == expected.unordered;
        // If only the order differs, the cause may be a hash table's random iteration order. Ruling
        // that out takes many calls, because a table with two entries repeats its order half of the
        // time.
        let calls_min = if is_permutation { 40 } else { 1 };
        let deadline = Instant::now() + CONFIRMATION_PERIOD;
        for calls in 1.. {
            if calls == 10_000 {
                std::thread::sleep(deadline.saturating_duration_since(Instant::now()));
            }
            let is_last = calls >= calls_min && Instant::now() >= deadline;
            let again = self.call(arguments)?;
            if again.unordered != first.unordered {
                return Some(Verdict::Unknown("its result changes from call to call"));
            } else if again != first && is_permutation {
                return Some(Verdict::Equal);
            } else if is_last {
                break;
            }
        }
        Some(Verdict::Diverged)
    }
}
