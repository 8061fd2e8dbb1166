//! LZ4 compression for runs of pages.

/// Returns the compressed block, if it is shorter than the original.
pub(crate) fn compress(bytes: &[u8]) -> Option<Vec<u8>> {
    let block = lz4_flex::block::compress(bytes);
    (block.len() < bytes.len()).then_some(block)
}

/// Decompresses a block into `bytes`; returns `false` if the block has another length, or is
/// invalid.
pub(crate) fn decompress(block: &[u8], bytes: &mut [u8]) -> bool {
    lz4_flex::block::decompress_into(block, bytes).is_ok_and(|length| length == bytes.len())
}
