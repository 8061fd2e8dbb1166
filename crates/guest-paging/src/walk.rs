//! The page-table walker, which is generic over the table format.

use crate::format::{Entry, Format};
use crate::memory::{RegionHint, TableMemory, Unbacked};
use crate::observer::{Observer, Reference, ReferenceKind};
use crate::{Gpa, x86};

/// Maximum number of times a walk restarts. A walk restarts if an entry changes after it was loaded
/// but before its flags are updated.
///
/// A restart means that another processor changed the entry, so only a guest that rewrites it in a
/// tight loop can reach the limit.
pub const RESTARTS_MAX: u32 = 64;

/// Why a walk failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum WalkError<F = x86::PageFault, E = Unbacked> {
    /// A fault to deliver to the guest.
    #[error("{0}")]
    Fault(F),
    /// An x86 address is not canonical. A processor raises #GP(0), or #SS(0) for the stack. On Arm,
    /// such an address causes an ordinary [`Fault`](Self::Fault).
    #[error("the address is not canonical")]
    NonCanonical,
    /// A paging-structure entry is inaccessible. The outcome depends on the emulated platform, so
    /// the caller must decide how to handle it.
    #[error("the level {level} entry at {at} cannot be reached")]
    Table {
        /// Level of the entry, counted from the leaf.
        level: u8,
        /// The address of the entry.
        at: Gpa,
        /// The underlying memory error.
        source: E,
    },
    /// An entry changed concurrently in each of [`RESTARTS_MAX`] attempts. The caller should retry
    /// the instruction later.
    #[error("the paging structures kept changing during {RESTARTS_MAX} walks")]
    Contended,
}

impl<F, E> WalkError<F, E> {
    pub(crate) fn map_fault<G>(self, f: impl FnOnce(F) -> G) -> WalkError<G, E> {
        match self {
            Self::Fault(fault) => WalkError::Fault(f(fault)),
            Self::Table { level, at, source } => WalkError::Table { level, at, source },
            Self::NonCanonical => WalkError::NonCanonical,
            Self::Contended => WalkError::Contended,
        }
    }
}

type WalkResult<F, M> =
    Result<<F as Format>::Translation, WalkError<<F as Format>::Fault, <M as TableMemory>::Error>>;

/// Translates `input`. Sets accessed and dirty flags if `SET_FLAGS` is true, and writes nothing
/// otherwise.
#[inline(always)]
pub(crate) fn walk<F: Format, M: TableMemory, O: Observer, const SET_FLAGS: bool>(
    memory: &M,
    context: &F::Context,
    input: u64,
    access: F::Access,
    observer: &mut O,
) -> WalkResult<F, M> {
    if !observer.listens() {
        let first = walk_fast::<F, M, SET_FLAGS>(memory, RegionHint::First, context, input, access);
        if let Some(translation) = first {
            return Ok(translation);
        }
    }
    walk_slow::<F, M, O, SET_FLAGS>(memory, context, input, access, observer)
}

/// The fast path for the common case, in which the access is permitted and all accessed and dirty
/// flags are already set. Returns `None` in any other case, so the only state it has to track is
/// the denied permissions.
#[inline(always)]
pub(crate) fn walk_fast<F: Format, M: TableMemory, const SET_FLAGS: bool>(
    memory: &M,
    hint: RegionHint,
    context: &F::Context,
    input: u64,
    access: F::Access,
) -> Option<F::Translation> {
    let (top, table) = F::root(context, input, access).ok()?;
    let denied = F::NO_RESTRICTIONS;
    // The levels are unrolled with a macro so that shifts and masks become constants. The compiler
    // would not unroll a loop.
    macro_rules! step {
        ($level:literal, $table:ident, $denied:ident) => {
            if $level > top {
                ($table, $denied)
            } else {
                let offset = F::offset(context, input, $level);
                let entry = F::Entry::peek(memory, hint, $table, offset)?;
                let denied = F::deny($denied, $level, entry);
                if $level == 1 || !F::is_fast_path_table(context, SET_FLAGS, $level, entry, access)
                {
                    if $level > 1 {
                        // This makes the walk to a small page one straight line.
                        core::hint::cold_path();
                    }
                    let done = F::is_leaf(context, $level, entry)
                        && F::ends_fast_path(context, SET_FLAGS, $level, denied, entry, access);
                    return done.then(|| F::translation(context, input, $level, denied, entry));
                }
                (F::table(context, entry), denied)
            }
        };
    }
    let (table, denied) = step!(5, table, denied);
    let (table, denied) = step!(4, table, denied);
    let (table, denied) = step!(3, table, denied);
    let (table, denied) = step!(2, table, denied);
    let (_, _) = step!(1, table, denied);
    None
}

/// The slow path. Retries the fast path in the second memory region, and then falls back to a full
/// walk.
#[cold]
#[inline(never)]
fn walk_slow<F: Format, M: TableMemory, O: Observer, const SET_FLAGS: bool>(
    memory: &M,
    context: &F::Context,
    input: u64,
    access: F::Access,
    observer: &mut O,
) -> WalkResult<F, M> {
    if !observer.listens() {
        let second =
            walk_fast::<F, M, SET_FLAGS>(memory, RegionHint::Second, context, input, access);
        if let Some(translation) = second {
            return Ok(translation);
        }
    }
    walk_from::<F, M, O, SET_FLAGS>(memory, context, input, access, observer, None)
}

/// The starting point of a walk: a table, its level, and the permissions denied by higher levels.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Start<E> {
    pub(crate) level: u8,
    pub(crate) table: Gpa,
    pub(crate) denied: E,
}

/// Performs a full walk, restarting if an entry changes concurrently. Begins at `start` if it is
/// given, and at the root otherwise.
pub(crate) fn walk_from<F: Format, M: TableMemory, O: Observer, const SET_FLAGS: bool>(
    memory: &M,
    context: &F::Context,
    input: u64,
    access: F::Access,
    observer: &mut O,
    start: Option<Start<F::Entry>>,
) -> WalkResult<F, M> {
    let mut walk = Walk::<F, M, O, SET_FLAGS> {
        memory,
        context,
        input,
        access,
        observer,
        start,
    };
    for _ in 0..RESTARTS_MAX {
        match walk.descend() {
            Ok(translation) => return Ok(translation),
            Err(AttemptError::Failed(error)) => return Err(error),
            // Another processor changed an entry, so its address and permissions must be checked
            // again.
            Err(AttemptError::LostRace) => {}
        }
    }
    Err(WalkError::Contended)
}

struct Walk<'a, F: Format, M, O, const SET_FLAGS: bool> {
    memory: &'a M,
    context: &'a F::Context,
    input: u64,
    access: F::Access,
    observer: &'a mut O,
    start: Option<Start<F::Entry>>,
}

/// Why a walk ended without a translation.
enum AttemptError<F, E> {
    Failed(WalkError<F, E>),
    LostRace,
}

type AttemptResult<T, F, M> =
    Result<T, AttemptError<<F as Format>::Fault, <M as TableMemory>::Error>>;

impl<F: Format, M: TableMemory, O: Observer, const SET_FLAGS: bool> Walk<'_, F, M, O, SET_FLAGS> {
    fn descend(&mut self) -> AttemptResult<F::Translation, F, M> {
        let Start {
            mut level,
            mut table,
            mut denied,
        } = self.start()?;
        loop {
            let at = Gpa(table.0 + F::offset(self.context, self.input, level));
            let mut entry = self.load(level, at)?;
            if !F::is_usable(self.context, SET_FLAGS, level, entry) {
                entry = self.check_and_mark(level, at, entry)?;
            }
            // Permissions are only checked at the leaf, so a missing or malformed entry further
            // down takes priority over a protection fault.
            denied = F::deny(denied, level, entry);
            if F::is_leaf(self.context, level, entry) {
                return self.finish(level, at, denied, entry);
            }
            table = F::table(self.context, entry);
            level -= 1;
        }
    }

    fn start(&self) -> AttemptResult<Start<F::Entry>, F, M> {
        if let Some(start) = self.start {
            return Ok(start);
        }
        let root = F::root(self.context, self.input, self.access);
        let (level, table) = root.map_err(|fault| AttemptError::Failed(WalkError::Fault(fault)))?;
        Ok(Start {
            level,
            table,
            denied: F::NO_RESTRICTIONS,
        })
    }

    fn load(&mut self, level: u8, at: Gpa) -> AttemptResult<F::Entry, F, M> {
        let entry = F::Entry::load(self.memory, at)
            .map_err(|source| inaccessible_entry(level, at, source))?;
        self.observe(level, at, entry, ReferenceKind::Load);
        Ok(entry)
    }

    /// Faults on an invalid entry, or sets the accessed flag of a non-leaf entry. A leaf's flags
    /// are set later, after the permission check.
    fn check_and_mark(
        &mut self,
        level: u8,
        at: Gpa,
        entry: F::Entry,
    ) -> AttemptResult<F::Entry, F, M> {
        if let Some(fault) =
            F::invalid_entry_fault(self.context, self.input, level, entry, self.access)
        {
            return Err(AttemptError::Failed(WalkError::Fault(fault)));
        }
        if F::is_leaf(self.context, level, entry) {
            return Ok(entry);
        }
        self.update_entry(level, at, entry, F::mark_table(entry))
    }

    fn finish(
        &mut self,
        level: u8,
        at: Gpa,
        denied: F::Entry,
        mut leaf: F::Entry,
    ) -> AttemptResult<F::Translation, F, M> {
        if !F::permits(self.context, denied, leaf, self.access) {
            let denial = F::permission_fault(self.context, self.input, denied, leaf, self.access);
            return Err(AttemptError::Failed(WalkError::Fault(denial)));
        }
        let marked = F::mark_leaf(self.context, leaf, self.access);
        if SET_FLAGS && marked != leaf {
            leaf = self.update_entry(level, at, leaf, marked)?;
        }
        Ok(F::translation(
            self.context,
            self.input,
            level,
            denied,
            leaf,
        ))
    }

    /// Atomically replaces `entry` with `marked`, and returns `marked`. Fails with `LostRace` if
    /// the entry has changed since it was loaded.
    fn update_entry(
        &mut self,
        level: u8,
        at: Gpa,
        entry: F::Entry,
        marked: F::Entry,
    ) -> AttemptResult<F::Entry, F, M> {
        // A plain store could overwrite a concurrent change, such as the guest unmapping the page.
        let exchanged = F::Entry::compare_exchange(self.memory, at, entry, marked);
        match exchanged.map_err(|source| inaccessible_entry(level, at, source))? {
            Ok(_) => {
                self.observe(level, at, entry, ReferenceKind::Update(marked.into()));
                Ok(marked)
            }
            Err(found) => {
                self.observe(level, at, found, ReferenceKind::LostUpdate);
                Err(AttemptError::LostRace)
            }
        }
    }

    fn observe(&mut self, level: u8, at: Gpa, entry: F::Entry, kind: ReferenceKind) {
        self.observer.reference(Reference {
            dimension: 0,
            level,
            at,
            entry: entry.into(),
            kind,
        });
    }
}

fn inaccessible_entry<F, E>(level: u8, at: Gpa, source: E) -> AttemptError<F, E> {
    AttemptError::Failed(WalkError::Table { level, at, source })
}
