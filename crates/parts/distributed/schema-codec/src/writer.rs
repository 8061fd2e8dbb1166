//! The encoding of numbers, and the comparison of a value with the schema.

use alloc::vec::Vec;

use crate::error::Error;
use crate::graph::{Kind, Schema};

pub(crate) type Result<T = ()> = core::result::Result<T, Error>;

/// A placeholder node ID for [`write_known`](crate::ser::write_known), which does not consult the
/// schema.
pub(crate) const KNOWN: usize = usize::MAX;

/// A placeholder node ID for writing a sort key, which must not depend on the schema.
pub(crate) const SORT_KEY: usize = usize::MAX - 1;

#[inline]
pub(crate) fn exact_length(iterator: &impl Iterator) -> Option<usize> {
    let (least, most) = iterator.size_hint();
    most.filter(|most| *most == least)
}

/// Appends a number as LEB128.
#[inline(always)]
pub(crate) fn varint(out: &mut Vec<u8>, number: u64) {
    if number < 0x80 {
        out.push(number.to_le_bytes()[0]);
    } else {
        multibyte_varint(out, number);
    }
}

#[inline]
fn multibyte_varint(out: &mut Vec<u8>, number: u64) {
    if number < 0x4000 {
        let [low, high] = [number | 0x80, number >> 7].map(|bits| bits.to_le_bytes()[0]);
        out.extend_from_slice(&[low, high]);
    } else {
        long_varint(out, number);
    }
}

/// Appends a multi-byte LEB128 number. It appends ten bytes and then truncates the excess, so that
/// the capacity is checked only once.
#[inline]
fn long_varint(out: &mut Vec<u8>, mut number: u64) {
    let mut end = out.len();
    out.extend_from_slice(&[0; 10]);
    for byte in &mut out[end..] {
        end += 1;
        *byte = number.to_le_bytes()[0];
        number >>= 7;
        if number == 0 {
            break;
        }
        *byte |= 0x80;
    }
    out.truncate(end);
}

#[inline]
pub(crate) fn zigzag(out: &mut Vec<u8>, number: i64) {
    varint(out, ((number << 1) ^ (number >> 63)).cast_unsigned());
}

#[inline]
pub(crate) fn length_prefixed(out: &mut Vec<u8>, bytes: &[u8]) {
    varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Returns the error that aborts writing the compact form, so that the value is written with tags
/// instead.
pub(crate) fn needs_tags() -> Error {
    Error::new("")
}

pub(crate) struct Writer<'a> {
    pub(crate) schema: &'a mut Schema,
    pub(crate) tagged: bool,
    pub(crate) out: &'a mut Vec<u8>,
}

impl Writer<'_> {
    /// Begins a value; returns the alternative of `node` that describes it.
    #[inline]
    pub(crate) fn begin(&mut self, node: usize, kind: Kind, arity: usize) -> Result<usize> {
        if node == KNOWN {
            return Ok(KNOWN);
        }
        self.begin_checked(node, kind, arity)
    }

    #[inline(never)]
    fn begin_checked(&mut self, node: usize, kind: Kind, arity: usize) -> Result<usize> {
        if node == SORT_KEY {
            self.out.push(kind as u8);
            return Ok(SORT_KEY);
        }
        let known = &self.schema.nodes[node];
        if known.kind == kind && known.arity == arity && !self.tagged {
            return Ok(node);
        }
        self.begin_slow(node, kind, arity)
    }

    #[cold]
    fn begin_slow(&mut self, node: usize, kind: Kind, arity: usize) -> Result<usize> {
        let found = self.schema.alternative(node, kind, arity);
        if self.tagged {
            varint(self.out, found as u64);
        } else if found != node {
            return Err(needs_tags());
        }
        Ok(found)
    }

    /// Begins a member, and returns its node. `position` is the member's index in the compact form.
    #[inline(never)]
    pub(crate) fn begin_member(
        &mut self,
        node: usize,
        position: usize,
        name: Option<&'static str>,
        rust_type: &'static str,
    ) -> Result<usize> {
        if node == SORT_KEY {
            self.out.push(1);
            length_prefixed(self.out, name.unwrap_or_default().as_bytes());
            return Ok(SORT_KEY);
        }
        match self.schema.nodes[node].members.get(position) {
            Some(member)
                if !self.tagged && name.is_none_or(|name| member.has_name_and_index(name, 0)) =>
            {
                Ok(member.node)
            }
            _ => self.begin_member_slow(node, position, name, rust_type),
        }
    }

    #[cold]
    fn begin_member_slow(
        &mut self,
        node: usize,
        position: usize,
        name: Option<&'static str>,
        rust_type: &'static str,
    ) -> Result<usize> {
        let label = name.map_or(("", position), |name| (name, 0));
        let (found, node) = self.schema.find_or_add_member(node, label, Some(rust_type));
        if self.tagged {
            varint(self.out, found as u64 + 1);
        } else if found != position {
            return Err(needs_tags());
        }
        Ok(node)
    }
}
