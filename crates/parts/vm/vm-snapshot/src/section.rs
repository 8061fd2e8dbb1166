//! Sections: named data, each with the oldest reader version that supports it.

use crate::error::OpenError;
use crate::format::HEADER;

/// The description of a section.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Section {
    /// The section's name, such as `"cpu"`: 1 to 255 bytes.
    pub name: String,
    /// Distinguishes sections that have the same name.
    pub instance: u32,
    /// The version of the section's encoding.
    pub version: u32,
    /// The oldest reader version that supports the section.
    pub oldest_reader: u32,
    /// Whether the machine cannot be restored without this section.
    pub required: bool,
}

impl Section {
    /// Creates a required section with number 0, for readers of the same or a later version.
    #[must_use]
    pub fn new(name: &str, version: u32) -> Self {
        Self {
            name: name.to_owned(),
            instance: 0,
            version,
            oldest_reader: version,
            required: true,
        }
    }

    /// Sets the number, for machines with several devices of a kind.
    #[must_use]
    pub fn with_instance(self, instance: u32) -> Self {
        Self { instance, ..self }
    }

    /// Sets the oldest reader version that supports the section. Readers older than the section's
    /// own version may ignore the parts that they do not know.
    #[must_use]
    pub fn readable_since(self, oldest_reader: u32) -> Self {
        Self {
            oldest_reader,
            ..self
        }
    }

    /// Marks the section as optional.
    #[must_use]
    pub fn optional(self) -> Self {
        let required = false;
        Self { required, ..self }
    }
}

/// A section in a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredSection {
    /// The section's name, instance and version.
    pub section: Section,
    /// File offset of the section's data.
    pub offset: u64,
    /// Length of the section's data.
    pub length: u64,
    /// XXH3 checksum of the section's data.
    pub checksum: u64,
}

/// Maximum number of sections in a file.
pub(crate) const SECTIONS_MAX: usize = 1 << 16;

const REQUIRED: u8 = 1;

impl StoredSection {
    pub(crate) fn encode(&self, index: &mut Vec<u8>) {
        let section = &self.section;
        for value in [self.offset, self.length, self.checksum] {
            index.extend(value.to_le_bytes());
        }
        for value in [section.instance, section.version, section.oldest_reader] {
            index.extend(value.to_le_bytes());
        }
        index.push(if section.required { REQUIRED } else { 0 });
        let length = u8::try_from(section.name.len());
        index.push(length.expect("the writer checks names"));
        index.extend(section.name.as_bytes());
    }

    /// Decodes a section from the front of `index`. Its data must be between the header and `end`.
    pub(crate) fn decode(index: &mut &[u8], end: u64) -> Result<Self, OpenError> {
        const TRUNCATED: OpenError = OpenError::Invalid("a section's entry is truncated");
        let [offset, length, checksum] =
            take_array(index).ok_or(TRUNCATED)?.map(u64::from_le_bytes);
        let [instance, version, oldest_reader] =
            take_array(index).ok_or(TRUNCATED)?.map(u32::from_le_bytes);
        let [[flags], [name]] = take_array(index).ok_or(TRUNCATED)?;
        let (name, rest) = index.split_at_checked(name.into()).ok_or(TRUNCATED)?;
        *index = rest;
        let name = str::from_utf8(name);
        let name = name.map_err(|_| OpenError::Invalid("a section's name is not text"))?;
        if name.is_empty() {
            return Err(OpenError::Invalid("a section has no name"));
        }
        let after = offset.checked_add(length);
        if offset < HEADER as u64 || after.is_none_or(|after| after > end) {
            return Err(OpenError::Invalid("a section lies outside the file"));
        }
        let section = Section {
            name: name.to_owned(),
            instance,
            version,
            oldest_reader,
            required: flags & REQUIRED != 0,
        };
        Ok(Self {
            section,
            offset,
            length,
            checksum,
        })
    }
}

/// Decodes `M` values of `N` bytes from the front.
pub(crate) fn take_array<const N: usize, const M: usize>(
    bytes: &mut &[u8],
) -> Option<[[u8; N]; M]> {
    let mut values = [[0; N]; M];
    for value in &mut values {
        let (first, rest) = bytes.split_first_chunk()?;
        *value = *first;
        *bytes = rest;
    }
    Some(values)
}
