//! Two-dimensional page walks for a nested guest: through its own tables, and for each of its
//! physical addresses through the hypervisor's.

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
pub(super) enum Ended<F> {
    Guest(PageFault),
    Host(F),
    Contended,
}

/// A fault in the hypervisor's tables.
pub(super) trait HostFault: Sized {
    fn of_stage(fault: StageFault) -> Option<Self>;
}

impl HostFault for NestedPageFault {
    fn of_stage(fault: StageFault) -> Option<Self> {
        match fault {
            StageFault::Npt(fault) => Some(fault),
            _ => None,
        }
    }
}

impl HostFault for ept::Fault {
    fn of_stage(fault: StageFault) -> Option<Self> {
        match fault {
            StageFault::Ept(fault) => Some(fault),
            _ => None,
        }
    }
}

pub(super) fn of_guest<F: HostFault>(error: WalkError<PageFault, Failure<Unbacked>>) -> Ended<F> {
    match error {
        WalkError::Fault(fault) => Ended::Guest(fault),
        WalkError::Table { source, .. } => match source.cause {
            Cause::Stage(fault) => F::of_stage(fault).map_or(Ended::Contended, Ended::Host),
            Cause::PageFault(fault) => Ended::Guest(fault),
            _ => Ended::Contended,
        },
        WalkError::Contended => Ended::Contended,
    }
}

pub(super) fn of_host<F>(error: WalkError<F, Unbacked>) -> Ended<F> {
    match error {
        WalkError::Fault(fault) => Ended::Host(fault),
        WalkError::Table { .. } | WalkError::Contended => Ended::Contended,
    }
}

/// The final access, to the result of the guest's translation.
pub(super) fn last(kind: AccessKind, guest: &Translation) -> StageAccess {
    StageAccess {
        kind,
        purpose: Purpose::Translated,
        user_address: guest.attributes.contains(Attributes::USER),
    }
}

/// Walks the guest's tables by `guest`, and the hypervisor's by `host`. A walk that fails sets no
/// accessed or dirty bits.
pub(super) fn walk_nested_tables<C>(
    ram: &Ram,
    guest: &Context,
    host: &C,
    (linear, access): (u64, Access),
) -> Result<(Translation, C::Translation), Ended<C::Fault>>
where
    C: Paging<Input = Gpa, Access = StageAccess>,
    C::Fault: HostFault,
    Mapping: From<C::Translation>,
    StageFault: From<C::Fault>,
{
    let machine = AllOnes(ram);
    let linear = Gva(linear);
    let stage = || Stage::new(1, host, BackingMemory::new(machine, 1), ());
    let found = probe(&stage().probing(), guest, linear, access, &mut ()).map_err(of_guest)?;
    let last = last(access.kind, &found);
    probe(&machine, host, found.gpa, last, &mut ()).map_err(of_host)?;
    let found = walk(&stage(), guest, linear, access, &mut ()).map_err(of_guest)?;
    let end = walk(&machine, host, found.gpa, last, &mut ()).map_err(of_host)?;
    Ok((found, end))
}

/// Sets the accessed and dirty bits of a walk up to where it fails.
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
    let stage = Stage::new(1, host, BackingMemory::new(AllOnes(ram), 1), ());
    // The failure is already known.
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
    let machine = AllOnes(ram);
    let stage = Stage::new(1, host, BackingMemory::new(machine, 1), ()).probing();
    let found = probe(&stage, guest, Gva(linear), access, &mut ()).ok()?;
    let end = probe(
        &machine,
        host,
        found.gpa,
        last(access.kind, &found),
        &mut (),
    )
    .ok()?;
    Some(Mapping::from(end).address.0)
}

/// RAM, and all ones where there is none: an entry with every reserved bit set, which faults in
/// either dimension.
#[derive(Clone, Copy)]
pub(super) struct AllOnes<'r>(pub(super) &'r Ram);

type Exchanged<T> = Exchange<T, Unbacked>;

impl TableMemory for AllOnes<'_> {
    type Error = Unbacked;

    fn load_u32(&self, at: Gpa) -> Result<u32, Unbacked> {
        Ok(self.0.load_u32(at).unwrap_or(u32::MAX))
    }

    fn load_u64(&self, at: Gpa) -> Result<u64, Unbacked> {
        Ok(self.0.load_u64(at).unwrap_or(u64::MAX))
    }

    fn compare_exchange_u32(&self, at: Gpa, current: u32, new: u32) -> Exchanged<u32> {
        self.0.compare_exchange_u32(at, current, new)
    }

    fn compare_exchange_u64(&self, at: Gpa, current: u64, new: u64) -> Exchanged<u64> {
        self.0.compare_exchange_u64(at, current, new)
    }
}
