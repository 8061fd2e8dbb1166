//! The faults that detectors find.

use std::fmt::{self, Write};

use crate::kernel::Kernel;
use crate::symbols::Location;

/// A fault in a kernel or a program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The kind of fault.
    pub fault: Fault,
    /// How certain the finding is.
    pub certainty: Certainty,
    /// The vCPU that caused the fault.
    pub processor: usize,
    /// The faulting vCPU's call stack, innermost function first.
    pub stack: Vec<u64>,
    /// The vCPU and call stack of the other event involved in the fault.
    ///
    /// For a memory error, that event is the latest free of the object, or its allocation if the
    /// object is still in use. For a fault that the kernel reports,
    /// [shrinking](crate::Search::shrink) fills in the likely cause, which is the write by another
    /// vCPU that the faulting vCPU read last.
    pub origin: Option<(usize, Vec<u64>)>,
}

/// The kind of a fault.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Fault {
    /// An access to freed memory that has not been allocated again.
    UseAfterFree {
        /// Whether the access is a write.
        write: bool,
        /// Offset in the object.
        offset: u64,
        /// Size of the object.
        size: u64,
    },
    /// An access to the free space before or after an object.
    OutOfBounds {
        /// Whether the access is a write.
        write: bool,
        /// Offset from the start of the object.
        offset: i64,
        /// The requested size of the object.
        size: u64,
    },
    /// Two vCPUs access the same memory at the same time without a common lock, and at least one of
    /// them writes.
    DataRace {
        /// Start address of the memory.
        start: u64,
        /// The memory's length in bytes.
        length: u64,
        /// Whether each access is a write. The faulting vCPU's access comes first.
        writes: [bool; 2],
        /// The value in memory before the other vCPU's access, between the two accesses, and after
        /// both.
        values: [u64; 3],
        /// Whether this is a lost update, in which the faulting vCPU read a value and then
        /// overwrote the other vCPU's newer value.
        is_lost: bool,
    },
    /// Memory is freed a second time.
    DoubleFree {
        /// Size of the object.
        size: u64,
    },
    /// A deadlock. The vCPUs spin in loops that no other vCPU can end, for example because each
    /// waits for a lock that the other holds.
    Lockup {
        /// Number of deadlocked vCPUs. At most two of their stacks are reported.
        processors: usize,
    },
    /// The kernel itself has reported the fault.
    Kernel {
        /// A short description.
        what: String,
    },
    /// A program failed.
    Program {
        /// A short description.
        what: String,
    },
}

/// How certain a finding is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Certainty {
    /// The finding may be harmless: a data race, or an access from outside the watched modules.
    Likely,
    /// The finding is a definite bug.
    Certain,
}

impl Finding {
    /// Returns a key for deduplicating findings, made of the fault's kind and function names.
    #[must_use]
    pub fn key(&self, kernel: &Kernel) -> String {
        let function = |address: &u64| {
            kernel
                .symbols
                .locate(address.wrapping_sub(1))
                .map(|location| location.function.to_owned())
        };
        let kind = match &self.fault {
            Fault::UseAfterFree { .. } => "use after free",
            Fault::OutOfBounds { .. } => "out of bounds",
            Fault::DataRace { .. } => "data race",
            Fault::DoubleFree { .. } => "double free",
            Fault::Lockup { .. } => "lockup",
            // Strip the address from the description, because addresses differ between runs.
            Fault::Kernel { what } | Fault::Program { what } => {
                what.split(" at 0x").next().unwrap_or(what)
            }
        };
        if let (Fault::DataRace { .. } | Fault::Lockup { .. }, Some((_, other))) =
            (&self.fault, &self.origin)
        {
            // Sort the two sides, so that the key does not depend on their order. Prefer module
            // frames, because deadlocked vCPUs all spin in the same lock function.
            let both = [&self.stack, other].map(|stack| {
                let mut stack = stack.iter();
                let module_frame = stack.clone().find(|at| kernel.is_in_watched_module(**at));
                module_frame.or_else(|| stack.next()).and_then(function)
            });
            let mut both = both.map(Option::unwrap_or_default);
            both.sort();
            return format!("{kind} of {}", both.join(" and "));
        }
        let stack = self.stack.iter().filter_map(function);
        let frames: Vec<_> = stack.take(2).collect();
        format!("{kind} in {}", frames.join(" < "))
    }

    /// Returns the innermost watched-module function on each of the finding's stacks. Findings that
    /// share such a function usually have the same cause.
    ///
    /// The list is empty for a data race, because a harmless race may share a function with a real
    /// fault.
    #[must_use]
    pub fn subjects(&self, kernel: &Kernel) -> Vec<String> {
        if matches!(self.fault, Fault::DataRace { .. }) {
            return Vec::new();
        }
        let origin = self.origin.iter().map(|(_, stack)| stack);
        let stacks = std::iter::once(&self.stack).chain(origin);
        let subject = |stack: &Vec<u64>| {
            let mut frames = stack.iter();
            let module_frame = frames.find(|frame| kernel.is_in_watched_module(**frame))?;
            Some(kernel.symbols.locate(module_frame - 1)?.function.to_owned())
        };
        stacks.filter_map(subject).collect()
    }

    /// Describes the finding in a few lines, with symbolized call stacks. `line` supplies the
    /// source positions of the innermost frames.
    #[must_use]
    pub fn describe(
        &self,
        kernel: &Kernel,
        line: &dyn Fn(u64, Location<'_>) -> Option<String>,
    ) -> String {
        // Look up the address minus 1. If the call is the last instruction of its function, the
        // return address itself lies outside the function.
        let location = |(depth, &address): (usize, &u64)| {
            let Some(call) = kernel.symbols.locate(address.wrapping_sub(1)) else {
                return format!("{address:#x}");
            };
            let line = (depth < FRAMES_WITH_SOURCE_LINES)
                .then(|| line(address - 1, call))
                .flatten();
            let line = line.map_or_else(String::new, |line| format!(" ({line})"));
            let offset = call.offset + 1;
            format!("{}{line}", Location { offset, ..call })
        };
        let list = |stack: &[u64]| {
            let frames = stack.iter().enumerate().map(location);
            frames.collect::<Vec<_>>().join(" < ")
        };
        let what = match &self.fault {
            Fault::UseAfterFree {
                write,
                offset,
                size,
            } => {
                let verb = if *write { "written" } else { "read" };
                format!("freed memory is {verb}: byte {offset} of {size}")
            }
            Fault::OutOfBounds {
                write,
                offset,
                size,
            } => {
                let verb = if *write { "written" } else { "read" };
                let location = match offset.checked_sub_unsigned(*size) {
                    _ if *offset < 0 => {
                        format!("{} before", format_byte_count(offset.unsigned_abs()))
                    }
                    Some(0) | None => "right behind".to_owned(),
                    Some(distance) => {
                        format!("{} behind", format_byte_count(distance.unsigned_abs()))
                    }
                };
                format!(
                    "memory is {verb} out of bounds: {location} an object of {}",
                    format_byte_count(*size)
                )
            }
            Fault::DataRace {
                start: _,
                length,
                writes,
                values: [initial, intermediate, now],
                is_lost,
            } => match (is_lost, writes) {
                (true, _) => format!(
                    "an update of {} is lost: {initial:#x} was read, another processor wrote {intermediate:#x}, and {now:#x} is written over it",
                    format_byte_count(*length)
                ),
                (false, [false, _]) => format!(
                    "{} change while they are read: {initial:#x} becomes {intermediate:#x}",
                    format_byte_count(*length)
                ),
                (false, [true, _]) => format!(
                    "{} change while another processor accesses them: {intermediate:#x} becomes {now:#x}",
                    format_byte_count(*length)
                ),
            },
            Fault::DoubleFree { size } => format!("{} are freed twice", format_byte_count(*size)),
            Fault::Lockup { processors: 1 } => {
                "a processor waits for ever, as for a lock that it has itself".to_owned()
            }
            Fault::Lockup { processors } => {
                format!("{processors} processors wait for ever, as for locks of each other")
            }
            Fault::Kernel { what } | Fault::Program { what } => what.clone(),
        };
        let suffix = if self.certainty == Certainty::Likely {
            " (likely)"
        } else {
            ""
        };
        let mut text = format!("{what}{suffix}");
        if !self.stack.is_empty() {
            let _ = write!(
                text,
                "\n  by processor {}: {}",
                self.processor,
                list(&self.stack)
            );
        }
        if let Some((processor, stack)) = &self.origin {
            let what = match self.fault {
                Fault::OutOfBounds { .. } => "allocated",
                Fault::DataRace { .. } | Fault::Lockup { .. } => "and",
                Fault::Kernel { .. } => "after reading memory written",
                _ => "freed",
            };
            let _ = write!(text, "\n  {what} by processor {processor}: {}", list(stack));
        }
        text
    }
}

fn format_byte_count(count: u64) -> String {
    let plural = if count == 1 { "" } else { "s" };
    format!("{count} byte{plural}")
}

/// Formats a short description of the fault, without its location or call stacks.
impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::UseAfterFree { .. } => f.write_str("use of freed memory"),
            Self::OutOfBounds { .. } => f.write_str("access out of bounds"),
            Self::DataRace { .. } => f.write_str("data race"),
            Self::DoubleFree { .. } => f.write_str("memory freed twice"),
            Self::Lockup { .. } => f.write_str("processors that wait for ever"),
            Self::Kernel { what } | Self::Program { what } => f.write_str(what),
        }
    }
}

/// Number of functions per stack that are shown with source positions.
const FRAMES_WITH_SOURCE_LINES: usize = 3;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsymbolized_frame_is_printed_as_address() {
        let kernel = Kernel::new("ffffffff81000000 T kfree\n", None).unwrap();
        let finding = Finding {
            fault: Fault::DoubleFree { size: 8 },
            certainty: Certainty::Certain,
            processor: 1,
            stack: vec![0, 0xffff_ffff_8100_0004],
            origin: None,
        };
        assert_eq!(finding.key(&kernel), "double free in kfree");
        let text = finding.describe(&kernel, &|_, _| None);
        assert!(text.ends_with("by processor 1: 0x0 < kfree+0x4"), "{text}");
    }
}
