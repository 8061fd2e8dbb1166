//! Decodes a [plan](crate::plan).

use core::ffi::CStr;

use crate::linux::Argument;
use crate::plan::NUMBER;

/// Yields the operation, condition and fields of each step.
pub struct Steps<'a>(&'a [u8]);

impl<'a> Steps<'a> {
    pub fn new(plan: &'a [u8]) -> Self {
        Self(plan)
    }

    pub fn skip_to(&mut self, operation: u8) {
        while self.0.first() != Some(&operation) && self.next().is_some() {}
    }
}

impl<'a> Iterator for Steps<'a> {
    type Item = (u8, u8, Fields<'a>);

    fn next(&mut self) -> Option<Self::Item> {
        let [operation, condition] = take(&mut self.0)?;
        let count = take_number(&mut self.0)?;
        let mut rest = Fields(self.0);
        for _ in 0..count {
            rest.next_field()?;
        }
        let fields = self.0.split_off(..self.0.len() - rest.0.len())?;
        Some((operation, condition, Fields(fields)))
    }
}

/// A cursor over the unread fields of a step. Reading past the end yields zero or empty values.
#[derive(Clone, Copy)]
pub struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    /// Reads the next field as a number. A byte string yields its address.
    pub fn number(&mut self) -> i64 {
        self.next_field().unwrap_or_default().0
    }

    pub fn bytes(&mut self) -> &'a [u8] {
        let bytes = self.next_field().unwrap_or_default().1;
        bytes.strip_suffix(&[0]).unwrap_or_default()
    }

    pub fn path(&mut self) -> &'a CStr {
        CStr::from_bytes_until_nul(self.next_field().unwrap_or_default().1).unwrap_or_default()
    }

    fn next_field(&mut self) -> Option<(i64, &'a [u8])> {
        Some(match take_number(&mut self.0)? {
            NUMBER => (take_number(&mut self.0)? as i64, &[]),
            length => {
                let bytes = self.0.split_off(..length as usize)?;
                (bytes.register(), bytes)
            }
        })
    }
}

fn take_number(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let [byte] = take(bytes)?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            break;
        }
    }
    Some(number)
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    bytes.split_off(..N)?.try_into().ok()
}
