//! PAE paging (SDM 4.4).

use super::access::Access;
use super::context::{Context, Pdptes, Processor, pdpte_reserved};
use super::fault::PageFault;
use super::long_mode::{
    attribute_bits, deny, invalid_entry_fault, is_usable, mark_leaf, translation,
};
use super::spec::{ACCESSED, PRESENT};
use super::translation::Translation;
use crate::format::Format;
use crate::{Gpa, TableMemory, table64};

/// An error from loading the PDPTEs, for example on MOV to CR3. The processor raises #GP(0) for an
/// invalid entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum PdpteError<E> {
    /// A present entry sets a reserved bit.
    #[error("page-directory-pointer entry {index} sets reserved bits: {entry:#x}")]
    Reserved {
        /// The index of the entry.
        index: u8,
        /// The value of the invalid PDPTE.
        entry: u64,
    },
    /// No memory backs the entry.
    #[error("the page-directory-pointer entry at {at} cannot be reached")]
    Table {
        /// The address of the entry.
        at: Gpa,
        /// The underlying memory error.
        source: E,
    },
}

/// Reads the four PDPTEs at `cr3`, as MOV to CR3 does in PAE paging (SDM 4.4.1). Pass the result to
/// [`Pdptes::Latched`].
///
/// # Errors
///
/// Fails if the processor would raise #GP(0), or if an entry is not backed by memory.
pub fn load_pdptes<M: TableMemory>(
    memory: &M,
    processor: &Processor,
    cr3: u64,
) -> Result<[u64; 4], PdpteError<M::Error>> {
    let mut pdptes = [0; 4];
    for (index, pdpte) in (0..).zip(&mut pdptes) {
        let at = Gpa((cr3 & CR3_ADDRESS) + 8 * u64::from(index));
        let entry = memory
            .load_u64(at)
            .map_err(|source| PdpteError::Table { at, source })?;
        if entry & PRESENT != 0 && entry & pdpte_reserved(processor) != 0 {
            return Err(PdpteError::Reserved { index, entry });
        }
        *pdpte = entry;
    }
    Ok(pdptes)
}

/// The PAE paging format. The top level consists of four PDPTEs, which have no permission bits or
/// accessed flag. The lower levels use the same entries as 4-level paging.
pub(crate) struct Pae;

impl Format for Pae {
    type Context = Context;
    type Entry = u64;
    type Access = Access;
    type Translation = Translation;
    type Fault = PageFault;

    const NO_RESTRICTIONS: u64 = 0;

    fn root(context: &Context, input: u64, access: Access) -> Result<(u8, Gpa), PageFault> {
        match context.pdptes() {
            Pdptes::Memory => Ok((PDPTE, context.root())),
            Pdptes::Latched(pdptes) => {
                let pdpte = pdptes[(input >> 30 & 3) as usize];
                match Self::invalid_entry_fault(context, input, PDPTE, pdpte, access) {
                    Some(fault) => Err(fault),
                    None => Ok((PDPTE - 1, table64::table(pdpte))),
                }
            }
        }
    }

    fn offset(_: &Context, input: u64, level: u8) -> u64 {
        table64::offset(input & 0xffff_ffff, level)
    }

    fn is_usable(context: &Context, set_flags: bool, level: u8, entry: u64) -> bool {
        if level == PDPTE {
            context.is_valid_pdpte(entry)
        } else {
            is_usable(context, set_flags, level, entry)
        }
    }

    fn invalid_entry_fault(
        context: &Context,
        input: u64,
        level: u8,
        entry: u64,
        access: Access,
    ) -> Option<PageFault> {
        if level == PDPTE {
            (!context.is_valid_pdpte(entry))
                .then(|| context.invalid_entry_fault(input, entry, access))
        } else {
            invalid_entry_fault(context, input, level, entry, access)
        }
    }

    fn is_leaf(_: &Context, level: u8, entry: u64) -> bool {
        table64::is_leaf(level, entry)
    }

    fn table(_: &Context, entry: u64) -> Gpa {
        table64::table(entry)
    }

    fn deny(denied: u64, level: u8, entry: u64) -> u64 {
        if level == PDPTE {
            denied
        } else {
            deny(denied, entry)
        }
    }

    fn permits(context: &Context, denied: u64, _: u64, access: Access) -> bool {
        context.rights_permit(attribute_bits(denied), 0, access)
    }

    #[cold]
    fn permission_fault(
        context: &Context,
        input: u64,
        denied: u64,
        _: u64,
        access: Access,
    ) -> PageFault {
        context.permission_fault(input, attribute_bits(denied), 0, access)
    }

    /// Never called for a PDPTE, which has no accessed flag.
    fn mark_table(entry: u64) -> u64 {
        entry | ACCESSED
    }

    fn mark_leaf(_: &Context, leaf: u64, access: Access) -> u64 {
        mark_leaf(leaf, access)
    }

    fn translation(
        context: &Context,
        input: u64,
        level: u8,
        denied: u64,
        leaf: u64,
    ) -> Translation {
        translation(context, input, level, denied, leaf, 0)
    }
}

/// The level of a page-directory-pointer-table entry.
const PDPTE: u8 = 3;
/// The address bits of CR3 in PAE paging (SDM table 4-7).
const CR3_ADDRESS: u64 = 0xffff_ffe0;
