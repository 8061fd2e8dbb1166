//! Changes valid values. Most arbitrary values would fail a device's first check.

use arbitrary::{Result, Unstructured};

/// Flips a bit of `word`, moves it to the end of the address space, or replaces it.
pub(crate) fn damaged(u: &mut Unstructured<'_>, word: u64) -> Result<u64> {
    Ok(match u.arbitrary::<u8>()? {
        bit @ 0..128 => word ^ 1 << (bit % 64),
        bit @ 128..192 => word ^ 1 << (bit % 16),
        192..208 => 0,
        208..224 => word | !0xfff,
        224..232 => u64::MAX,
        _ => u.arbitrary()?,
    })
}

/// Damages one of `words` in one call of eight.
pub(crate) fn rarely_damaged<const N: usize>(
    u: &mut Unstructured<'_>,
    mut words: [u64; N],
) -> Result<[u64; N]> {
    if one_in(u, 8)? {
        let word = &mut words[u.choose_index(N)?];
        *word = damaged(u, *word)?;
    }
    Ok(words)
}

/// Unlike [`Unstructured::ratio`], this is false at the end of the input, which so stays valid.
pub(crate) fn one_in(u: &mut Unstructured<'_>, calls: u8) -> Result<bool> {
    Ok(u.int_in_range(1..=calls)? == calls)
}

/// Changes, inserts or cuts off bytes in one call of four. Returns whether it did.
pub(crate) fn damage_bytes(u: &mut Unstructured<'_>, bytes: &mut Vec<u8>) -> Result<bool> {
    if !one_in(u, 4)? {
        return Ok(false);
    }
    for _ in 0..u.int_in_range(1..=4_u8)? {
        let at = u.int_in_range(0..=bytes.len())?;
        match (u.int_in_range(0..=7_u8)?, bytes.get_mut(at)) {
            (0..=2, Some(byte)) => *byte ^= 1 << u.int_in_range(0..=7_u8)?,
            (3..=4, Some(byte)) => *byte = u.arbitrary()?,
            (5, _) => bytes[at..].iter_mut().take(8).for_each(|byte| *byte = 0xff),
            (6, _) => bytes.truncate(at),
            _ => bytes.insert(at, u.arbitrary()?),
        }
    }
    Ok(true)
}

/// An offset in or near a virtio device's configuration, or rarely any other.
pub(crate) fn config_offset(u: &mut Unstructured<'_>) -> Result<u64> {
    let offset = u.int_in_range(0..=24)?;
    Ok(rarely_damaged(u, [offset])?[0])
}
