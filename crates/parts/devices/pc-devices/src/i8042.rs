//! The i8042 keyboard controller with a keyboard and a mouse, its reset pulse and its A20 gate.
//!
//! Reference: IBM PS/2 Hardware Interface Technical Reference (1988), "Keyboard and Auxiliary
//! Device Controller".

use crate::accesses::{Accesses, read_bytewise, write_bytewise};
use crate::ps2::{Keyboard, KeyboardState, Mouse, MouseState, SET_2_TO_1};
use crate::state_error::{InvalidState, ensure_valid_field};

/// Saved state of an [`I8042`]; untrusted until `TryFrom` accepts it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct I8042State {
    /// Command byte: interrupt enables, system flag, disables, translation.
    pub command_byte: u8,
    /// Output port: bit 1 is the A20 gate.
    pub output_port: u8,
    /// Byte in the output buffer.
    pub output: Option<u8>,
    /// Whether the byte in the output buffer came from the mouse.
    pub output_is_aux: bool,
    /// The controller command that is waiting for a parameter at 0x60.
    pub awaiting: Option<u8>,
    /// Whether the last write went to 0x64.
    pub last_was_command: bool,
    /// Whether 0xf0 was received from the keyboard: the next byte is translated to a release.
    pub release_prefix: bool,
    /// The earliest time in nanoseconds at which the controller receives the next byte from a
    /// device.
    pub wire_free_at: u64,
    /// The current time in nanoseconds.
    pub now: u64,
    /// Whether a reset was requested and not handled yet.
    pub reset_requested: bool,
    /// Saved state of the PS/2 keyboard.
    pub keyboard: KeyboardState,
    /// Saved state of the PS/2 mouse.
    pub mouse: MouseState,
}

/// Keyboard controller at ports 0x60 and 0x64; IRQ 1 for the keyboard, IRQ 12 for the mouse.
///
/// After the guest reads a byte, the next byte reaches the output buffer only after a delay, so
/// that each byte causes a new edge on the interrupt line.
#[derive(Clone, Debug)]
pub struct I8042 {
    s: Registers,
    keyboard: Keyboard,
    mouse: Mouse,
    accesses: Accesses<2>,
    interrupts: [u64; 2],
}

#[derive(Clone, Debug)]
struct Registers {
    command_byte: u8,
    output_port: u8,
    output: Option<u8>,
    output_is_aux: bool,
    awaiting: Option<u8>,
    last_was_command: bool,
    release_prefix: bool,
    wire_free_at: u64,
    now: u64,
    reset_requested: bool,
}

impl Default for I8042 {
    fn default() -> Self {
        Self::new()
    }
}

impl I8042 {
    /// The port ranges of the device, each with its first port and length.
    pub const PORTS: &'static [(u16, u16)] = &[(0x60, 1), (0x64, 1)];
    /// Time for the transfer of a byte from a device to the controller in nanoseconds.
    pub const WIRE_NS: u64 = 100_000;

    /// Creates a controller in the state set up by firmware: self-test passed, A20 enabled,
    /// translation enabled.
    #[must_use]
    pub fn new() -> Self {
        let s = Registers {
            command_byte: SYSTEM_FLAG | KEYBOARD_INTERRUPT | TRANSLATE,
            output_port: OUTPUT_PORT_RUN | OUTPUT_PORT_A20,
            output: None,
            output_is_aux: false,
            awaiting: None,
            last_was_command: false,
            release_prefix: false,
            wire_free_at: 0,
            now: 0,
            reset_requested: false,
        };
        Self::from_parts(s, Keyboard::new(), Mouse::new())
    }

    fn from_parts(s: Registers, keyboard: Keyboard, mouse: Mouse) -> Self {
        Self {
            s,
            keyboard,
            mouse,
            accesses: Accesses::default(),
            interrupts: [0; 2],
        }
    }

    /// Advances time to `now` nanoseconds; an earlier time has no effect.
    pub fn advance(&mut self, now: u64) {
        self.s.now = self.s.now.max(now);
        if self.s.output.is_none() && self.s.now >= self.s.wire_free_at {
            self.take_from_device();
        }
    }

    /// Returns when a waiting byte reaches the output buffer, in nanoseconds.
    #[must_use]
    pub fn next_deadline(&self) -> Option<u64> {
        let waits = self.keyboard_has_data() || self.mouse_has_data();
        (waits && self.s.output.is_none()).then_some(self.s.wire_free_at)
    }

    /// Reads bytes from consecutive ports; ports of other devices read as 0xff.
    pub fn read(&mut self, port: u16, data: &mut [u8]) {
        read_bytewise(port, data, |port| match port {
            0x60 => {
                self.accesses.count_read(0);
                self.read_data()
            }
            0x64 => {
                self.accesses.count_read(1);
                self.status()
            }
            _ => 0xff,
        });
    }

    /// Writes bytes to consecutive ports; ports of other devices are ignored.
    pub fn write(&mut self, port: u16, data: &[u8]) {
        write_bytewise(port, data, |port, value| match port {
            0x60 => {
                self.accesses.count_write(0);
                self.write_data(value);
            }
            0x64 => {
                self.accesses.count_write(1);
                self.write_command(value);
            }
            _ => {}
        });
    }

    /// The keyboard's interrupt, IRQ 1.
    #[must_use]
    pub fn keyboard_irq(&self) -> bool {
        let s = &self.s;
        s.output.is_some() && !s.output_is_aux && s.command_byte & KEYBOARD_INTERRUPT != 0
    }

    /// The mouse's interrupt, IRQ 12.
    #[must_use]
    pub fn mouse_irq(&self) -> bool {
        let s = &self.s;
        s.output.is_some() && s.output_is_aux && s.command_byte & MOUSE_INTERRUPT != 0
    }

    /// Returns whether address line 20 is enabled.
    #[must_use]
    pub fn a20(&self) -> bool {
        self.s.output_port & OUTPUT_PORT_A20 != 0
    }

    /// Returns and clears a pending request to reset the processor.
    pub fn take_reset(&mut self) -> bool {
        std::mem::take(&mut self.s.reset_requested)
    }

    /// Presses or releases a key, given by its complete scan code of set 2 (at most 8 bytes).
    ///
    /// Returns `false`, without effect, if the keyboard's queue of 16 bytes is too full.
    pub fn key(&mut self, scan_codes: &[u8]) -> bool {
        self.keyboard.queue_key(scan_codes)
    }

    /// Moves the mouse to the right and upwards; `buttons` are left, right, middle in bits 0 to 2.
    pub fn move_mouse(&mut self, dx: i16, dy: i16, buttons: u8) {
        self.mouse.record_movement(dx, dy, buttons);
    }

    /// Number of byte accesses by register: 0x60, 0x64.
    #[must_use]
    pub fn accesses(&self) -> &Accesses<2> {
        &self.accesses
    }

    /// Number of bytes that raised IRQ 1 and IRQ 12.
    #[must_use]
    pub fn interrupts(&self) -> [u64; 2] {
        self.interrupts
    }

    /// Returns the architectural state.
    #[must_use]
    pub fn state(&self) -> I8042State {
        let s = &self.s;
        I8042State {
            command_byte: s.command_byte,
            output_port: s.output_port,
            output: s.output,
            output_is_aux: s.output_is_aux,
            awaiting: s.awaiting,
            last_was_command: s.last_was_command,
            release_prefix: s.release_prefix,
            wire_free_at: s.wire_free_at,
            now: s.now,
            reset_requested: s.reset_requested,
            keyboard: self.keyboard.s.clone(),
            mouse: self.mouse.s.clone(),
        }
    }

    fn status(&self) -> u8 {
        let s = &self.s;
        u8::from(s.output.is_some())
            | s.command_byte & SYSTEM_FLAG
            | u8::from(s.last_was_command) << 3
            | STATUS_UNLOCKED
            | u8::from(s.output.is_some() && s.output_is_aux) << 5
    }

    fn read_data(&mut self) -> u8 {
        // Return zero if the buffer is empty. Real controllers repeat the last byte, but zero works
        // too.
        let byte = self.s.output.take().unwrap_or(0);
        self.s.wire_free_at = self
            .s
            .wire_free_at
            .max(self.s.now.saturating_add(Self::WIRE_NS));
        byte
    }

    fn write_command(&mut self, command: u8) {
        self.s.last_was_command = true;
        self.s.awaiting = None;
        match command {
            0x20 => self.set_output_buffer(self.s.command_byte, false),
            0x60 | 0xd1..=0xd4 => self.s.awaiting = Some(command),
            0xa7 => self.s.command_byte |= MOUSE_DISABLED,
            0xa8 => self.s.command_byte &= !MOUSE_DISABLED,
            0xa9 | 0xab => self.set_output_buffer(0, false),
            0xaa => {
                self.s.command_byte |= SYSTEM_FLAG;
                self.set_output_buffer(0x55, false);
            }
            0xad => self.s.command_byte |= KEYBOARD_DISABLED,
            0xae => self.s.command_byte &= !KEYBOARD_DISABLED,
            0xc0 => self.set_output_buffer(INPUT_PORT, false),
            0xd0 => self.set_output_buffer(self.s.output_port, false),
            // Pulses the output port bits that are 0 in the command: bit 0 is the reset line.
            0xf0..=0xff => self.s.reset_requested |= command & 1 == 0,
            _ => {}
        }
    }

    fn write_data(&mut self, value: u8) {
        self.s.last_was_command = false;
        match self.s.awaiting.take() {
            Some(0x60) => self.s.command_byte = value,
            Some(0xd1) => {
                self.s.output_port = value;
                self.s.reset_requested |= value & OUTPUT_PORT_RUN == 0;
            }
            Some(0xd2) => self.set_output_buffer(value, false),
            Some(0xd3) => self.set_output_buffer(value, true),
            Some(_) => {
                self.s.command_byte &= !MOUSE_DISABLED;
                self.mouse.receive(value);
                self.delay_next_byte();
            }
            None => {
                self.s.command_byte &= !KEYBOARD_DISABLED;
                self.keyboard.receive(value);
                self.delay_next_byte();
            }
        }
    }

    fn delay_next_byte(&mut self) {
        self.s.wire_free_at = self
            .s
            .wire_free_at
            .max(self.s.now.saturating_add(Self::WIRE_NS));
    }

    /// Places a byte in the output buffer, replacing any unread byte.
    fn set_output_buffer(&mut self, byte: u8, aux: bool) {
        self.s.output = Some(byte);
        self.s.output_is_aux = aux;
        self.interrupts[0] += u64::from(self.keyboard_irq());
        self.interrupts[1] += u64::from(self.mouse_irq());
    }

    fn keyboard_has_data(&self) -> bool {
        self.s.command_byte & KEYBOARD_DISABLED == 0 && !self.keyboard.s.queue.is_empty()
    }

    fn mouse_has_data(&self) -> bool {
        self.s.command_byte & MOUSE_DISABLED == 0 && !self.mouse.s.queue.is_empty()
    }

    fn take_from_device(&mut self) {
        if self.keyboard_has_data() {
            let byte = self.keyboard.s.queue.remove(0);
            match self.translate(byte) {
                Some(byte) => self.set_output_buffer(byte, false),
                // Translation has consumed a prefix byte, so fetch the next byte.
                None => self.take_from_device(),
            }
        } else if self.mouse_has_data() {
            let byte = self.mouse.s.queue.remove(0);
            self.set_output_buffer(byte, true);
        }
    }

    fn translate(&mut self, byte: u8) -> Option<u8> {
        if self.s.command_byte & TRANSLATE == 0 {
            self.s.release_prefix = false;
            return Some(byte);
        }
        if byte == 0xf0 {
            self.s.release_prefix = true;
            return None;
        }
        let release = if std::mem::take(&mut self.s.release_prefix) {
            0x80
        } else {
            0
        };
        Some(match byte {
            0x83 => 0x41 | release,
            0x84 => 0x54 | release,
            _ => SET_2_TO_1
                .get(usize::from(byte))
                .map_or(byte, |&code| code | release),
        })
    }
}

impl TryFrom<I8042State> for I8042 {
    type Error = InvalidState;

    fn try_from(state: I8042State) -> Result<Self, InvalidState> {
        let known = state
            .awaiting
            .is_none_or(|command| matches!(command, 0x60 | 0xd1..=0xd4));
        ensure_valid_field(known, "i8042", "awaiting")?;
        let s = Registers {
            command_byte: state.command_byte,
            output_port: state.output_port,
            output: state.output,
            output_is_aux: state.output_is_aux,
            awaiting: state.awaiting,
            last_was_command: state.last_was_command,
            release_prefix: state.release_prefix,
            wire_free_at: state.wire_free_at,
            now: state.now,
            reset_requested: state.reset_requested,
        };
        Ok(Self::from_parts(
            s,
            Keyboard::restore(state.keyboard)?,
            Mouse::restore(state.mouse)?,
        ))
    }
}

// Bits of the command byte.
const KEYBOARD_INTERRUPT: u8 = 1 << 0;
const MOUSE_INTERRUPT: u8 = 1 << 1;
const SYSTEM_FLAG: u8 = 1 << 2;
const KEYBOARD_DISABLED: u8 = 1 << 4;
const MOUSE_DISABLED: u8 = 1 << 5;
const TRANSLATE: u8 = 1 << 6;
// Bits of the status register.
const STATUS_UNLOCKED: u8 = 1 << 4;
// Bits of the output port.
const OUTPUT_PORT_RUN: u8 = 1 << 0;
const OUTPUT_PORT_A20: u8 = 1 << 1;
/// Input port: keyboard not inhibited.
const INPUT_PORT: u8 = 1 << 7;

#[cfg(test)]
mod tests {
    use super::*;

    fn inb(kbc: &mut I8042, port: u16) -> u8 {
        let mut data = [0];
        kbc.read(port, &mut data);
        data[0]
    }

    /// Reads a byte like a polling driver, and advances time while the buffer is empty.
    fn poll(kbc: &mut I8042) -> u8 {
        for _ in 0..4 {
            if inb(kbc, 0x64) & 1 != 0 {
                return inb(kbc, 0x60);
            }
            let at = kbc.next_deadline().expect("a byte is on its way");
            kbc.advance(at);
        }
        panic!("no byte came");
    }

    #[test]
    fn self_test_and_command_byte_respond() {
        let mut kbc = I8042::new();
        kbc.write(0x64, &[0xaa]);
        assert_eq!(inb(&mut kbc, 0x64) & 0x29, 0x09);
        assert_eq!(inb(&mut kbc, 0x60), 0x55);
        kbc.write(0x64, &[0x60]);
        kbc.write(0x60, &[0x74]);
        kbc.write(0x64, &[0x20]);
        assert_eq!(inb(&mut kbc, 0x60), 0x74);
        assert!(!kbc.keyboard_irq());
    }

    #[test]
    fn aux_loopback_returns_aux_data() {
        let mut kbc = I8042::new();
        kbc.write(0x64, &[0xd3]);
        kbc.write(0x60, &[0x5a]);
        assert_eq!(inb(&mut kbc, 0x64) & 0x21, 0x21);
        assert_eq!(inb(&mut kbc, 0x60), 0x5a);
    }

    #[test]
    fn the_keyboard_resets_and_identifies_itself() {
        let mut kbc = I8042::new();
        kbc.write(0x64, &[0x60]);
        kbc.write(0x60, &[0x05]);
        kbc.write(0x60, &[0xff]);
        assert!(!kbc.keyboard_irq(), "the answer takes its time");
        assert_eq!([poll(&mut kbc), poll(&mut kbc)], [0xfa, 0xaa]);
        kbc.write(0x60, &[0xf2]);
        assert_eq!(
            [poll(&mut kbc), poll(&mut kbc), poll(&mut kbc)],
            [0xfa, 0xab, 0x83]
        );
        kbc.write(0x60, &[0xed]);
        assert_eq!(poll(&mut kbc), 0xfa);
        kbc.write(0x60, &[0x02]);
        assert_eq!(poll(&mut kbc), 0xfa);
        assert_eq!(kbc.state().keyboard.leds, 2);
    }

    #[test]
    fn key_bytes_are_translated_and_each_raises_irq() {
        let mut kbc = I8042::new();
        assert!(kbc.key(&[0x1c]), "A");
        assert!(kbc.key(&[0xf0, 0x1c]));
        kbc.advance(0);
        assert!(kbc.keyboard_irq());
        assert_eq!(inb(&mut kbc, 0x60), 0x1e);
        assert!(!kbc.keyboard_irq());
        kbc.advance(I8042::WIRE_NS);
        assert!(kbc.keyboard_irq());
        assert_eq!(inb(&mut kbc, 0x60), 0x9e);
        assert_eq!(kbc.next_deadline(), None);
    }

    #[test]
    fn mouse_answers_commands_and_reports_movement() {
        let mut kbc = I8042::new();
        kbc.write(0x64, &[0x60]);
        kbc.write(0x60, &[0x47]);
        for (command, answer) in [
            (0xff, &[0xfa, 0xaa, 0x00][..]),
            (0xf2, &[0xfa, 0x00]),
            (0xf4, &[0xfa]),
        ] {
            kbc.write(0x64, &[0xd4]);
            kbc.write(0x60, &[command]);
            for &byte in answer {
                assert_eq!(poll(&mut kbc), byte);
            }
        }
        kbc.move_mouse(-3, 300, 1);
        assert_eq!(
            [poll(&mut kbc), poll(&mut kbc), poll(&mut kbc)],
            [0x19, 0xfd, 0xff]
        );
        assert_eq!(kbc.state().mouse.dy, 45);
    }

    #[test]
    fn pulse_command_and_output_port_request_a_reset() {
        let mut kbc = I8042::new();
        kbc.write(0x64, &[0xff]);
        assert!(!kbc.take_reset());
        kbc.write(0x64, &[0xfe]);
        assert!(kbc.take_reset());
        kbc.write(0x64, &[0xd1]);
        kbc.write(0x60, &[0xdd]);
        assert!(!kbc.a20());
        assert!(!kbc.take_reset());
        kbc.write(0x64, &[0xd1]);
        kbc.write(0x60, &[0xde]);
        assert!(kbc.take_reset());
    }

    #[test]
    fn keyboard_queue_holds_at_most_16_bytes() {
        let mut kbc = I8042::new();
        (0..100).for_each(|_| kbc.write(0x60, &[0xf2]));
        assert_eq!(kbc.state().keyboard.queue.len(), 16);
        assert!(!kbc.key(&[0x1c]));
        let mut state = kbc.state();
        state.keyboard.queue = vec![0xf0; 17];
        assert_eq!(I8042::try_from(state).unwrap_err().field, "queue");
    }
}
