//! Decides which x87 registers are full after the host has written some.
//!
//! Unicorn ignores tags. Its users expect a register that they write to be an operand, but also
//! expect to write back all eight without filling the stack.

use x86_dbt::FxState;

/// The host's writes since the guest last ran. The masks have a bit for each physical register.
///
/// A context holds these too, so any bytes are valid.
#[derive(Clone, Copy, Debug, Default)]
#[repr(C)]
pub(crate) struct StackWrites {
    /// The full registers before the first write.
    full: u8,
    written: u8,
    /// The registers that got a new value with an exponent. Python's ST0 to ST7 lose the exponent.
    changed: u8,
    /// Not 0 once the tags have been written.
    has_written_tags: u8,
}

impl StackWrites {
    pub(super) fn set_register(&mut self, fpu: &mut FxState, index: u8, value: [u8; 10]) {
        if self.written == 0 {
            self.full = fpu.ftw_abridged();
        }
        let bit = 1 << ((fpu.top() + index) % 8);
        self.written |= bit;
        if fpu.st(index.into()) != value && value[8..] != [0, 0] {
            self.changed |= bit;
        }
        fpu.set_st(index.into(), value);
        fpu.set_ftw_abridged(match self.written {
            0xff if self.has_written_tags != 0 => self.full,
            0xff => self.full | self.changed,
            written => self.full | written,
        });
        if self.written == 0xff {
            (self.written, self.changed) = (0, 0);
        }
    }

    pub(super) fn set_tags(&mut self, fpu: &mut FxState, full: u8) {
        // angr writes its operands, and then their tags in the opposite order.
        fpu.set_ftw_abridged(full | self.written);
        *self = Self {
            has_written_tags: 1,
            ..Self::default()
        };
    }
}
