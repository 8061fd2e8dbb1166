//! The properties of an access.

/// One access to a linear address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Access {
    /// The kind of access.
    pub kind: AccessKind,
    /// The privilege of the access.
    pub privilege: Privilege,
    /// EFLAGS.AC. Disables SMAP for [`Privilege::Supervisor`] data accesses and has no other
    /// effect.
    pub ac: bool,
}

/// The kind of an access.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum AccessKind {
    /// A data read.
    Read = 0,
    /// A data write. A read-modify-write counts only as a write.
    Write = 1,
    /// An instruction fetch.
    Fetch = 2,
}

/// The privilege of an access (SDM 4.6).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Privilege {
    /// A user-mode access, which is an explicit access at CPL 3.
    User = 0,
    /// An explicit supervisor-mode access, made at CPL 0, 1 or 2.
    Supervisor = 1,
    /// An implicit supervisor-mode access to the GDT, LDT, IDT or a TSS. This can occur at any CPL.
    ImplicitSupervisor = 2,
}

impl Access {
    /// Every combination of access kind, privilege and EFLAGS.AC.
    pub const ALL: [Self; 18] = Self::all();

    /// Creates an access with EFLAGS.AC clear.
    #[inline(always)]
    pub const fn new(kind: AccessKind, privilege: Privilege) -> Self {
        Self {
            kind,
            privilege,
            ac: false,
        }
    }

    /// Returns a copy of this access with EFLAGS.AC set to `ac`.
    #[inline(always)]
    pub const fn with_ac(self, ac: bool) -> Self {
        Self { ac, ..self }
    }

    /// Returns whether this is a user-mode access.
    #[inline(always)]
    pub(crate) fn is_user(self) -> bool {
        self.privilege == Privilege::User
    }

    /// Returns this access's index into the permission lookup tables. The index is less than
    /// [`ACCESS_INDEX_COUNT`].
    #[inline(always)]
    pub(crate) fn index(self) -> usize {
        // EFLAGS.AC only affects explicit supervisor accesses, so only they need an extra class.
        let class = if self.privilege == Privilege::Supervisor && self.ac {
            3
        } else {
            self.privilege as usize
        };
        class * 4 + self.kind as usize
    }

    const fn all() -> [Self; 18] {
        let kinds = [AccessKind::Read, AccessKind::Write, AccessKind::Fetch];
        let privileges = [
            Privilege::User,
            Privilege::Supervisor,
            Privilege::ImplicitSupervisor,
        ];
        let mut all = [Self::new(AccessKind::Read, Privilege::User); 18];
        let mut i = 0;
        while i < all.len() {
            all[i] = Self::new(kinds[i % 3], privileges[i / 3 % 3]).with_ac(i >= 9);
            i += 1;
        }
        all
    }
}

/// Number of possible values of [`Access::index`]; a power of two.
pub(crate) const ACCESS_INDEX_COUNT: usize = 16;
