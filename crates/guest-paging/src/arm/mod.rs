//! Arm's translation tables, stage 1 and stage 2, with granules of 4, 16 and 64 KiB and addresses
//! of up to 52 bits (Arm ARM, DDI 0487, D8).
//!
//! As in the rest of this crate, levels count up from the leaf. Level 1 here is level 3 in the Arm
//! manual, and level 5 here is its level -1.

pub(crate) mod descriptor;
mod format;
pub(crate) mod registers;

pub use registers::{Registers, Stage2Registers};

use crate::nested::{Mapping, StageAccess, StageFault, Structures};
use crate::walk as generic;
use crate::x86::AccessKind;
use crate::{Gpa, Observer, Paging, RegisterError, Rights, TableMemory, WalkError};
pub use crate::{probe, walk};
use format::{Arm, Request};
use registers::{HALF_BIT, Half, PHYSICAL_BITS, Walk, without_tag};

/// An access to a translated address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Access {
    /// The kind of access.
    pub kind: AccessKind,
    /// True for an access from EL0, false for an access from EL1.
    pub el0: bool,
}

/// The result of a translation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Translation {
    /// The output address, including the page offset. This is an intermediate physical address
    /// (IPA) if stage 2 follows, and a physical address otherwise.
    pub address: Gpa,
    /// Base-2 logarithm of the page size: 12 for a 4 KiB page.
    pub inside_bits: u8,
    /// The leaf descriptor with its lower and upper attributes, unchanged.
    pub leaf: u64,
}

/// Why a translation failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[error("{kind:?} fault at level {level}")]
pub struct Fault {
    /// The kind of fault.
    pub kind: FaultKind,
    /// The level of the descriptor, counted from the leaf. The architecture reports a fault that
    /// precedes the first descriptor at level 4, regardless of the number of levels.
    pub level: u8,
}

/// The level of a fault that precedes the first descriptor.
const FIRST_FAULT_LEVEL: u8 = 4;

/// Kinds of faults (D8.15). The discriminant is the fault status code for level 4.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum FaultKind {
    /// An address exceeds the output size.
    AddressSize = 0b00_0000,
    /// A descriptor is invalid, the input is out of range, or the registers enable no tables.
    Translation = 0b00_0100,
    /// The access flag is clear.
    AccessFlag = 0b00_1000,
    /// The access is not permitted.
    Permission = 0b00_1100,
}

impl Fault {
    /// Returns the fault status code that ESR would report.
    pub fn status_code(self) -> u8 {
        match (self.level, self.kind) {
            (..=4, kind) => kind as u8 | (4 - self.level),
            (_, FaultKind::AddressSize) => 0b10_1001,
            // Level 5 has no leaves, so it has no faults of access flags or permissions.
            _ => 0b10_1011,
        }
    }
}

/// Arm's translation registers, decoded for [`walk`] and [`probe`].
///
/// ```
/// use guest_paging::arm::{self, Access, Context, Registers};
/// use guest_paging::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
/// use guest_paging::{Gpa, PinnedMemory, x86::AccessKind};
///
/// let ram = GuestMemoryMmap::<()>::from_ranges(&[(GuestAddress(0), 0x2000)])?;
/// // A block descriptor for the second GiB of physical memory, with the access flag set.
/// ram.write_obj(0x4000_0401_u64, GuestAddress(0x1000))?;
/// // The MMU is on, and the lower half has 39-bit addresses and pages of 4 KiB.
/// let context = Context::new(&Registers { sctlr: 1, tcr: 25, ttbr0: 0x1000, ttbr1: 0 })?;
/// let read = Access { kind: AccessKind::Read, el0: false };
/// let translation = arm::walk(&PinnedMemory::new(&ram)?, &context, 0x1234, read, &mut ())?;
/// assert_eq!(translation.address, Gpa(0x4000_1234));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, Debug)]
pub struct Context {
    halves: [Half; 2],
    pan: bool,
    has_enhanced_pan: bool,
}

impl Context {
    /// Creates a context for stage 1, with PSTATE.PAN clear. If the size of a half is out of range,
    /// its addresses cause translation faults, as on a processor.
    ///
    /// # Errors
    ///
    /// Fails if the tables are big-endian.
    pub fn new(registers: &Registers) -> Result<Self, RegisterError> {
        if registers.has_big_endian_tables() {
            return Err(RegisterError::BigEndian);
        }
        Ok(Self {
            halves: registers.halves(),
            pan: false,
            has_enhanced_pan: registers.has_enhanced_pan(),
        })
    }

    /// Creates a context for stage 2. If the input size or the starting level is out of range, all
    /// addresses cause translation faults, as on a processor.
    pub fn stage_2(registers: &Stage2Registers) -> Self {
        let tables = registers.tables();
        let walks = [
            tables.map_or_else(Walk::Invalid, Walk::Tables),
            Walk::Disabled,
        ];
        Self {
            halves: walks.map(|walk| Half {
                walk,
                data_is_tagged: false,
                code_is_tagged: false,
                excludes_el0: false,
            }),
            pan: false,
            has_enhanced_pan: false,
        }
    }

    /// Sets PSTATE.PAN for stage 1. EL1 may then not access data that EL0 can access.
    pub fn set_pan(&mut self, pan: bool) {
        self.pan = pan;
    }

    fn request(&self, access: Access) -> Request {
        let needed = match (access.kind, access.el0) {
            (AccessKind::Read, false) => Rights::KERNEL_READ,
            (AccessKind::Write, false) => Rights::KERNEL_WRITE,
            (AccessKind::Fetch, false) => Rights::KERNEL_EXECUTE,
            (AccessKind::Read, true) => Rights::USER_READ,
            (AccessKind::Write, true) => Rights::USER_WRITE,
            (AccessKind::Fetch, true) => Rights::USER_EXECUTE,
        };
        let pan_applies = self.pan && !access.el0 && access.kind != AccessKind::Fetch;
        let mut forbidden = Rights::empty();
        forbidden.set(Rights::USER_READ, pan_applies);
        forbidden.set(Rights::USER_EXECUTE, pan_applies && self.has_enhanced_pan);
        Request { needed, forbidden }
    }
}

impl Paging for Context {
    type Input = u64;
    type Access = Access;
    type Translation = Translation;
    type Fault = Fault;

    fn translate<M: TableMemory, O: Observer, const SET_FLAGS: bool>(
        &self,
        memory: &M,
        input: u64,
        access: Access,
        observer: &mut O,
    ) -> Result<Translation, WalkError<Fault, M::Error>> {
        let fault = |kind| {
            let level = FIRST_FAULT_LEVEL;
            Err(WalkError::Fault(Fault { kind, level }))
        };
        let is_upper = input >> HALF_BIT & 1 != 0;
        let half = &self.halves[usize::from(is_upper)];
        let is_tagged = match access.kind {
            AccessKind::Fetch => half.code_is_tagged,
            AccessKind::Read | AccessKind::Write => half.data_is_tagged,
        };
        let input = if is_tagged { without_tag(input) } else { input };
        let tables = match &half.walk {
            Walk::Tables(tables) => tables,
            Walk::Identity if input >> PHYSICAL_BITS != 0 => return fault(FaultKind::AddressSize),
            Walk::Identity => {
                return Ok(Translation {
                    address: Gpa(input),
                    inside_bits: 12,
                    leaf: 0,
                });
            }
            Walk::Disabled | Walk::Invalid(_) => return fault(FaultKind::Translation),
        };
        // The bits above the input size are all zeros in the lower half, and all ones in the upper.
        let distance_from_end = if is_upper { !input } else { input };
        let is_in_range = distance_from_end >> tables.geometry.input_bits == 0;
        if !is_in_range || access.el0 && half.excludes_el0 {
            return fault(FaultKind::Translation);
        }
        generic::walk::<Arm, M, O, SET_FLAGS>(memory, tables, input, self.request(access), observer)
    }
}

/// Lets a stage 2 context serve as the lower stage of a nested walk. Loading a stage 1 descriptor
/// requires stage 2 read permission, and updating it requires write permission.
impl Structures for Context {
    fn walk<M: TableMemory, O: Observer, const SET_FLAGS: bool>(
        &self,
        memory: &M,
        input: Gpa,
        access: StageAccess,
        observer: &mut O,
    ) -> Result<Mapping, WalkError<StageFault, M::Error>> {
        let access = Access {
            kind: access.kind,
            el0: access.user_address,
        };
        self.translate::<M, O, SET_FLAGS>(memory, input.0, access, observer)
            .map(|translation| Mapping {
                address: translation.address,
                inside_bits: translation.inside_bits,
            })
            .map_err(|error| error.map_fault(StageFault::Arm))
    }
}
