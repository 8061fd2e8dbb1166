//! The registers that control paging, and the values derived from them.

use super::access::Access;
use super::fault::{ErrorCode, PageFault};
use super::permission::{KeyRights, Pattern, Permissions};
use super::spec::{
    ACCESSED, ADDRESS, CR0_PG, CR4_LA57, CR4_PAE, CR4_PGE, CR4_PKE, CR4_PKS, CR4_PSE, CR4_SMEP,
    EFER_LMA, EFER_NXE, GLOBAL, KEY_SHIFT, NO_EXECUTE, PAGE_SIZE, PERMISSIVE_FLAGS, PRESENT,
};
use super::translation::{Attributes, Translation};
use crate::bits::bits;
use crate::{Gpa, Gva};

/// The processor features that affect paging, as reported by CPUID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Processor {
    /// The vendor, which determines reserved bits.
    pub vendor: Vendor,
    /// Number of physical address bits, 32 to 52.
    pub maxphyaddr: u8,
    /// Whether 1 GiB pages are supported.
    pub gib_pages: bool,
    /// Whether PSE-36 is supported. It gives 4 MiB pages in 32-bit paging up to 40 physical address
    /// bits, so they can lie above 4 GiB.
    pub pse36: bool,
}

/// Vendors whose paging structures differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Vendor {
    /// Intel, and others that follow the SDM.
    Intel,
    /// AMD and Hygon: bit 8 of a PML4E and PML5E must be zero (APM 5.3).
    Amd,
}

/// The registers that control paging.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Registers {
    /// CR0: PG and WP are used.
    pub cr0: u64,
    /// CR3. A PCID and the reserved bits are ignored.
    pub cr3: u64,
    /// CR4: PSE, PAE, PGE, LA57, SMEP, SMAP, PKE and PKS are used.
    pub cr4: u64,
    /// `IA32_EFER`: LMA and NXE are used. LME is ignored, because LMA indicates whether long mode
    /// is active.
    pub efer: u64,
    /// PKRU: permissions for the keys of user pages. Used with CR4.PKE.
    pub pkru: u32,
    /// `IA32_PKRS`: permissions for the keys of supervisor pages. Used with CR4.PKS.
    pub pkrs: u32,
    /// The page-directory-pointer entries of PAE paging.
    pub pdptes: Pdptes,
}

/// The source of the four page-directory-pointer entries of PAE paging.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Pdptes {
    /// The PDPTEs are read from memory on each walk, as under AMD's nested paging (APM 15.25.10). A
    /// reserved bit then causes a page fault.
    #[default]
    Memory,
    /// The PDPTEs are held in internal registers that the last MOV to CR3 loaded (SDM 4.4.1). Use
    /// [`load_pdptes`](super::load_pdptes) to obtain the values.
    Latched([u64; 4]),
}

/// The paging modes (SDM 4.1.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum PagingMode {
    /// CR0.PG is clear: linear addresses are physical.
    Off,
    /// 32-bit paging: two levels of 32-bit entries.
    Legacy,
    /// PAE paging: three levels of 64-bit entries.
    Pae,
    /// 4-level paging: 48-bit linear addresses.
    FourLevel,
    /// 5-level paging: 57-bit linear addresses.
    FiveLevel,
}

/// The x86 paging registers, decoded for [`walk`](crate::walk) and [`probe`](crate::probe).
///
/// Create a new context when CR0, CR4 or `IA32_EFER` changes. Registers that change often, such as
/// CR3, have setters.
///
/// ```
/// use guest_paging::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
/// use guest_paging::x86::{Access, AccessKind, Context, Privilege, Processor, Registers, Vendor};
/// use guest_paging::{Gpa, Gva, PinnedMemory, WalkError, walk};
///
/// let ram = GuestMemoryMmap::<()>::from_ranges(&[(GuestAddress(0), 0x3000)])?;
/// ram.write_obj(0x2007_u64, GuestAddress(0x1000))?; // PML4E
/// ram.write_obj(0x4000_0085_u64, GuestAddress(0x2000))?; // PDPTE: a read-only 1 GiB user page
/// let memory = PinnedMemory::new(&ram)?;
/// // 4-level paging: CR0.PG, WP and PE; CR4.PAE; EFER.NXE, LMA and LME.
/// let context = Context::new(
///     &Processor { vendor: Vendor::Intel, maxphyaddr: 48, gib_pages: true, pse36: true },
///     &Registers { cr0: 0x8001_0001, cr3: 0x1000, cr4: 0x20, efer: 0xd00, ..Default::default() },
/// );
///
/// // The last argument is an `Observer`; `()` ignores the memory references.
/// let read = Access::new(AccessKind::Read, Privilege::User);
/// assert_eq!(walk(&memory, &context, Gva(0x1234), read, &mut ())?.gpa, Gpa(0x4000_1234));
/// let write = Access::new(AccessKind::Write, Privilege::User);
/// let result = walk(&memory, &context, Gva(0x1234), write, &mut ());
/// assert!(matches!(result, Err(WalkError::Fault(fault)) if fault.error_code.bits() == 7));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct Context {
    mode: PagingMode,
    /// The number of canonical addresses in 4-level paging, and 0 in every other mode.
    four_level_addresses: u64,
    root: Gpa,
    pdptes: Pdptes,
    /// Masks of the present bit and the reserved bits, indexed by level and then by the
    /// [`PAGE_SIZE`] bit. An entry is valid if it agrees with [`PERMISSIVE_FLAGS`] in all masked
    /// bits.
    validity_masks: [[u64; 2]; MASK_LEVELS],
    /// The validity mask for a PAE PDPTE, in which R/W and U/S are reserved.
    pdpte_validity_mask: u64,
    permissions: Permissions,
    key_rights: KeyRights,
    /// Mask for protection keys: 15 if they are enabled, otherwise 0.
    key_mask: u8,
    /// The attributes that a translation may report. Excludes `GLOBAL` if CR4.PGE is clear.
    attribute_mask: Attributes,
    fetch_is_reported: bool,
    cr4: u64,
}

/// The register settings that determine how page-table entries are decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EntryFormat {
    mode: PagingMode,
    /// The reserved bits of a level 1 entry. They include XD if EFER.NXE is clear.
    reserved: u64,
    key_mask: u8,
    has_4m_pages: bool,
}

impl Context {
    /// Creates a context by decoding the registers.
    ///
    /// # Panics
    ///
    /// Panics if MAXPHYADDR is not in `32..=52`.
    pub fn new(processor: &Processor, registers: &Registers) -> Self {
        assert!(
            (32..=52).contains(&processor.maxphyaddr),
            "MAXPHYADDR is 32 to 52"
        );
        let Registers { cr0, cr4, efer, .. } = *registers;
        let mode = PagingMode::new(cr0, cr4, efer);
        let keys = cr4 & (CR4_PKE | CR4_PKS) != 0 && mode.is_long();
        let mut attribute_mask = Attributes::all();
        attribute_mask.set(Attributes::GLOBAL, cr4 & CR4_PGE != 0);
        let key_rights = mode.key_rights(cr4, registers.pkru, registers.pkrs);
        let validity_masks = validity_masks(processor, mode, cr4, efer);
        let usable = Pattern {
            // Level 4 reserves the page-size bit, and all that a table of another level reserves.
            table_mask: validity_masks[4][0] | ACCESSED,
            leaf_mask: validity_masks[1][0] | ACCESSED,
            leaf_value: PERMISSIVE_FLAGS,
        };
        let mut context = Self {
            mode,
            four_level_addresses: u64::from(mode == PagingMode::FourLevel) << 48,
            root: Gpa(0),
            pdptes: registers.pdptes,
            validity_masks,
            pdpte_validity_mask: pdpte_reserved(processor) | PRESENT,
            permissions: Permissions::new(cr0, cr4, key_rights, usable),
            key_rights,
            key_mask: if keys { 15 } else { 0 },
            attribute_mask,
            // The I/D bit of the error code is only set if fetches can be denied (SDM 4.7).
            fetch_is_reported: cr4 & CR4_SMEP != 0 || cr4 & CR4_PAE != 0 && efer & EFER_NXE != 0,
            cr4,
        };
        context.set_cr3(registers.cr3);
        context
    }

    /// Sets a new CR3. With latched PDPTEs, also call [`set_pdptes`](Self::set_pdptes).
    pub fn set_cr3(&mut self, cr3: u64) {
        self.root = Gpa(cr3 & self.mode.cr3_address());
    }

    /// Sets new page-directory-pointer entries.
    pub fn set_pdptes(&mut self, pdptes: Pdptes) {
        self.pdptes = pdptes;
    }

    /// Updates PKRU and `IA32_PKRS`. They take effect only if enabled by CR4.PKE and CR4.PKS
    /// respectively.
    pub fn set_key_rights(&mut self, pkru: u32, pkrs: u32) {
        let key_rights = self.mode.key_rights(self.cr4, pkru, pkrs);
        if key_rights != self.key_rights {
            self.key_rights = key_rights;
            self.permissions.set_key_rights(key_rights);
        }
    }

    /// Returns the paging mode selected by the registers.
    #[inline(always)]
    pub fn mode(&self) -> PagingMode {
        self.mode
    }

    /// Returns whether `gva` is canonical: its unused high bits equal its highest used bit. Outside
    /// 4-level and 5-level paging, every address is.
    #[inline]
    pub fn is_canonical(&self, gva: Gva) -> bool {
        match self.mode {
            PagingMode::FourLevel => is_sign_extended(gva, 48),
            PagingMode::FiveLevel => is_sign_extended(gva, 57),
            PagingMode::Off | PagingMode::Legacy | PagingMode::Pae => true,
        }
    }

    /// Checks the mode and the address with one comparison.
    #[inline(always)]
    pub(super) fn is_canonical_in_four_levels(&self, gva: Gva) -> bool {
        gva.0.wrapping_add(1 << 47) < self.four_level_addresses
    }

    /// Returns whether an existing translation permits the access. Use this to check a TLB hit.
    ///
    /// Checks only permissions and keys, not [`Attributes::DIRTY`].
    #[inline(always)]
    pub fn permits(&self, translation: &Translation, access: Access) -> bool {
        self.rights_permit(translation.attributes.bits(), translation.key, access)
    }

    #[inline(always)]
    pub(crate) fn root(&self) -> Gpa {
        self.root
    }

    #[inline(always)]
    pub(crate) fn pdptes(&self) -> &Pdptes {
        &self.pdptes
    }

    /// Returns whether `entry` is present and has no reserved bit set.
    #[inline(always)]
    pub(crate) fn is_valid(&self, level: u8, entry: u64) -> bool {
        (entry ^ PERMISSIVE_FLAGS) & select_mask(&self.validity_masks, level, entry) == 0
    }

    /// Returns the pattern of the entries that need no more checks for `access` in long mode.
    #[inline(always)]
    pub(super) fn pattern(&self, set_flags: bool, access: Access) -> Pattern {
        let mut pattern = self.permissions.pattern(access);
        if !set_flags {
            pattern.table_mask &= !ACCESSED;
            pattern.leaf_mask &= !ACCESSED;
            pattern.leaf_value &= !ACCESSED;
        }
        pattern
    }

    /// Returns whether a PDPTE of PAE paging is present and has no reserved bit set.
    pub(super) fn is_valid_pdpte(&self, entry: u64) -> bool {
        (entry ^ PRESENT) & self.pdpte_validity_mask == 0
    }

    pub(crate) fn entry_format(&self) -> EntryFormat {
        EntryFormat {
            mode: self.mode,
            reserved: self.validity_masks[1][0],
            key_mask: self.key_mask,
            has_4m_pages: self.mode == PagingMode::Legacy && self.page_size_extensions(),
        }
    }

    /// Returns whether the write-disable bit of the page's protection key is set.
    pub(crate) fn key_disables_writes(&self, translation: &Translation) -> bool {
        let user_page = translation.attributes.contains(Attributes::USER);
        self.key_rights.for_page(user_page) >> (2 * translation.key + 1) & 1 != 0
    }

    /// Returns whether `entry` is valid and marked as accessed, in a single test.
    #[inline(always)]
    pub(crate) fn is_valid_and_accessed(&self, level: u8, entry: u64) -> bool {
        (entry ^ PERMISSIVE_FLAGS) & (select_mask(&self.validity_masks, level, entry) | ACCESSED)
            == 0
    }

    /// Returns whether the low bits of `attributes` and the protection key permit the access.
    #[inline(always)]
    pub(super) fn rights_permit(&self, attributes: u8, key: u8, access: Access) -> bool {
        !self.permissions.deny(attributes, key, access)
    }

    #[inline(always)]
    pub(crate) fn protection_key(&self, leaf: u64) -> u8 {
        (leaf >> KEY_SHIFT) as u8 & self.key_mask
    }

    /// Converts `bits` to attributes, dropping any that the control registers disable.
    #[inline(always)]
    pub(super) fn attributes(&self, bits: u8) -> Attributes {
        Attributes::from_bits_truncate(bits) & self.attribute_mask
    }

    #[inline(always)]
    pub(crate) fn page_size_extensions(&self) -> bool {
        self.cr4 & CR4_PSE != 0
    }

    /// Returns the fault for an invalid entry (SDM 4.7).
    pub(super) fn invalid_entry_fault(&self, gva: u64, entry: u64, access: Access) -> PageFault {
        let mut error_code = ErrorCode::from_access(access, self.fetch_is_reported);
        // Reserved bits are not checked in an entry that is not present.
        if entry & PRESENT != 0 {
            error_code |= ErrorCode::PRESENT | ErrorCode::RESERVED;
        }
        PageFault {
            error_code,
            cr2: Gva(gva),
        }
    }

    /// Returns the fault for an access that is denied by the page's permissions or protection key
    /// (SDM 4.7).
    pub(super) fn permission_fault(
        &self,
        gva: u64,
        attributes: u8,
        key: u8,
        access: Access,
    ) -> PageFault {
        let mut error_code = ErrorCode::from_access(access, self.fetch_is_reported);
        error_code |= ErrorCode::PRESENT;
        // PK is set whenever the protection key denies the access, even if the page's permissions
        // deny it too.
        let user_page = attributes & Attributes::USER.bits() != 0;
        let key_register = self.key_rights.for_page(user_page);
        let keys_denying = self.permissions.keys_denying(key_register, access);
        error_code.set(ErrorCode::PROTECTION_KEY, keys_denying >> key & 1 != 0);
        PageFault {
            error_code,
            cr2: Gva(gva),
        }
    }
}

impl PagingMode {
    pub(super) fn new(cr0: u64, cr4: u64, efer: u64) -> Self {
        if cr0 & CR0_PG == 0 {
            Self::Off
        } else if cr4 & CR4_PAE == 0 {
            Self::Legacy
        } else if efer & EFER_LMA == 0 {
            Self::Pae
        } else if cr4 & CR4_LA57 == 0 {
            Self::FourLevel
        } else {
            Self::FiveLevel
        }
    }

    fn is_long(self) -> bool {
        matches!(self, Self::FourLevel | Self::FiveLevel)
    }

    fn key_rights(self, cr4: u64, pkru: u32, pkrs: u32) -> KeyRights {
        let is_enabled = |bit| self.is_long() && cr4 & bit != 0;
        KeyRights {
            user_pages: if is_enabled(CR4_PKE) { pkru } else { 0 },
            supervisor_pages: if is_enabled(CR4_PKS) { pkrs } else { 0 },
        }
    }

    /// Returns the address bits of CR3 (SDM tables 4-3, 4-7 and 4-12).
    pub(crate) fn cr3_address(self) -> u64 {
        match self {
            Self::Off => 0,
            Self::Legacy => bits(12, 31),
            Self::Pae => bits(5, 31),
            Self::FourLevel | Self::FiveLevel => ADDRESS,
        }
    }
}

/// Returns whether `gva` is the sign extension of its low `width` bits.
#[inline(always)]
pub(crate) fn is_sign_extended(gva: Gva, width: u32) -> bool {
    gva.0.wrapping_add(1 << (width - 1)) >> width == 0
}

#[inline(always)]
fn select_mask(table: &[[u64; 2]; MASK_LEVELS], level: u8, entry: u64) -> u64 {
    // In a PTE, bit 7 is PAT instead of the page-size bit.
    let page_size = level != 1 && entry & PAGE_SIZE != 0;
    table[usize::from(level)][usize::from(page_size)]
}

/// Length of the mask array, which is indexed by level.
const MASK_LEVELS: usize = 6;

/// Computes the mask of the present bit and the reserved bits for each level and page size (SDM 4.3
/// to 4.5).
fn validity_masks(
    processor: &Processor,
    mode: PagingMode,
    cr4: u64,
    efer: u64,
) -> [[u64; 2]; MASK_LEVELS] {
    // Without EFER.NXE, the execute-disable bit is reserved.
    let no_execute = if efer & EFER_NXE != 0 { 0 } else { NO_EXECUTE };
    let both = |bits| [bits, bits];
    let mut validity_masks = [[0; 2]; MASK_LEVELS];
    match mode {
        PagingMode::Off => {}
        PagingMode::Legacy => {
            validity_masks[2] = [
                0,
                if cr4 & CR4_PSE != 0 {
                    pse_reserved(processor)
                } else {
                    0
                },
            ];
        }
        PagingMode::Pae => {
            let common = bits(processor.maxphyaddr, 62) | no_execute;
            validity_masks[2] = [common, common | bits(13, 20)];
            validity_masks[1] = both(common);
        }
        PagingMode::FourLevel | PagingMode::FiveLevel => {
            let common = bits(processor.maxphyaddr, 51) | no_execute;
            // The top two levels cannot map pages. AMD also reserves bit 8 there (APM 5.3).
            let top = common
                | PAGE_SIZE
                | if processor.vendor == Vendor::Amd {
                    GLOBAL
                } else {
                    0
                };
            validity_masks[5] = both(top);
            validity_masks[4] = both(top);
            let page = if processor.gib_pages {
                bits(13, 29)
            } else {
                PAGE_SIZE
            };
            validity_masks[3] = [common, common | page];
            validity_masks[2] = [common, common | bits(13, 20)];
            validity_masks[1] = both(common);
        }
    }
    validity_masks.map(|by_page_size| by_page_size.map(|bits| bits | PRESENT))
}

/// Returns the reserved bits of a PAE PDPTE. They include bit 63 even with NXE (SDM table 4-8, APM
/// 5.2.3).
pub(super) fn pdpte_reserved(processor: &Processor) -> u64 {
    bits(1, 2) | bits(5, 8) | bits(processor.maxphyaddr, 63)
}

/// Returns the reserved bits of a PDE that maps a 4 MiB page (SDM table 4-4).
fn pse_reserved(processor: &Processor) -> u64 {
    if processor.pse36 {
        bits(processor.maxphyaddr.min(40) - 19, 21)
    } else {
        bits(13, 21)
    }
}
