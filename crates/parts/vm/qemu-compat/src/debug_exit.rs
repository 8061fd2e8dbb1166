//! `isa-debug-exit`: an I/O port through which test guests exit with a code.

use anyhow::{Context as _, Result};
use machine::Outcome;
use machine::devices::{Claims, Context, Place, SlotDevice};

use super::properties::Properties;

/// The `isa-debug-exit` device (QEMU, `hw/misc/debugexit.c`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DebugExit {
    first: u16,
    count: u16,
    code: Option<u32>,
}

impl DebugExit {
    pub(crate) fn new(properties: &Properties) -> Result<Self> {
        let number = |name: &str, default| match properties.get(name) {
            Some(text) => {
                parse_c_integer(text).with_context(|| format!("{name}={text}: not a port number"))
            }
            None => Ok(default),
        };
        Ok(Self {
            first: number("iobase", 0x501)?,
            count: number("iosize", 2)?,
            code: None,
        })
    }
}

/// Parses a C integer literal: hexadecimal after `0x`, octal after `0`.
fn parse_c_integer(text: &str) -> Option<u16> {
    let (digits, base) = match text.strip_prefix("0x").or_else(|| text.strip_prefix("0X")) {
        Some(digits) => (digits, 16),
        None if text.len() > 1 && text.starts_with('0') => (&text[1..], 8),
        None => (text, 10),
    };
    u16::from_str_radix(digits, base).ok()
}

impl SlotDevice for DebugExit {
    fn name(&self) -> &str {
        "isa-debug-exit"
    }

    fn claims(&mut self) -> Claims {
        Claims::ports(&[(self.first, self.count)])
    }

    fn read(&mut self, _: Place, data: &mut [u8], _: &mut Context<'_>) {
        data.fill(0);
    }

    fn write(&mut self, _: Place, data: &[u8], _: &mut Context<'_>) {
        let bytes = data.iter().take(4).rev();
        let value = bytes.fold(0, |sum, &byte| sum << 8 | u32::from(byte));
        self.code.get_or_insert(value);
    }

    fn take_outcome(&mut self) -> Option<Outcome> {
        self.code.map(Outcome::DebugExit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn iobase_defaults_to_0x501() {
        let at = |text: &str| {
            let device = DebugExit::new(&Properties::new(text)).unwrap();
            (device.first, device.count)
        };
        assert_eq!(at("isa-debug-exit"), (0x501, 2));
        assert_eq!(at("isa-debug-exit,iobase=0xf4,iosize=0x04"), (0xf4, 4));
        assert!(DebugExit::new(&Properties::new("isa-debug-exit,iobase=x")).is_err());
    }
}
