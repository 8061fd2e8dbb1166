//! Encodes Redis replies, in the protocol version that the client chose.

use alloc::vec::Vec;
use core::fmt;

use crate::text::append;

/// The reply buffer of one client.
pub(crate) struct Replies<'a> {
    output: &'a mut Vec<u8>,
    /// Whether the client uses RESP3, which has more reply types than RESP2.
    is_resp3: bool,
}

impl<'a> Replies<'a> {
    pub(crate) fn new(output: &'a mut Vec<u8>, is_resp3: bool) -> Self {
        Self { output, is_resp3 }
    }

    pub(crate) fn ok(&mut self) {
        self.simple_string("OK");
    }

    pub(crate) fn simple_string(&mut self, word: &str) {
        append(self.output, format_args!("+{word}\r\n"));
    }

    /// Appends an error reply. The first word of `text` is the error code.
    pub(crate) fn error(&mut self, text: fmt::Arguments<'_>) {
        append(self.output, format_args!("-{text}\r\n"));
    }

    pub(crate) fn out_of_memory(&mut self) {
        self.error(format_args!(
            "OOM command not allowed when used memory > 'maxmemory'."
        ));
    }

    pub(crate) fn integer(&mut self, number: i64) {
        append(self.output, format_args!(":{number}\r\n"));
    }

    pub(crate) fn count(&mut self, count: usize) {
        self.integer(i64::try_from(count).unwrap_or(i64::MAX));
    }

    pub(crate) fn bulk_string(&mut self, string: Option<&[u8]>) {
        match string {
            None if self.is_resp3 => self.output.extend(b"_\r\n"),
            None => self.output.extend(b"$-1\r\n"),
            Some(string) if self.output.try_reserve(string.len() + 16).is_ok() => {
                append(self.output, format_args!("${}\r\n", string.len()));
                self.output.extend(string);
                self.output.extend(b"\r\n");
            }
            Some(_) => self.out_of_memory(),
        }
    }

    /// The offset at which the next reply begins.
    pub(crate) fn mark(&self) -> usize {
        self.output.len()
    }

    /// Discards the replies since `mark`.
    pub(crate) fn discard_since(&mut self, mark: usize) {
        self.output.truncate(mark);
    }

    /// The null array: the reply to an aborted transaction.
    pub(crate) fn null_array(&mut self) {
        self.output.extend(if self.is_resp3 {
            &b"_\r\n"[..]
        } else {
            b"*-1\r\n"
        });
    }

    /// Starts an array of `length` elements.
    pub(crate) fn begin_array(&mut self, length: usize) {
        append(self.output, format_args!("*{length}\r\n"));
    }

    /// Starts a map of `length` pairs.
    pub(crate) fn begin_map(&mut self, length: usize) {
        if self.is_resp3 {
            append(self.output, format_args!("%{length}\r\n"));
        } else {
            self.begin_array(2 * length);
        }
    }
}
