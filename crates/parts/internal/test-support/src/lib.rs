//! [`require!`] states a test's requirement, and skips the test visibly if the host lacks it.
//!
//! Rust's test harness cannot skip a test at run time, and hides the output of passing tests. Skips
//! are therefore written directly to standard error, and counted when the process exits.

mod compress;
mod credentials;
mod heap;
mod hosts;
mod logs;
mod modes;
mod namespaces;
mod qtest;
mod size;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::{Mutex, Once, PoisonError};
use std::{env, thread};

pub use compress::compress;
pub use credentials::openssl_credentials;
pub use heap::{AllocationCounter, HeapMeter};
pub use hosts::{Hosts, documented_commands};
pub use logs::{capture_logs, has_warning};
pub use modes::{assert_private, modes_below, with_open_umask};
pub use namespaces::{SECOND_ADDRESS, run_in_namespaces, run_with_second_address};
pub use qtest::Qtest;
pub use size::{cases, sized};

/// Unwraps a [`Probe`] of the host, or reports a skip and returns `Default::default()`: `()` from a
/// test, `None` or `false` from a helper function.
///
/// - `require!("kvm", Kvm::new())` names the requirement and probes it.
/// - `require!(program "gdb")` gives the path of an installed program.
///
/// # Panics
///
/// If the requirement is missing, and `SOFTMETAL_ALLOWED_SKIPS` is set but does not name it.
#[macro_export]
macro_rules! require {
    (program $name:expr) => {{
        let name: &str = $name;
        $crate::require!(name, $crate::find_program(name).ok_or("not installed"))
    }};
    ($requirement:expr, $probe:expr $(,)?) => {
        match $crate::Probe::into_result($probe) {
            Ok(value) => value,
            Err(reason) => {
                $crate::skip($requirement, reason);
                return Default::default();
            }
        }
    };
}

/// The outcome of looking for a peer or a host feature.
pub trait Probe {
    /// The value that the test continues with.
    type Value;

    /// The value, or the reason why it is missing.
    fn into_result(self) -> Result<Self::Value, String>;
}

impl Probe for bool {
    type Value = ();

    fn into_result(self) -> Result<(), String> {
        self.then_some(()).into_result()
    }
}

impl<T> Probe for Option<T> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.ok_or("not available on this host").into_result()
    }
}

impl<T, E: Display> Probe for Result<T, E> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.map_err(|error| format!("{error:#}"))
    }
}

/// Looks for a program as a shell does: in `PATH`, unless `name` is an absolute path.
pub fn find_program(name: &str) -> Option<PathBuf> {
    env::split_paths(&env::var_os("PATH").unwrap_or_default())
        .map(|directory| directory.join(name))
        .find(|path| path.is_file())
}

/// Returns the directory that `.ci/debian13 PART` has filled.
///
/// # Errors
///
/// Names the command to run if `part` is not installed.
pub fn debian13(part: &str) -> Result<PathBuf, String> {
    let cache = env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    cache
        .or_else(|| Some(env::home_dir()?.join(".cache")))
        .map(|cache| cache.join("softmetal-debian13").join(part))
        .filter(|directory| directory.join("installed").exists())
        .ok_or_else(|| format!("run `.ci/debian13 {part}`"))
}

/// Reports a skip like [`require!`], but does not return from the test. Use this to skip one case
/// of a test, or to skip only on one kind of error.
///
/// # Panics
///
/// As [`require!`] does.
#[track_caller]
pub fn skip(requirement: &str, reason: impl Display) {
    let reason = format!("{reason:#}").trim().replace('\n', " ");
    if let Ok(allowed) = env::var("SOFTMETAL_ALLOWED_SKIPS") {
        assert!(
            allowed.split_whitespace().any(|name| name == requirement),
            "this test needs {requirement} ({reason}): provide it, or add it to \
             SOFTMETAL_ALLOWED_SKIPS"
        );
    }
    // Get the test's name from the current thread, which the harness names after the test.
    let test = thread::current().name().unwrap_or("a test").to_owned();
    let line = format!("SKIPPED {test}: needs {requirement} ({reason})\n");
    let mut skipped = SKIPPED.lock().unwrap_or_else(PoisonError::into_inner);
    let tests = skipped.entry(requirement.to_owned()).or_default();
    if !tests.insert(test) {
        return;
    }
    print_uncaptured(&line);
    if let Some(path) = env::var_os("SOFTMETAL_SKIP_LOG") {
        let log = File::options().append(true).create(true).open(path);
        log.and_then(|mut log| log.write_all(line.as_bytes()))
            .expect("SOFTMETAL_SKIP_LOG must name a writable file");
    }
    static AT_EXIT: Once = Once::new();
    AT_EXIT.call_once(|| {
        // SAFETY: the handler does not unwind, and uses only statics, which are never dropped.
        unsafe { libc::atexit(print_total) };
    });
}

/// The names of the skipped tests, by requirement.
static SKIPPED: Mutex<BTreeMap<String, BTreeSet<String>>> = Mutex::new(BTreeMap::new());

extern "C" fn print_total() {
    // Do not block on the lock, because a forked child may have inherited it in the locked state.
    let Ok(skipped) = SKIPPED.try_lock() else {
        return;
    };
    let total = skipped.values().flatten().collect::<BTreeSet<_>>().len();
    let counts: Vec<_> = skipped
        .iter()
        .map(|(requirement, tests)| format!("{requirement}: {}", tests.len()))
        .collect();
    print_uncaptured(&format!(
        "skipped, though counted as passed above: {total} ({})\n",
        counts.join(", ")
    ));
}

/// Writes to standard error directly, because the test harness captures `eprintln!`.
fn print_uncaptured(text: &str) {
    // Ignore errors, because there is nowhere else to report them.
    let _ = io::stderr().write_all(text.as_bytes());
}
