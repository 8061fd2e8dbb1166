//! Bus Master Enable, and its effect on MSI and MSI-X, whose messages are memory writes.
//!
//! Some drivers never set the bit and still expect messages. So messages are held back only after
//! the guest has cleared it, and until the guest sets it again or disables messages.

use crate::config_space::{ConfigSpace, InvalidState};
use crate::registers::*;
use crate::{msi, msix};

/// The byte and bit that stand for held messages in saved bytes. This is a reserved bit of the
/// command register, because a field of its own would change the stored formats.
const SAVED_HOLD: (usize, u8) = (COMMAND + 1, 1 << 7);

impl ConfigSpace {
    /// Returns whether the guest has enabled bus mastering, that is, DMA by the function.
    #[must_use]
    pub fn is_bus_master(&self) -> bool {
        self.u16(COMMAND) & COMMAND_BUS_MASTER != 0
    }

    /// How many times the guest has turned bus mastering off. With this, a device can tell a driver
    /// that stops DMA from one that has never enabled it. The number is not saved.
    #[must_use]
    pub fn bus_master_clears(&self) -> u64 {
        self.bus_master_clears
    }

    /// Applies a guest's write, before which the bit had the value `was_set`.
    pub(crate) fn follow_bus_master(&mut self, was_set: bool) {
        let is_cleared = was_set && !self.is_bus_master();
        self.bus_master_clears += u64::from(is_cleared);
        self.holds_messages = (self.holds_messages || is_cleared) && can_hold_messages(&self.bytes);
    }

    /// Returns the bytes for a saved state.
    pub(crate) fn saved_bytes(&self) -> Vec<u8> {
        let mut bytes = self.bytes.clone();
        if self.holds_messages {
            bytes[SAVED_HOLD.0] |= SAVED_HOLD.1;
        }
        bytes
    }
}

/// Turns saved bytes, at least 256, into those that the guest sees. Returns whether messages were
/// being held back.
pub(crate) fn take_saved_hold(bytes: &mut [u8]) -> Result<bool, InvalidState> {
    let (offset, bit) = SAVED_HOLD;
    let is_held = bytes[offset] & bit != 0;
    bytes[offset] &= !bit;
    if is_held && !can_hold_messages(bytes) {
        return Err(InvalidState { offset });
    }
    Ok(is_held)
}

/// Returns whether MSI or MSI-X is enabled while bus mastering is not.
fn can_hold_messages(bytes: &[u8]) -> bool {
    let register = |at: usize| u16::from_le_bytes([bytes[at], bytes[at + 1]]);
    let follow = |link: usize| Some(usize::from(bytes[link] & !3)).filter(|&at| at != 0);
    // Saved bytes are untrusted, so their list may have a cycle.
    let mut capabilities =
        std::iter::successors(follow(CAPABILITIES), |at| follow(at + 1)).take(SIZE / 4);
    register(COMMAND) & COMMAND_BUS_MASTER == 0
        && capabilities.any(|at| match bytes[at] {
            CAPABILITY_MSI => register(at + msi::CONTROL) & msi::CONTROL_ENABLE != 0,
            CAPABILITY_MSIX => register(at + msix::CONTROL) & msix::CONTROL_ENABLE != 0,
            _ => false,
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Header, Msi, MsixTable};

    /// A function whose guest has enabled one kind of message, with an unmasked vector.
    struct Function(ConfigSpace, Msi, MsixTable);

    fn functions() -> [(Function, u16); 2] {
        [(0x42, 0x0001_u16), (0x5a, 0x8000)].map(|(control, enable)| {
            let mut space = ConfigSpace::new(Header::default());
            let msi = Msi::add(&mut space, 1).unwrap();
            let mut table = MsixTable::add(&mut space, 1, 0, 0, 0x800).unwrap();
            table.write_table(12, &[0; 4]);
            space.write(control, &enable.to_le_bytes());
            (Function(space, msi, table), control)
        })
    }

    impl Function {
        fn raise(&mut self) -> bool {
            let Self(space, msi, table) = self;
            msi.raise(space, 0)
                .or_else(|| table.raise(space, 0))
                .is_some()
        }

        fn send_pending(&mut self) -> bool {
            let Self(space, msi, table) = self;
            (msi.next_unmasked(space)
                .or_else(|| table.next_unmasked(space)))
            .is_some()
        }

        fn set_and_clear(&mut self) {
            self.0.write(4, &[6]);
            self.0.write(4, &[2]);
        }
    }

    #[test]
    fn message_waits_from_clearing_the_bit_until_setting_it() {
        for (mut function, _) in functions() {
            function.set_and_clear();
            assert!(!function.raise());
            function.0.write(4, &[3, 4]);
            assert!(!function.send_pending());
            function.0.write(4, &[6]);
            assert!(function.send_pending() && !function.send_pending());
            assert!(function.raise());
            assert_eq!(function.0.bus_master_clears(), 1);
        }
    }

    #[test]
    fn driver_that_never_sets_the_bit_gets_messages() {
        for (mut function, control) in functions() {
            function.0.write(4, &[2]);
            function.0.restore(&function.0.state()).unwrap();
            assert!(function.raise());
            // The same holds for the successor of a driver that has cleared the bit.
            function.set_and_clear();
            let enabled = function.0.u16(control.into());
            function.0.write(control, &[0, 0]);
            assert_eq!(function.0.state().bytes, function.0.bytes);
            function.0.write(control, &enabled.to_le_bytes());
            assert!(function.raise());
        }
    }

    #[test]
    fn hold_is_saved_but_not_visible_to_the_guest() {
        for ((mut function, _), (mut twin, _)) in functions().into_iter().zip(functions()) {
            function.set_and_clear();
            let mut state = function.0.state();
            twin.0.restore(&state).unwrap();
            assert_eq!([function.0.u16(COMMAND), twin.0.u16(COMMAND)], [2, 2]);
            assert!(!twin.raise());
            #[cfg(feature = "serde")]
            {
                let serialized = crate::snapshot::SerializedSpace::from(function.0);
                twin.0 = serialized.try_into().unwrap();
                assert!(twin.0.u16(COMMAND) == 2 && !twin.raise());
            }
            state.bytes[COMMAND] = 6;
            assert_eq!(twin.0.restore(&state), Err(InvalidState { offset: 5 }));
        }
    }
}
