//! Tracks the status flags that an instruction leaves undefined. Their values differ between host
//! CPUs, so they are cleared when the flags are saved to the header. The guest then sees the same
//! values on every host.

use core::mem::offset_of;

use crate::host::{rflags, undefined_flags};
use iced_x86::{Instruction, Mnemonic, OpKind, Register};

use super::emit::*;
use super::forms::is_wide;
use crate::host::alu::image;
use crate::host::flags::{CF, OF};
use crate::memory::layout::Header;

/// The host's flags that the guest must not see.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum UndefinedFlags {
    /// These RFLAGS bits are always undefined.
    Always(u64),
    /// The undefined flags depend on the shift count saved in the header. A count of 0 leaves no
    /// flag undefined. A count of 1 leaves `flags` undefined except for OF. A higher count leaves
    /// all of `flags` undefined.
    ByCount { flags: u64, mask: u8 },
}

impl UndefinedFlags {
    pub(super) const NONE: Self = Self::Always(0);

    /// Returns the flags that are undefined after `i`, given that `self` describes the state before
    /// it.
    ///
    /// Returns `None` if `i` reads an undefined flag, or if the result would depend on more than
    /// one shift count. The caller must then save the flags to the header first.
    pub(super) fn after(self, i: &Instruction) -> Option<Self> {
        use Mnemonic as M;
        let changed = changed_flags(i);
        let new = undefined_flags(i);
        // Treat INC and DEC as reading CF. They preserve it, and it is saved as is to recompute
        // their flags.
        let carries = matches!(i.mnemonic(), M::Inc | M::Dec);
        let read = rflags(i.rflags_read()) | if carries { CF } else { 0 };
        match self {
            _ if self.any() & read != 0 => None,
            Self::Always(old) if !is_by_cl(i) => Some(Self::Always(old & !changed | new)),
            Self::Always(0) => Some(Self::ByCount {
                flags: new,
                mask: if is_wide(i) { 63 } else { 31 },
            }),
            Self::ByCount { flags, .. } if changed == 0 || new == 0 && flags & changed == 0 => {
                Some(self)
            }
            Self::ByCount { flags, .. } if flags & !changed == 0 && !is_by_cl(i) => {
                Some(Self::Always(new))
            }
            _ => None,
        }
    }

    /// All flags that may be undefined.
    fn any(self) -> u64 {
        match self {
            Self::Always(flags) | Self::ByCount { flags, .. } => flags,
        }
    }
}

fn changed_flags(i: &Instruction) -> u64 {
    use Mnemonic as M;
    match i.mnemonic() {
        // The manuals list other flags as undefined, but real CPUs preserve them.
        M::Bt | M::Bts | M::Btr | M::Btc => CF,
        _ => rflags(i.rflags_modified()),
    }
}

/// Returns two masks: the status flags that `i` changes when CL is `cl`, and the subset that a host
/// CPU may set differently from this crate.
pub(crate) fn changed_and_undefined_flags(i: &Instruction, cl: u8) -> (u64, u64) {
    let changed = changed_flags(i);
    let undefined = match i.mnemonic() {
        // Division leaves the flags undefined on hardware, but unchanged in this crate.
        Mnemonic::Div | Mnemonic::Idiv => changed,
        _ => undefined_flags(i),
    };
    if !is_by_cl(i) {
        return (changed, undefined);
    }
    match cl & if is_wide(i) { 63 } else { 31 } {
        0 => (0, 0),
        1 => (changed, undefined & !OF),
        _ => (changed, undefined),
    }
}

/// Returns whether `i` shifts or rotates by CL.
pub(super) fn is_by_cl(i: &Instruction) -> bool {
    use Mnemonic as M;
    let shifts = matches!(
        i.mnemonic(),
        M::Shl | M::Sal | M::Shr | M::Sar | M::Shld | M::Shrd | M::Rol | M::Ror | M::Rcl | M::Rcr
    );
    let last = i.op_count().saturating_sub(1);
    shifts && i.op_kind(last) == OpKind::Register && i.op_register(last) == Register::CL
}

impl Code {
    /// Clears the undefined flags in RAX, which holds the flags in the header's format. Clobbers
    /// the host's flags.
    pub(super) fn clear_undefined(&mut self, undefined: UndefinedFlags) {
        match undefined {
            UndefinedFlags::NONE => {}
            UndefinedFlags::Always(flags) => self.clear_flags(flags),
            UndefinedFlags::ByCount { flags, mask } => {
                self.test_count(mask);
                let none = self.jcc(EQUAL);
                self.clear_flags(flags & !OF);
                // Handle shift counts above 1.
                self.test_count(mask & !1);
                let one = self.jcc(EQUAL);
                self.clear_flags(OF);
                let position = self.position();
                self.bind(none, position);
                self.bind(one, position);
            }
        }
    }

    /// `and eax, ...`
    fn clear_flags(&mut self, flags: u64) {
        if flags != 0 {
            let cleared = u32::try_from(image(flags)).expect("16 bits");
            self.put(&[0x25]);
            self.put(&(!cleared).to_le_bytes());
        }
    }

    /// `test byte [count], mask`
    fn test_count(&mut self, mask: u8) {
        self.frame_sized(0, &[0xf6], 0, offset_of!(Header, count));
        self.put(&[mask]);
    }
}
