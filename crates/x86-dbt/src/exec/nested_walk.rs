//! Two-dimensional page walks for a nested guest. Every physical address used in the walk of the
//! guest's tables is itself translated through the hypervisor's tables.

use guest_paging::nested::{
    BackingMemory, Cause, Failure, Mapping, Purpose, Stage, StageAccess, StageFault,
};
use guest_paging::npt::NestedPageFault;
use guest_paging::x86::{Access, AccessKind, Attributes, Context, PageFault, Translation};
use guest_paging::{
    Exchange, Gpa, Gva, Paging, TableMemory, Unbacked, WalkError, ept, probe, walk,
};

use crate::memory::ram::Ram;

/// Why a two-dimensional walk failed.
pub(super) enum NestedWalkError<F> {
    Guest(PageFault),
    NonCanonical,
    Host(F),
    Contended,
}

/// A fault in the hypervisor's tables.
pub(super) trait HostFault: Sized {
    fn from_stage_fault(fault: StageFault) -> Option<Self>;
}

impl HostFault for NestedPageFault {
    fn from_stage_fault(fault: StageFault) -> Option<Self> {
        match fault {
            StageFault::Npt(fault) => Some(fault),
            _ => None,
        }
    }
}

impl HostFault for ept::Fault {
    fn from_stage_fault(fault: StageFault) -> Option<Self> {
        match fault {
            StageFault::Ept(fault) => Some(fault),
            _ => None,
        }
    }
}

pub(super) fn guest_walk_error<F: HostFault>(
    error: WalkError<PageFault, Failure<Unbacked>>,
) -> NestedWalkError<F> {
    match error {
        WalkError::Fault(fault) => NestedWalkError::Guest(fault),
        WalkError::Table { source, .. } => match source.cause {
            Cause::Stage(fault) => {
                F::from_stage_fault(fault).map_or(NestedWalkError::Contended, NestedWalkError::Host)
            }
            Cause::PageFault(fault) => NestedWalkError::Guest(fault),
            _ => NestedWalkError::Contended,
        },
        WalkError::NonCanonical => NestedWalkError::NonCanonical,
        WalkError::Contended => NestedWalkError::Contended,
    }
}

pub(super) fn host_walk_error<F>(error: WalkError<F, Unbacked>) -> NestedWalkError<F> {
    match error {
        WalkError::Fault(fault) => NestedWalkError::Host(fault),
        WalkError::NonCanonical | WalkError::Table { .. } | WalkError::Contended => {
            NestedWalkError::Contended
        }
    }
}

/// Describes the second-stage access to the physical address that the guest's tables produced.
pub(super) fn final_access(kind: AccessKind, guest: &Translation) -> StageAccess {
    StageAccess {
        kind,
        purpose: Purpose::Translated,
        user_address: guest.attributes.contains(Attributes::USER),
    }
}

/// Translates `linear` through both stages. `guest` is the nested guest's paging context, and
/// `host` is the hypervisor's. A failed walk sets no accessed or dirty bits.
pub(super) fn walk_nested_tables<C>(
    ram: &Ram,
    guest: &Context,
    host: &C,
    (linear, access): (u64, Access),
) -> Result<(Translation, C::Translation), NestedWalkError<C::Fault>>
where
    C: Paging<Input = Gpa, Access = StageAccess>,
    C::Fault: HostFault,
    Mapping: From<C::Translation>,
    StageFault: From<C::Fault>,
{
    let machine = OpenBusMemory(ram);
    let linear = Gva(linear);
    let stage = || Stage::new(1, host, BackingMemory::new(machine, 1), ());
    // Probe both stages first, and set accessed and dirty bits only if neither faults.
    let found =
        probe(&stage().probing(), guest, linear, access, &mut ()).map_err(guest_walk_error)?;
    let final_access = final_access(access.kind, &found);
    probe(&machine, host, found.gpa, final_access, &mut ()).map_err(host_walk_error)?;
    let found = walk(&stage(), guest, linear, access, &mut ()).map_err(guest_walk_error)?;
    let end = walk(&machine, host, found.gpa, final_access, &mut ()).map_err(host_walk_error)?;
    Ok((found, end))
}

/// Repeats a failed walk to set the accessed and dirty bits up to the point of failure.
pub(super) fn mark_nested_tables<C>(
    ram: &Ram,
    guest: &Context,
    host: &C,
    (linear, access): (u64, Access),
) where
    C: Paging<Input = Gpa, Access = StageAccess>,
    Mapping: From<C::Translation>,
    StageFault: From<C::Fault>,
{
    let stage = Stage::new(1, host, BackingMemory::new(OpenBusMemory(ram), 1), ());
    // Ignore the result, because the caller already has the fault.
    let _ = walk(&stage, guest, Gva(linear), access, &mut ());
}

/// Translates `linear` through both paging stages without setting accessed or dirty bits.
pub(super) fn probe_nested_tables<C>(
    ram: &Ram,
    guest: &Context,
    host: &C,
    (linear, access): (u64, Access),
) -> Option<u64>
where
    C: Paging<Input = Gpa, Access = StageAccess>,
    Mapping: From<C::Translation>,
    StageFault: From<C::Fault>,
{
    let machine = OpenBusMemory(ram);
    let stage = Stage::new(1, host, BackingMemory::new(machine, 1), ()).probing();
    let found = probe(&stage, guest, Gva(linear), access, &mut ()).ok()?;
    let end = probe(
        &machine,
        host,
        found.gpa,
        final_access(access.kind, &found),
        &mut (),
    )
    .ok()?;
    Some(Mapping::from(end).address.0)
}

/// Guest memory in which unbacked addresses read as all ones. Such a page table entry has reserved
/// bits set, so the walk faults.
#[derive(Clone, Copy)]
pub(super) struct OpenBusMemory<'r>(pub(super) &'r Ram);

type ExchangeResult<T> = Exchange<T, Unbacked>;

impl TableMemory for OpenBusMemory<'_> {
    type Error = Unbacked;

    fn load_u32(&self, at: Gpa) -> Result<u32, Unbacked> {
        Ok(self.0.load_u32(at).unwrap_or(u32::MAX))
    }

    fn load_u64(&self, at: Gpa) -> Result<u64, Unbacked> {
        Ok(self.0.load_u64(at).unwrap_or(u64::MAX))
    }

    fn compare_exchange_u32(&self, at: Gpa, current: u32, new: u32) -> ExchangeResult<u32> {
        self.0.compare_exchange_u32(at, current, new)
    }

    fn compare_exchange_u64(&self, at: Gpa, current: u64, new: u64) -> ExchangeResult<u64> {
        self.0.compare_exchange_u64(at, current, new)
    }
}
