//! The schema: a graph with a node for each type that has occurred in the values.
//!
//! A schema only grows, so it also describes all values that were written earlier.

use alloc::borrow::Cow;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

/// The kinds of serde's data model. Their order is part of the stored format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Kind {
    /// No value has been written yet.
    #[default]
    Unknown,
    U8,
    I8,
    U16,
    I16,
    U32,
    I32,
    U64,
    I64,
    U128,
    I128,
    F32,
    F64,
    Bool,
    Char,
    String,
    Bytes,
    Unit,
    Option,
    Sequence,
    Map,
    Tuple,
    Struct,
    Enum,
}

impl Kind {
    /// Whether a stored scalar of this kind may be read as `wanted`. No two numeric kinds convert
    /// in both directions, so swapping the elements of a tuple is refused.
    pub(crate) fn converts_to(self, wanted: Self) -> bool {
        use Kind::{Bytes, Char, F32, F64, I8, I16, I32, I64, I128, U8, U16, U32, U64, U128};
        match wanted {
            I8 | I16 | I32 | I64 | I128 => (U8..wanted).contains(&self),
            U16 | U32 | U64 | U128 => matches!(self, U8 | U16 | U32 | U64) && self < wanted,
            F32 => (U8..=I16).contains(&self),
            F64 => (U8..=I32).contains(&self) || self == F32,
            Self::String => matches!(self, Char | Bytes),
            Bytes => self == Self::String,
            _ => false,
        }
    }

    pub(crate) fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Node {
    pub(crate) kind: Kind,
    /// The number of fields of a tuple or struct; otherwise 0.
    pub(crate) arity: usize,
    pub(crate) members: Vec<Member>,
    /// The next node for the same type, if its values differ in kind or arity.
    alternative: Option<usize>,
    /// The name of the Rust type, which lets a recursive type refer to its own node.
    #[serde(skip)]
    rust_type: Option<&'static str>,
    /// The names of the fields that were omitted from at least one value.
    #[serde(skip)]
    pub(crate) skipped: Vec<&'static str>,
}

/// A field, a variant, or the element, key or value of a container.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Member {
    /// The name of a struct field or of a variant. Empty for all other members.
    pub(crate) name: Cow<'static, str>,
    /// The index of a variant or of an unnamed member.
    pub(crate) index: usize,
    pub(crate) node: usize,
}

impl Member {
    #[inline]
    pub(crate) fn has_name_and_index(&self, name: &str, index: usize) -> bool {
        let own = &*self.name;
        self.index == index && (core::ptr::eq(own, name) || own == name)
    }
}

/// The types of the values that an [`Encoder`](crate::Encoder) has written.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Schema {
    /// The first node is the root.
    pub(crate) nodes: Vec<Node>,
    /// Set when a field is omitted for the first time. The field may lack a default, in which case
    /// the value cannot be read back.
    #[serde(skip)]
    pub(crate) has_new_skip: bool,
    /// Set whenever the schema grows.
    #[serde(skip)]
    pub(crate) has_grown: bool,
    /// Hash tables are written in sorted order, which also fixes the order of the nodes.
    #[serde(skip)]
    pub(crate) is_canonical: bool,
    /// Whether a map was written that may be a hash table, but could not be sorted.
    #[serde(skip)]
    pub(crate) has_unsorted_map: bool,
}

impl Default for Schema {
    fn default() -> Self {
        Self {
            nodes: Vec::from([Node::default()]),
            has_new_skip: false,
            has_grown: false,
            is_canonical: false,
            has_unsorted_map: false,
        }
    }
}

impl Schema {
    /// Whether all references lead to nodes, and all chains of alternatives end.
    pub(crate) fn is_valid(&self) -> bool {
        let count = self.nodes.len();
        let is_valid = |(id, node): (usize, &Node)| {
            node.members.iter().all(|member| member.node < count)
                && node
                    .alternative
                    .is_none_or(|next| id < next && next < count)
        };
        count > 0 && self.nodes.iter().enumerate().all(is_valid)
    }

    /// Whether the type consists only of numbers, strings, tuples and arrays, or is a vector of
    /// such a type of which an element has already been written. All its values then have the same
    /// schema.
    pub(crate) fn describes_builtin(&self, rust_type: &str) -> bool {
        let element = rust_type
            .strip_prefix("alloc::vec::Vec<")
            .filter(|_| self.nodes.len() > 1);
        // Accept only `String` and primitive types, which are the only types whose names have no
        // module path.
        !element
            .unwrap_or(rust_type)
            .replace("alloc::string::String", "")
            .contains([':', '&'])
    }

    /// Finds or adds the alternative of node `id` that has this kind and arity.
    pub(crate) fn alternative(&mut self, mut id: usize, kind: Kind, arity: usize) -> usize {
        loop {
            let count = self.nodes.len();
            let node = &mut self.nodes[id];
            if node.kind == Kind::Unknown {
                (node.kind, node.arity, self.has_grown) = (kind, arity, true);
            }
            if (node.kind, node.arity) == (kind, arity) {
                return id;
            }
            id = *node.alternative.get_or_insert(count);
            if id == count {
                self.nodes.push(Node::default());
            }
        }
    }

    /// Node `first` of a valid schema, and its alternatives.
    pub(crate) fn alternatives(&self, first: Option<usize>) -> impl Iterator<Item = &Node> {
        core::iter::successors(first, |id| self.nodes[*id].alternative).map(|id| &self.nodes[id])
    }

    /// Records that a value of node `id` leaves out a field.
    pub(crate) fn record_skipped_field(&mut self, id: usize, name: &'static str) {
        let skipped = &mut self.nodes[id].skipped;
        if !skipped.contains(&name) {
            skipped.push(name);
            self.has_new_skip = true;
        }
    }

    /// Whether the last value differs from all earlier ones, and so must be verified.
    #[inline]
    pub(crate) fn is_unverified(&self) -> bool {
        self.has_grown || self.has_new_skip
    }

    /// Finds or adds a member of node `id`; returns its position and its node.
    #[inline]
    pub(crate) fn find_or_add_member(
        &mut self,
        id: usize,
        (name, index): (&'static str, usize),
        rust_type: Option<&'static str>,
    ) -> (usize, usize) {
        let members = &self.nodes[id].members;
        if let Some(position) = members
            .iter()
            .position(|member| member.has_name_and_index(name, index))
        {
            return (position, members[position].node);
        }
        (members.len(), self.add_member(id, (name, index), rust_type))
    }

    #[cold]
    fn add_member(
        &mut self,
        id: usize,
        (name, index): (&'static str, usize),
        rust_type: Option<&'static str>,
    ) -> usize {
        let is_same = |node: &Node| rust_type.is_some() && node.rust_type == rust_type;
        let node = self.nodes.iter().position(is_same).unwrap_or_else(|| {
            self.nodes.push(Node {
                rust_type,
                ..Node::default()
            });
            self.nodes.len() - 1
        });
        let name = Cow::Borrowed(name);
        self.nodes[id].members.push(Member { name, index, node });
        self.has_grown = true;
        node
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schema_with_dangling_references_or_cyclic_alternatives_is_invalid() {
        for (member, alternative, expected) in
            [(1, 1, true), (2, 1, false), (1, 0, false), (1, 2, false)]
        {
            let mut schema = Schema::default();
            schema.find_or_add_member(0, ("field", 0), None);
            let root = &mut schema.nodes[0];
            (root.members[0].node, root.alternative) = (member, Some(alternative));
            assert_eq!(schema.is_valid(), expected);
            schema.nodes.clear();
            assert!(!schema.is_valid());
        }
    }

    #[test]
    fn schema_describes_a_vec_only_after_seeing_an_element() {
        let names = [
            "(u8, alloc::string::String)",
            "alloc::vec::Vec<u8>",
            "app::Account",
        ];
        let mut schema = Schema::default();
        for expected in [[true, false, false], [true, true, false]] {
            assert_eq!(names.map(|name| schema.describes_builtin(name)), expected);
            schema.find_or_add_member(0, ("", 0), None);
        }
    }
}
