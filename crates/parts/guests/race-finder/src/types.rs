//! Reads the layout of a kernel's structures from the contents of `/sys/kernel/btf/vmlinux`.
//!
//! Only the parts of the BPF Type Format (`Documentation/bpf/btf.rst`) that are needed for field
//! offsets are parsed. The existing crates that parse all of BTF either have a copyleft licence or
//! can only read from files.

use std::collections::HashMap;

/// The field offsets of a kernel's structures.
#[derive(Clone, Debug, Default)]
pub struct Types {
    types: Vec<Type>,
    structures: HashMap<String, usize>,
    enumerators: HashMap<String, u64>,
}

#[derive(Clone, Debug, Default)]
struct Type {
    size: u32,
    fields: Vec<Field>,
}

#[derive(Clone, Debug)]
struct Field {
    name: String,
    kind: usize,
    bit_offset: u32,
}

/// The BTF data is truncated, or has an unsupported header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid BPF type format: {0}")]
pub struct TypesError(&'static str);

impl Types {
    /// Parses BTF data.
    ///
    /// # Errors
    ///
    /// Fails if the data is truncated, or is not little-endian BTF version 1.
    pub fn parse(bytes: &[u8]) -> Result<Self, TypesError> {
        if bytes.get(..3) != Some(&[0x9f, 0xeb, 1]) {
            return Err(TypesError("it does not begin as version 1 does"));
        }
        let header = |index: usize| read_u32(bytes, 4 + 4 * index);
        let part = |offset: usize| {
            let begin = usize::try_from(header(0)?.checked_add(header(offset)?)?).ok()?;
            let length = usize::try_from(header(offset + 1)?).ok()?;
            bytes.get(begin..begin.checked_add(length)?)
        };
        let truncated = TypesError("it is truncated");
        let mut rest = part(1).ok_or(truncated)?;
        let names = part(3).ok_or(truncated)?;
        // Type ID 0 is `void`.
        let mut types = Self {
            types: vec![Type::default()],
            ..Self::default()
        };
        while !rest.is_empty() {
            types.parse_type(&mut rest, names).ok_or(truncated)?;
        }
        Ok(types)
    }

    /// Reads the next type from the front of `rest`.
    fn parse_type(&mut self, rest: &mut &[u8], names: &[u8]) -> Option<()> {
        let [name, info, size] = [read_u32(rest, 0)?, read_u32(rest, 4)?, read_u32(rest, 8)?];
        let kind = info >> 24 & 0x1f;
        let count = usize::try_from(info & 0xffff).ok()?;
        // The 12-byte `btf_type` is followed by data whose size depends on the kind.
        let payload_size = match kind {
            INT | VARIABLE | DECL_TAG => 4,
            ARRAY => 12,
            STRUCTURE | UNION | DATASEC | ENUM64 => 12 * count,
            ENUM | FUNC_PROTO => 8 * count,
            _ => 0,
        };
        let payload = rest.get(12..12 + payload_size)?;
        *rest = &rest[12 + payload_size..];
        let mut new = Type::default();
        match kind {
            STRUCTURE | UNION => {
                new.size = size;
                for field in payload.as_chunks::<12>().0 {
                    let bit_offset = read_u32(field, 8)?;
                    new.fields.push(Field {
                        name: read_string(names, read_u32(field, 0)?)?,
                        kind: usize::try_from(read_u32(field, 4)?).ok()?,
                        // If the structure has bit fields, mask out the upper byte, which holds the
                        // field's width.
                        bit_offset: if info >> 31 == 1 {
                            bit_offset & 0xff_ffff
                        } else {
                            bit_offset
                        },
                    });
                }
                let number = self.types.len();
                self.structures
                    .entry(read_string(names, name)?)
                    .or_insert(number);
            }
            ENUM => {
                for value in payload.as_chunks::<8>().0 {
                    let name = read_string(names, read_u32(value, 0)?)?;
                    self.enumerators.insert(name, read_u32(value, 4)?.into());
                }
            }
            _ => {}
        }
        self.types.push(new);
        Some(())
    }

    /// Returns the offset of a field in a structure, including fields of nested anonymous
    /// structures.
    #[must_use]
    pub fn offset(&self, structure: &str, field: &str) -> Option<u64> {
        self.find_field_offset(*self.structures.get(structure)?, field, DEPTH_MAX)
    }

    fn find_field_offset(&self, number: usize, name: &str, depth: u32) -> Option<u64> {
        let fields = &self.types.get(number)?.fields;
        fields.iter().find_map(|field| {
            let offset = u64::from(field.bit_offset / 8);
            if field.name == name {
                return Some(offset);
            }
            let is_inside = field.name.is_empty() && depth > 0;
            let inner = is_inside.then(|| self.find_field_offset(field.kind, name, depth - 1))?;
            Some(offset + inner?)
        })
    }

    /// Returns the size of a structure in bytes.
    #[must_use]
    pub fn size(&self, structure: &str) -> Option<u64> {
        let number = *self.structures.get(structure)?;
        Some(self.types.get(number)?.size.into())
    }

    /// Returns the value of an enumerator.
    #[must_use]
    pub fn enumerator(&self, name: &str) -> Option<u64> {
        self.enumerators.get(name).copied()
    }
}

fn read_u32(bytes: &[u8], at: usize) -> Option<u32> {
    let word = bytes.get(at..)?.first_chunk()?;
    Some(u32::from_le_bytes(*word))
}

fn read_string(names: &[u8], at: u32) -> Option<String> {
    let rest = names.get(usize::try_from(at).ok()?..)?;
    let end = rest.iter().position(|&byte| byte == 0)?;
    Some(String::from_utf8_lossy(&rest[..end]).into_owned())
}

const INT: u32 = 1;
const ARRAY: u32 = 3;
const STRUCTURE: u32 = 4;
const UNION: u32 = 5;
const ENUM: u32 = 6;
const FUNC_PROTO: u32 = 13;
const VARIABLE: u32 = 14;
const DATASEC: u32 = 15;
const DECL_TAG: u32 = 17;
const ENUM64: u32 = 19;
/// Maximum nesting depth of anonymous structures.
const DEPTH_MAX: u32 = 8;

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns BTF data that describes `struct slab { int flags; struct { void *cache; }; }` and
    /// `enum { FLAG = 19 }`.
    fn sample() -> Vec<u8> {
        let names = b"\0slab\0flags\0cache\0FLAG\0int\0";
        let mut types = Vec::new();
        for word in [
            [23, INT << 24, 4].as_slice(),
            &[0x20],
            &[0, STRUCTURE << 24 | 1, 8, 12, 0, 0],
            &[1, STRUCTURE << 24 | 2, 16, 6, 1, 0, 0, 2, 64],
            &[0, ENUM << 24 | 1, 4, 18, 19],
        ]
        .concat()
        {
            types.extend(word.to_le_bytes());
        }
        let mut bytes = vec![0x9f, 0xeb, 1, 0];
        let length = |bytes: &[u8]| u32::try_from(bytes.len()).unwrap();
        for word in [24, 0, length(&types), length(&types), length(names)] {
            bytes.extend(word.to_le_bytes());
        }
        [&bytes[..], &types, names].concat()
    }

    #[test]
    fn anonymous_struct_fields_are_found() {
        let types = Types::parse(&sample()).unwrap();
        assert_eq!(types.offset("slab", "flags"), Some(0));
        assert_eq!(types.offset("slab", "cache"), Some(8));
        assert_eq!(types.offset("slab", "other"), None);
        assert_eq!(
            (types.size("slab"), types.enumerator("FLAG")),
            (Some(16), Some(19))
        );
    }

    #[test]
    fn truncated_or_foreign_data_is_rejected() {
        let bytes = sample();
        for length in 0..bytes.len() {
            assert!(Types::parse(&bytes[..length]).is_err(), "{length}");
        }
        assert!(Types::parse(b"\x7fELF").is_err());
    }
}
