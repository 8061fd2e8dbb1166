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
    if u.int_in_range(0..=7_u8)? == 7 {
        let word = &mut words[u.choose_index(N)?];
        *word = damaged(u, *word)?;
    }
    Ok(words)
}
