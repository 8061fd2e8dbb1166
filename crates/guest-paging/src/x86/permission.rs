//! Access permissions (SDM 4.6), precomputed for every case when the control registers are set.

use super::access::{ACCESS_INDEX_COUNT, Access, AccessKind, Privilege};
use super::spec::{CR0_WP, CR4_SMAP, CR4_SMEP, KEY_SHIFT, NO_EXECUTE, PRESENT, USER, WRITE};
use super::translation::Attributes;

/// Lookup tables that say whether a page's permissions or protection key deny an access.
#[derive(Clone, Debug)]
pub(super) struct Permissions {
    /// Bitmaps of the protection keys for which an access faults, indexed by [`Access::index`] and
    /// then by the page's permission bits. One lookup checks both permissions and key.
    denied: [[u16; RIGHTS_COUNT]; ACCESS_INDEX_COUNT],
    /// For each [`Access::index`], a bitmap of the permission combinations that deny the access.
    denied_by_rights: [u16; ACCESS_INDEX_COUNT],
    /// For each [`Access::index`], the entries that the fast path accepts.
    patterns: [Pattern; ACCESS_INDEX_COUNT],
    /// What all patterns require, regardless of the access.
    usable: Pattern,
    /// Whether CR0.WP is set.
    write_protect: bool,
}

/// The bits that the fast path of long mode compares, so that one test shows an entry to be valid,
/// accessed and sufficient for an access. An entry that fails may still permit the access.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pattern {
    /// The bits in which an entry that references a table must equal `PERMISSIVE_FLAGS`.
    pub(super) table_mask: u64,
    /// The bits in which a leaf must equal `leaf_value`.
    pub(super) leaf_mask: u64,
    pub(super) leaf_value: u64,
}

impl Pattern {
    /// Its value has a bit that its mask lacks, so no leaf matches.
    const NO_LEAF: Self = Self {
        table_mask: !0,
        leaf_mask: 0,
        leaf_value: PRESENT,
    };

    /// Adds the rights that an access needs under key 0. `denied` is its row of
    /// [`Permissions::denied`]. Each right is needed, forbidden or irrelevant by itself, so it is
    /// enough to withdraw one at a time. Returns `None` if key 0 denies the access to every page.
    fn with_rights(mut self, denied: &[u16; RIGHTS_COUNT]) -> Option<Self> {
        let permits = |rights: Attributes| denied[rights_index(rights.bits())] & 1 == 0;
        let supervisor_page = Attributes::EXECUTE | Attributes::WRITE;
        let user_page = supervisor_page | Attributes::USER;
        let mut needed = 0;
        let mut page = user_page;
        match (permits(user_page), permits(supervisor_page)) {
            (true, true) => {}
            (true, false) => needed = USER,
            (false, true) => {
                page = supervisor_page;
                self.leaf_mask |= USER;
                self.leaf_value &= !USER;
            }
            (false, false) => return None,
        }
        if !permits(page - Attributes::WRITE) {
            needed |= WRITE;
        }
        if !permits(page - Attributes::EXECUTE) {
            needed |= NO_EXECUTE;
        }
        self.table_mask |= needed;
        self.leaf_mask |= needed;
        self.leaf_value &= self.leaf_mask;
        Some(self)
    }
}

/// PKRU and `IA32_PKRS` if they are enabled, otherwise zero.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct KeyRights {
    pub(super) user_pages: u32,
    pub(super) supervisor_pages: u32,
}

impl KeyRights {
    /// Returns PKRU for a user page, or `IA32_PKRS` for a supervisor page.
    pub(super) fn for_page(self, user_page: bool) -> u32 {
        if user_page {
            self.user_pages
        } else {
            self.supervisor_pages
        }
    }
}

impl Permissions {
    pub(super) fn new(cr0: u64, cr4: u64, keys: KeyRights, usable: Pattern) -> Self {
        let mut permissions = Self {
            denied: [[0; RIGHTS_COUNT]; ACCESS_INDEX_COUNT],
            denied_by_rights: [0; ACCESS_INDEX_COUNT],
            patterns: [usable; ACCESS_INDEX_COUNT],
            usable,
            write_protect: cr0 & CR0_WP != 0,
        };
        for access in Access::ALL {
            let denied = all_rights().filter(|&rights| !rights_permit(rights, access, cr0, cr4));
            permissions.denied_by_rights[access.index()] =
                denied.fold(0, |all, rights| all | 1 << rights.bits());
        }
        permissions.set_key_rights(keys);
        permissions
    }

    pub(super) fn set_key_rights(&mut self, keys: KeyRights) {
        let mut usable = self.usable;
        if keys != KeyRights::default() {
            usable.leaf_mask |= 15 << KEY_SHIFT;
        }
        for access in Access::ALL {
            let user_pages = self.keys_denying(keys.user_pages, access);
            let supervisor_pages = self.keys_denying(keys.supervisor_pages, access);
            let denied_by_rights = self.denied_by_rights[access.index()];
            for (rights, denied) in all_rights().zip(&mut self.denied[access.index()]) {
                *denied = if denied_by_rights >> rights.bits() & 1 != 0 {
                    ALL_KEYS
                } else if rights.contains(Attributes::USER) {
                    user_pages
                } else {
                    supervisor_pages
                };
            }
            let pattern = usable.with_rights(&self.denied[access.index()]);
            self.patterns[access.index()] = pattern.unwrap_or(Pattern::NO_LEAF);
        }
    }

    #[inline(always)]
    pub(super) fn pattern(&self, access: Access) -> Pattern {
        self.patterns[access.index() % ACCESS_INDEX_COUNT]
    }

    /// Returns whether the access faults. `rights` are the low bits of [`Attributes`].
    #[inline(always)]
    pub(super) fn deny(&self, rights: u8, key: u8, access: Access) -> bool {
        let by_rights = &self.denied[access.index() % ACCESS_INDEX_COUNT];
        by_rights[rights_index(rights)] >> (key % 16) & 1 != 0
    }

    /// Returns a bitmap of the protection keys that deny `access` according to `key_register` (SDM
    /// 4.6.2). Keys only apply to data accesses. The write-disable bit only restricts the
    /// supervisor if CR0.WP is set.
    pub(super) fn keys_denying(&self, key_register: u32, access: Access) -> u16 {
        let disabling = match access.kind {
            AccessKind::Fetch => 0,
            AccessKind::Write if access.is_user() || self.write_protect => {
                ACCESS_DISABLE | WRITE_DISABLE
            }
            AccessKind::Read | AccessKind::Write => ACCESS_DISABLE,
        };
        if key_register == 0 || disabling == 0 {
            return 0;
        }
        (0..16)
            .filter(|key| key_register >> (2 * key) & disabling != 0)
            .fold(0, |all, key| all | 1 << key)
    }
}

/// Returns the combinations of permissions, in the order of [`rights_index`].
fn all_rights() -> impl Iterator<Item = Attributes> {
    [0, 1, 4, 5, 8, 9, 12, 13]
        .into_iter()
        .map(Attributes::from_bits_retain)
}

/// Closes the gap that the unused bit 1 of [`Attributes`] leaves, and ignores the flags.
#[inline(always)]
fn rights_index(attributes: u8) -> usize {
    usize::from(attributes).div_ceil(2) % RIGHTS_COUNT
}

/// Applies the access rules of SDM 4.6.1. There is no need to check EFER.NXE, because XD is
/// rejected as a reserved bit when NXE is clear.
fn rights_permit(rights: Attributes, access: Access, cr0: u64, cr4: u64) -> bool {
    let user_page = rights.contains(Attributes::USER);
    let kind_permitted = match access.kind {
        AccessKind::Read => true,
        AccessKind::Write => {
            rights.contains(Attributes::WRITE) || !access.is_user() && cr0 & CR0_WP == 0
        }
        AccessKind::Fetch => rights.contains(Attributes::EXECUTE),
    };
    let page_permitted = match (access.privilege, access.kind) {
        (Privilege::User, _) => user_page,
        (_, AccessKind::Fetch) => !user_page || cr4 & CR4_SMEP == 0,
        (Privilege::Supervisor, _) => !user_page || cr4 & CR4_SMAP == 0 || access.ac,
        (Privilege::ImplicitSupervisor, _) => !user_page || cr4 & CR4_SMAP == 0,
    };
    kind_permitted && page_permitted
}

/// Number of combinations of the permissions in [`Attributes`].
const RIGHTS_COUNT: usize = 8;
const ALL_KEYS: u16 = u16::MAX;
// The two bits that PKRU holds for each protection key (SDM 4.6.2).
const ACCESS_DISABLE: u32 = 1 << 0;
const WRITE_DISABLE: u32 = 1 << 1;
