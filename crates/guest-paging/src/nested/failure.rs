//! Errors that report why a nested walk failed, and at which translation stage.

use crate::x86::PageFault;
use crate::{Gpa, Unbacked, WalkError, arm, ept, npt, vtd};

/// A fault raised by a translation stage below the guest's page tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum StageFault {
    /// An EPT violation or misconfiguration.
    #[error(transparent)]
    Ept(#[from] ept::Fault),
    /// An AMD nested page fault.
    #[error(transparent)]
    Npt(#[from] npt::NestedPageFault),
    /// A VT-d second-stage fault.
    #[error("{0}")]
    Vtd(#[from] vtd::Fault),
    /// An Arm stage 2 fault.
    #[error("{0}")]
    Arm(#[from] arm::Fault),
    /// The access hit a page that is monitored by [`Traced`](super::Traced).
    #[error("{} at {gpa} meets a trace", super::traced::describe(*.access))]
    Traced {
        /// The address passed to the stage.
        gpa: Gpa,
        /// The access that was traced.
        access: super::StageAccess,
    },
}

/// Why a nested walk failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[error("dimension {dimension}: {cause}")]
pub struct Failure<E = Unbacked> {
    /// Which translation failed: 0 for the guest's page tables, 1 for the first stage below them,
    /// and so on. Missing backing memory is attributed to the last stage.
    pub dimension: u8,
    /// Why that translation failed.
    pub cause: Cause<E>,
}

/// Why one of the translations in a nested walk failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum Cause<E = Unbacked> {
    /// A page fault in an x86 guest's own tables (dimension 0).
    #[error("{0}")]
    PageFault(PageFault),
    /// See [`WalkError::NonCanonical`] (dimension 0).
    #[error("the address is not canonical")]
    NonCanonical,
    /// An L2 address is wider than the 48 bits that [`ComposedTables`](super::ComposedTables) map.
    /// The host must emulate the access.
    #[error("the address {0} is too wide for composed tables; emulate the access")]
    TooWideToCompose(Gpa),
    /// A stage 1 fault in an Arm guest's own tables (dimension 0).
    #[error("{0}")]
    Arm(arm::Fault),
    /// A fault in a lower translation stage, such as EPT.
    #[error("{0}")]
    Stage(StageFault),
    /// No memory backs the entry.
    #[error("the entry at {at} cannot be reached")]
    Absent {
        /// The entry's address in the backing memory.
        at: Gpa,
        /// The underlying memory error.
        source: E,
    },
    /// See [`WalkError::Contended`].
    #[error("the paging structures kept changing during the walk")]
    Contended,
}

impl<E> Failure<E> {
    /// Converts an error from walking the guest's tables. If a lower stage blocked access to a
    /// guest table, the failure stays attributed to that stage.
    #[cold]
    pub(super) fn from_guest_error<F>(error: WalkError<F, Self>) -> Self
    where
        Cause<E>: From<F>,
    {
        Self::from_walk_error(0, error, Cause::from)
    }

    #[cold]
    pub(super) fn from_stage_error(dimension: u8, error: WalkError<StageFault, Self>) -> Self {
        Self::from_walk_error(dimension, error, Cause::Stage)
    }

    fn from_walk_error<F>(
        dimension: u8,
        error: WalkError<F, Self>,
        cause: impl FnOnce(F) -> Cause<E>,
    ) -> Self {
        match error {
            WalkError::Fault(fault) => Self {
                dimension,
                cause: cause(fault),
            },
            WalkError::NonCanonical => Self {
                dimension,
                cause: Cause::NonCanonical,
            },
            WalkError::Table { source, .. } => source,
            WalkError::Contended => Self {
                dimension,
                cause: Cause::Contended,
            },
        }
    }
}

impl<E> From<PageFault> for Cause<E> {
    fn from(fault: PageFault) -> Self {
        Self::PageFault(fault)
    }
}

impl<E> From<arm::Fault> for Cause<E> {
    fn from(fault: arm::Fault) -> Self {
        Self::Arm(fault)
    }
}

/// Extracts an x86 guest page fault. Any other cause is returned as the error.
impl<E> TryFrom<Cause<E>> for PageFault {
    type Error = Cause<E>;

    fn try_from(cause: Cause<E>) -> Result<Self, Cause<E>> {
        match cause {
            Cause::PageFault(fault) => Ok(fault),
            other => Err(other),
        }
    }
}

/// Extracts an Arm stage 1 fault. Any other cause is returned as the error.
impl<E> TryFrom<Cause<E>> for arm::Fault {
    type Error = Cause<E>;

    fn try_from(cause: Cause<E>) -> Result<Self, Cause<E>> {
        match cause {
            Cause::Arm(fault) => Ok(fault),
            other => Err(other),
        }
    }
}
