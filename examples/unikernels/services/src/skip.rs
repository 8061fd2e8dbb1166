//! Discards an oversized request as it arrives, so that the connection stays usable.

use crate::resp::{ARGUMENTS_MAX, ProtocolError, parse_length};

/// Parser state within the request being discarded.
#[derive(Debug)]
pub(crate) struct Skip {
    pub(crate) why: SkipReason,
    /// Bulk strings still to come; `None` until the array header is parsed.
    strings: Option<usize>,
    /// Remaining bytes of the current string, including CRLF.
    bytes: usize,
}

/// Why a request is discarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SkipReason {
    /// One of the request's strings exceeds the maximum length.
    TooLong,
    /// There is not enough memory for the request now.
    Memory,
}

impl Skip {
    pub(crate) fn new(why: SkipReason) -> Self {
        Self {
            why,
            strings: None,
            bytes: 0,
        }
    }

    /// Skips input. Returns how many bytes belong to the request, and whether the request ends
    /// there.
    ///
    /// # Errors
    ///
    /// If the request is malformed.
    pub(crate) fn consume(&mut self, input: &[u8]) -> Result<(usize, bool), ProtocolError> {
        let mut at = 0;
        loop {
            let passed = self.bytes.min(input.len() - at);
            at += passed;
            self.bytes -= passed;
            let (first, most) = match self.strings {
                _ if self.bytes > 0 => return Ok((at, false)),
                Some(0) => return Ok((at, true)),
                Some(_) => (b'$', LENGTH_MAX),
                None => (b'*', ARGUMENTS_MAX),
            };
            match input.get(at) {
                None => return Ok((at, false)),
                Some(byte) if *byte == first => {}
                Some(byte) => return Err(ProtocolError::Byte(*byte)),
            }
            let Some((count, next)) = parse_length(input, at + 1, most)? else {
                return Ok((at, false));
            };
            at = next;
            match &mut self.strings {
                Some(left) => {
                    *left -= 1;
                    self.bytes = count + 2;
                }
                None => self.strings = Some(count),
            }
        }
    }
}

/// Redis' own limit for a string, in bytes. A larger length is a protocol error.
const LENGTH_MAX: usize = 512 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skip_handles_any_fragmentation() {
        let request = b"*3\r\n$3\r\nset\r\n$1\r\nk\r\n$13\r\nabc\r\n*1\r\n$4\r\n\r\n";
        let mut input = request.to_vec();
        input.extend(b"*1\r\n");
        for size in 1..=input.len() {
            let (mut skip, mut waiting, mut passed, mut is_over) =
                (Skip::new(SkipReason::TooLong), 0, 0, false);
            while !is_over {
                waiting = (waiting + size).min(input.len() - passed);
                let (count, ends) = skip.consume(&input[passed..passed + waiting]).unwrap();
                (passed, waiting, is_over) = (passed + count, waiting - count, ends);
            }
            assert_eq!(passed, request.len(), "{size}");
        }
        let wrong = Skip::new(SkipReason::Memory).consume(b"*1\r\n$999999999\r\n");
        assert_eq!(wrong, Err(ProtocolError::Length));
    }
}
