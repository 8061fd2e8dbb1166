//! Builds a bug report and a delay patch, with which a race can be reproduced without this crate.

mod landmarks;
mod patch;
mod statements;
mod text;

use crate::finding::{Fault, Finding};
use crate::kernel::Kernel;
use crate::search::Delay;
use crate::symbols::Location;
pub use landmarks::{Landmark, LandmarkCode, LandmarkError};
use patch::Insertion;
pub use text::Environment;

/// Debug information and source files of a kernel and its modules.
pub trait Sources {
    /// Returns the source lines of each address, with one line per level of inlining, innermost
    /// first. An address without debug information gets an empty list. All addresses are in the
    /// same module.
    fn lines(&self, addresses: &[(u64, Location<'_>)]) -> Vec<Vec<SourceLine>>;

    /// Returns the source file at `path`, which comes from a [`SourceLine`].
    fn file(&self, path: &str) -> Option<SourceFile>;
}

/// A line of source, according to debug information.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceLine {
    /// The function, which may have been inlined.
    pub function: String,
    /// The file's path when it was compiled.
    pub path: String,
    /// The line's number, counted from 1.
    pub number: usize,
}

/// A source file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceFile {
    /// The file's path from the top of its source tree.
    pub name: String,
    /// The file's contents.
    pub text: String,
}

/// Why a delay patch is incomplete, or missing.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[non_exhaustive]
pub enum PatchProblem {
    /// The named module has no debug information. `None` stands for the kernel itself.
    #[error("{} has no debug information", .0.as_deref().unwrap_or("the kernel"))]
    DebugInformation(Option<String>),
    /// The source file with this path was not found.
    #[error("the source file {0} was not found")]
    Source(String),
    /// The named file has no statement at the given line. Either the file has changed since it was
    /// compiled, or a macro defines the function.
    #[error("{0} has no statement at line {1}")]
    Statement(String, usize),
}

/// A bug report for a race: the text of a mail, a patch that widens the race window with delays,
/// and the source locations involved.
#[derive(Clone, Debug)]
pub struct Report {
    fault: Fault,
    /// The source location at which the fault occurred.
    victim: Option<Landmark>,
    landmarks: Vec<Landmark>,
    patch: Option<String>,
    missing: Vec<PatchProblem>,
}

impl Report {
    /// Creates the report of a [shrunk](crate::Search::shrink) finding with its
    /// [delays](crate::Search::delays).
    #[must_use]
    pub fn new(
        kernel: &Kernel,
        finding: &Finding,
        delays: &[Delay],
        sources: &dyn Sources,
    ) -> Self {
        let planned = plan_delays(kernel, finding, delays, sources);
        let mut frames = planned.iter().flat_map(|(stack, ..)| *stack);
        let is_in_modules = frames.any(|frame| kernel.is_in_watched_module(*frame));

        let (mut victim, mut landmarks, mut missing) = (None, Vec::new(), Vec::new());
        let mut insertions = Vec::new();
        let is_reported = matches!(finding.fault, Fault::Kernel { .. });
        for (index, (stack, milliseconds, placement)) in planned.into_iter().enumerate() {
            let Some((location, line)) =
                choose_frame(kernel, (stack, placement), is_in_modules, sources)
            else {
                continue;
            };
            let file = line.as_ref().and_then(|line| sources.file(&line.path));
            let landmark = Landmark::new(location, line.as_ref(), file.as_ref());
            if index == 0 {
                victim = Some(landmark.clone());
            }
            // Do not use the origin of an oops as a landmark, because that origin is only a guess
            // and its code may run only once.
            let is_guess = index == 1 && finding.origin.is_some() && is_reported;
            if !is_guess && !landmarks.contains(&landmark) {
                landmarks.push(landmark);
            }
            match (line, file) {
                _ if milliseconds == 0 => {}
                (None, _) => missing.push(PatchProblem::DebugInformation(
                    location.module.map(From::from),
                )),
                (Some(line), None) => missing.push(PatchProblem::Source(line.path)),
                (Some(line), Some(file)) => insertions.push(Insertion {
                    file,
                    line: line.number,
                    is_after: placement == Placement::After,
                    milliseconds,
                }),
            }
        }
        let patch = patch::build_patch(&insertions, &mut missing);
        missing.sort();
        missing.dedup();
        Self {
            fault: finding.fault.clone(),
            victim,
            landmarks,
            patch,
            missing,
        }
    }

    /// Returns a patch for `patch -p1` or `git apply` that adds delays, so that the race occurs on
    /// ordinary machines. Returns `None` if none of the delays could be located in the source.
    #[must_use]
    pub fn patch(&self) -> Option<&str> {
        self.patch.as_deref()
    }

    /// Returns the reasons why delays are missing from the patch.
    #[must_use]
    pub fn missing(&self) -> &[PatchProblem] {
        &self.missing
    }

    /// Returns the source locations that a test must reach in order to verify a fix.
    #[must_use]
    pub fn landmarks(&self) -> &[Landmark] {
        &self.landmarks
    }
}

/// Where a delay is inserted, relative to the source statement that an address maps to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Placement {
    Before,
    After,
    /// Like `Before`, but if the address is in inlined code, the delay goes before the statement in
    /// the outermost function.
    Entry,
}

/// Returns the call stack, duration in milliseconds and placement of each delay. The delay for the
/// faulting access comes first, followed by the delay for the finding's origin. An entry of 0 ms
/// adds a landmark but no delay.
fn plan_delays<'a>(
    kernel: &Kernel,
    finding: &'a Finding,
    delays: &'a [Delay],
    sources: &dyn Sources,
) -> Vec<(&'a [u64], u32, Placement)> {
    let mut sleeps = delays.iter().filter(|delay| delay.sleep.is_some());
    let (sleeper, writer) = (sleeps.next(), sleeps.next());
    // Insert a delay before the faulting access and after the conflicting access, because the
    // schedule may have had that timing only by chance. Omit the first delay if a sleep was
    // injected, because it would make the faulting task miss the race window.
    let mut planned = vec![(
        &finding.stack[..],
        sleeper.map_or(PREEMPTION_DELAY_MS, |_| 0),
        Placement::Before,
    )];
    let origin = finding.origin.iter();
    planned.extend(origin.map(|(_, stack)| (&stack[..], PREEMPTION_DELAY_MS, Placement::After)));
    // Delay the second task at its entry into the module, so that the first is asleep by then.
    planned.extend(writer.and_then(|Delay { stack, .. }| {
        let mut frames = stack.iter();
        let entry = frames.rposition(|frame| kernel.is_in_watched_module(*frame))?;
        Some((&stack[entry..], ENTRY_DELAY_MS, Placement::Entry))
    }));
    planned.extend(delays.iter().map(|delay| {
        let milliseconds = delay.sleep.unwrap_or(PREEMPTION_DELAY_MS);
        match position_before_inlined_call(kernel, delay, sources) {
            Some(previous) => (previous, milliseconds, Placement::After),
            None => (&delay.stack[..], milliseconds, Placement::Before),
        }
    }));
    planned
}

/// Returns the position of the previous instruction if `delay` is at the first instruction of an
/// inlined function. That first instruction often loads an argument, which in the source code
/// happens before the call.
fn position_before_inlined_call<'a>(
    kernel: &Kernel,
    delay: &'a Delay,
    sources: &dyn Sources,
) -> Option<&'a [u64]> {
    let previous = delay.previous.as_ref()?;
    let is_in_module = kernel.is_in_watched_module(previous[0]);
    let function = |stack| {
        Some(
            choose_frame(kernel, (stack, Placement::Before), is_in_module, sources)?
                .1?
                .function,
        )
    };
    let here = delay.stack.get(..1)?;
    let (inlined, caller) = (function(here)?, function(previous)?);
    let address = here[0].wrapping_sub(1);
    let levels = sources.lines(&[(address, kernel.symbols.locate(address)?)]);
    let is_caller = levels.iter().flatten().any(|line| line.function == caller);
    (inlined != caller && is_caller).then_some(previous)
}

/// Selects the frame in which to insert a delay: the innermost one in a C file of the code under
/// test. A delay in a header or a library function would slow down all callers.
fn choose_frame<'a>(
    kernel: &'a Kernel,
    (stack, placement): (&[u64], Placement),
    is_in_modules: bool,
    sources: &dyn Sources,
) -> Option<(Location<'a>, Option<SourceLine>)> {
    let frames = stack.iter().map(|after| after.wrapping_sub(1));
    let frames = frames.filter(|at| !is_in_modules || kernel.is_in_watched_module(*at));
    let mut frames = frames.filter_map(|at| Some((at, kernel.symbols.locate(at)?)));
    let is_under_test = |line: &SourceLine| {
        let is_general = CORE_KERNEL_PATHS
            .iter()
            .any(|part| line.path.contains(part));
        let is_c = line.path.rsplit('.').next() == Some("c");
        is_c && (is_in_modules || !is_general)
    };
    let with_line = frames.clone().find_map(|frame| {
        let mut lines = sources.lines(&[frame]).into_iter().flatten();
        let line = match placement {
            Placement::Entry => lines.rfind(is_under_test),
            Placement::Before | Placement::After => lines.find(is_under_test),
        };
        Some((frame.1, Some(line?)))
    });
    with_line.or_else(|| Some((frames.next()?.1, None)))
}

/// Maximum length of a delay that stands in for a preemption, in milliseconds. This is enough for
/// several system calls in an emulator.
const PREEMPTION_DELAY_MS: u32 = 5;
/// Maximum delay at the second task's entry into the module, in milliseconds.
const ENTRY_DELAY_MS: u32 = 20;
/// Path fragments of core kernel code, in which no delay is inserted.
const CORE_KERNEL_PATHS: [&str; 6] = [
    "/lib/",
    "/arch/",
    "/mm/sl",
    "/kernel/locking/",
    "/kernel/sched/",
    "/kernel/rcu/",
];
