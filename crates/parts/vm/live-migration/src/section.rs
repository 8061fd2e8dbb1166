//! The state of devices and vCPUs, as named bytes that only the VMM interprets.

/// The saved state of one device or vCPU.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Section {
    /// The name of the device or vCPU, such as `cpu0`. At most 255 bytes are sent.
    pub name: String,
    /// The version of the section's format.
    pub version: u32,
    /// The serialized state.
    pub bytes: Vec<u8>,
}

/// The encoded sections are truncated or have invalid names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[error("section {0} of the devices' state is malformed")]
pub struct SectionError(pub usize);

/// Encodes the sections one after another: the name's length and the name, version, length, bytes.
pub(crate) fn encode(sections: &[Section]) -> Vec<u8> {
    let mut out = Vec::new();
    for section in sections {
        let name = section.name.as_bytes();
        let length = u8::try_from(name.len()).unwrap_or(u8::MAX);
        out.push(length);
        out.extend_from_slice(&name[..usize::from(length)]);
        out.extend_from_slice(&section.version.to_le_bytes());
        out.extend_from_slice(&(section.bytes.len() as u64).to_le_bytes());
        out.extend_from_slice(&section.bytes);
    }
    out
}

pub(crate) fn decode(mut bytes: &[u8]) -> Result<Vec<Section>, SectionError> {
    let mut sections = Vec::new();
    while !bytes.is_empty() {
        let section = decode_next_section(&mut bytes).ok_or(SectionError(sections.len()))?;
        sections.push(section);
    }
    Ok(sections)
}

fn decode_next_section(bytes: &mut &[u8]) -> Option<Section> {
    let mut next = |length: usize| {
        let (field, rest) = bytes.split_at_checked(length)?;
        *bytes = rest;
        Some(field)
    };
    let length = next(1)?[0];
    let name = std::str::from_utf8(next(length.into())?).ok()?.to_owned();
    let version = u32::from_le_bytes(next(4)?.try_into().ok()?);
    let length = u64::from_le_bytes(next(8)?.try_into().ok()?);
    let bytes = next(usize::try_from(length).ok()?)?.to_vec();
    Some(Section {
        name,
        version,
        bytes,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sections_round_trip_and_report_truncation() {
        let section = |name: &str, length| Section {
            name: name.to_owned(),
            version: 3,
            bytes: vec![7; length],
        };
        let sections = [section("cpu0", 5), section("", 0), section("net", 300)];
        let bytes = encode(&sections);
        assert_eq!(decode(&bytes).as_deref(), Ok(&sections[..]));
        assert_eq!(decode(&bytes[..bytes.len() - 1]), Err(SectionError(2)));
        assert_eq!(decode(&[1, 0xff]), Err(SectionError(0)));
        assert_eq!(decode(&[]), Ok(vec![]));
    }
}
