//! First-stage, second-stage and nested page walks, and the conversion of their errors to VT-d
//! fault reasons.

use guest_paging::nested::{BackingMemory, Cause, Purpose, Stage, StageAccess};
use guest_paging::x86::{Access, AccessKind as PagingKind, Attributes, Privilege};
use guest_paging::{Gpa, Gva, Reference, SearchedMemory, Unbacked, WalkError, vtd, walk};
use vm_memory::GuestMemory;

use crate::context::{Context, FirstStage, SecondStage, TranslationType};
use crate::fault::{AccessKind, Reason};
use crate::iotlb::{Entry, Rights};
use crate::translate::Request;

/// The IOTLB entry produced by a walk, or the reason why the walk faulted.
type WalkResult = Result<Entry, Reason>;

impl Context {
    pub(crate) fn walk<M: GuestMemory + ?Sized>(
        &self,
        memory: &SearchedMemory<'_, M>,
        request: &Request,
    ) -> WalkResult {
        match &self.translation {
            TranslationType::PassThrough => unreachable!("nothing is walked"),
            TranslationType::Second(second) => self.walk_second_stage(memory, second, request),
            TranslationType::First(first) => walk_first_stage(memory, first, request),
            TranslationType::Nested(first, second) => walk_nested(memory, first, second, request),
        }
    }

    fn walk_second_stage<M: GuestMemory + ?Sized>(
        &self,
        memory: &SearchedMemory<'_, M>,
        second: &SecondStage,
        request: &Request,
    ) -> WalkResult {
        let mut found = None;
        // An AtomicOp both reads and writes, so walk once for each permission.
        for kind in paging_kinds(request.kind) {
            let access = StageAccess {
                kind,
                purpose: Purpose::Translated,
                user_address: false,
            };
            let input = Gpa(request.address.0);
            match walk(memory, &second.context, input, access, &mut ()) {
                Ok(translation) => found = Some(translation),
                Err(error) => {
                    // Only scalable mode has separate fault reasons for missing and denied entries.
                    let absent = self.scalable && is_absent(memory, second, input, access);
                    return Err(second_stage_fault_reason(
                        self.scalable,
                        absent,
                        second.levels(),
                        error,
                    ));
                }
            }
        }
        let translation = found.expect("one kind at least");
        // With dirty tracking, a read must not cache write permission. The first write has to walk
        // again to set the dirty flag.
        let write = translation.write && (!second.flags || request.kind.writes());
        let mut rights = Rights::USER;
        rights.set(Rights::READ, translation.read);
        rights.set(Rights::WRITE, write);
        rights.set(Rights::PRIVILEGED_WRITE, write);
        rights.set(Rights::SNOOP, translation.snoop);
        Ok(Entry {
            page: page(translation.address.0, translation.size as u8),
            inside_bits: translation.size as u8,
            rights,
        })
    }
}

impl SecondStage {
    pub(crate) fn levels(&self) -> u8 {
        (self.width - 12) / 9
    }
}

/// Returns whether the walk ends at a non-present entry, which has neither read nor write
/// permission.
fn is_absent<M: GuestMemory + ?Sized>(
    memory: &SearchedMemory<'_, M>,
    second: &SecondStage,
    input: Gpa,
    access: StageAccess,
) -> bool {
    let mut last = LastReference(None);
    let _ = guest_paging::probe(memory, &second.context, input, access, &mut last);
    last.0.is_some_and(|reference| reference.entry & 3 == 0)
}

/// An observer that records the last memory reference of a walk.
struct LastReference(Option<Reference>);

impl guest_paging::Observer for LastReference {
    fn reference(&mut self, reference: Reference) {
        self.0 = Some(reference);
    }
}

fn second_stage_fault_reason(
    scalable: bool,
    absent: bool,
    levels: u8,
    error: WalkError<vtd::Fault, Unbacked>,
) -> Reason {
    match (error, scalable) {
        (WalkError::Fault(vtd::Fault::BeyondWidth), false) => Reason::BeyondWidth,
        (WalkError::Fault(vtd::Fault::BeyondWidth), true) => Reason::ScalableBeyondWidth,
        (WalkError::Fault(vtd::Fault::Reserved), false) => Reason::TableReserved,
        (WalkError::Fault(vtd::Fault::Reserved), true) => Reason::SecondReserved,
        (WalkError::Fault(_), true) if absent => Reason::SecondNotPresent,
        (WalkError::Fault(vtd::Fault::WriteDenied), false) => Reason::WriteDenied,
        (WalkError::Fault(vtd::Fault::WriteDenied), true) => Reason::ScalableWriteDenied,
        (WalkError::Fault(vtd::Fault::ReadDenied), false) => Reason::ReadDenied,
        (WalkError::Fault(vtd::Fault::ReadDenied), true) => Reason::ScalableReadDenied,
        (_, false) => Reason::TableInaccessible,
        (WalkError::Table { level, .. }, true) if level == levels => Reason::SecondTopInaccessible,
        (_, true) => Reason::SecondInaccessible,
    }
}

fn first_stage_access(request: &Request, kind: PagingKind) -> Access {
    let privilege = if request.privileged && request.pasid.is_some() {
        Privilege::Supervisor
    } else {
        Privilege::User
    };
    Access::new(kind, privilege)
}

fn walk_first_stage<M: GuestMemory + ?Sized>(
    memory: &SearchedMemory<'_, M>,
    first: &FirstStage,
    request: &Request,
) -> WalkResult {
    let mut found = None;
    for kind in paging_kinds(request.kind) {
        let access = first_stage_access(request, kind);
        let result = walk(
            memory,
            &first.context,
            Gva(request.address.0),
            access,
            &mut (),
        );
        found = Some(result.map_err(|error| match error {
            WalkError::Fault(fault) => first_stage_fault_reason(memory, first, request, fault),
            WalkError::Table { level, .. } if level == first.levels => Reason::FirstTopInaccessible,
            WalkError::Table { .. } => Reason::FirstInaccessible,
            WalkError::NonCanonical => Reason::NotCanonical,
            WalkError::Contended => Reason::FirstUpdateFailed,
        })?);
    }
    let translation = found.expect("one kind at least");
    let size = translation.size as u8;
    Ok(Entry {
        page: page(translation.gpa.0, size),
        inside_bits: size,
        rights: first_stage_rights(first, translation.attributes),
    })
}

fn first_stage_rights(first: &FirstStage, attributes: Attributes) -> Rights {
    let has = |flag| attributes.contains(flag);
    let mut rights = Rights::READ;
    rights.set(Rights::USER, has(Attributes::USER));
    // A clean page is cached as read-only, so that the first write walks and sets the dirty flag.
    rights.set(Rights::WRITE, has(Attributes::WRITE | Attributes::DIRTY));
    let privileged = has(Attributes::WRITE) || !first.write_protect;
    rights.set(
        Rights::PRIVILEGED_WRITE,
        privileged && has(Attributes::DIRTY),
    );
    rights
}

/// Converts an x86 page fault to a VT-d fault reason. The error code does not say which permission
/// is missing, so this probes the address again with a read.
fn first_stage_fault_reason<T: guest_paging::TableMemory>(
    memory: &T,
    first: &FirstStage,
    request: &Request,
    fault: guest_paging::x86::PageFault,
) -> Reason {
    use guest_paging::x86::ErrorCode;
    let code = fault.error_code;
    if code.contains(ErrorCode::RESERVED) {
        return Reason::FirstReserved;
    }
    if !code.contains(ErrorCode::PRESENT) {
        return Reason::FirstNotPresent;
    }
    // A present first-stage page can only deny a read through its user/supervisor bit.
    let read = first_stage_access(request, PagingKind::Read);
    let readable = guest_paging::probe(
        memory,
        &first.context,
        Gva(request.address.0),
        read,
        &mut (),
    );
    if readable.is_ok() {
        Reason::ScalableWriteDenied
    } else {
        Reason::UserDenied
    }
}

fn walk_nested<M: GuestMemory + ?Sized>(
    memory: &SearchedMemory<'_, M>,
    first: &FirstStage,
    second: &SecondStage,
    request: &Request,
) -> WalkResult {
    let stage = Stage::new(1, &second.context, BackingMemory::new(memory, 1), ());
    let mut found = None;
    for kind in paging_kinds(request.kind) {
        let access = first_stage_access(request, kind);
        let result = walk(
            &stage,
            &first.context,
            Gva(request.address.0),
            access,
            &mut (),
        );
        let translation = result.map_err(|error| match error {
            WalkError::Fault(fault) => first_stage_fault_reason(&stage, first, request, fault),
            WalkError::Table { level, source, .. } => {
                nested_table_fault_reason(level == first.levels, source.cause)
            }
            WalkError::NonCanonical => Reason::NotCanonical,
            WalkError::Contended => Reason::FirstUpdateFailed,
        })?;
        let access = StageAccess {
            kind,
            purpose: Purpose::Translated,
            user_address: false,
        };
        let at = translation.gpa;
        // Walk the second stage directly, because `Stage` does not return permissions.
        let second_stage = walk(memory, &second.context, at, access, &mut ());
        let second_stage = second_stage.map_err(|error| match error {
            WalkError::Fault(vtd::Fault::BeyondWidth) => Reason::FirstResultBeyondSecond,
            error => {
                let absent = is_absent(memory, second, at, access);
                second_stage_fault_reason(true, absent, second.levels(), error)
            }
        })?;
        found = Some((translation, second_stage));
    }
    let (translation, second_stage) = found.expect("one kind at least");
    // The combined mapping is only contiguous within the smaller of the two pages.
    let inside_bits = (translation.size as u8).min(second_stage.size as u8);
    let mut rights = first_stage_rights(first, translation.attributes);
    if !second_stage.write || second.flags && !request.kind.writes() {
        rights -= Rights::WRITE | Rights::PRIVILEGED_WRITE;
    }
    rights.set(Rights::READ, second_stage.read);
    rights.set(Rights::SNOOP, second_stage.snoop);
    Ok(Entry {
        page: page(second_stage.address.0, inside_bits),
        inside_bits,
        rights,
    })
}

/// Returns the fault reason for a first-stage entry that could not be accessed through the second
/// stage.
fn nested_table_fault_reason(top: bool, cause: Cause<Unbacked>) -> Reason {
    use guest_paging::nested::StageFault;
    match cause {
        Cause::Stage(StageFault::Vtd(vtd::Fault::BeyondWidth)) => Reason::FirstBeyondSecond,
        Cause::Stage(StageFault::Vtd(vtd::Fault::Reserved)) => Reason::SecondReserved,
        Cause::Stage(StageFault::Vtd(vtd::Fault::WriteDenied)) => Reason::FirstUnwritable,
        Cause::Stage(_) if top => Reason::FirstTopUnreadable,
        Cause::Stage(_) => Reason::FirstUnreadable,
        _ if top => Reason::FirstTopInaccessible,
        _ => Reason::FirstInaccessible,
    }
}

fn paging_kinds(kind: AccessKind) -> impl Iterator<Item = PagingKind> {
    let read = kind.reads().then_some(PagingKind::Read);
    read.into_iter()
        .chain(kind.writes().then_some(PagingKind::Write))
}

/// Returns the base address of the page that contains `address`.
pub(crate) fn page(address: u64, inside_bits: u8) -> u64 {
    address & !((1 << inside_bits) - 1)
}
