//! Chunked access to guest memory.

use std::ops::Range;

use guest_boot::kernel::Ram;
use rustix::fs::{SeekFrom, fcntl_get_seals, seek};
use rustix::io::Errno;
use vm_memory::{
    Bytes, GuestAddress, GuestMemoryBackend, GuestMemoryError, GuestMemoryRegion, GuestRegionMmap,
    VolatileMemory,
};

use crate::stop::EngineError;
pub(crate) use pc_board::memory::is_zero;

/// Returns the start address and length of each memory region.
pub(crate) fn regions(ram: &Ram) -> Vec<(u64, u64)> {
    ram.iter()
        .map(|region| (region.start_addr().0, region.len()))
        .collect()
}

/// Calls `visit` with the GPA and contents of each [`CHUNK`] of memory, in address order.
pub(crate) fn for_each_chunk<E: From<EngineError>>(
    ram: &Ram,
    mut visit: impl FnMut(u64, &[u8]) -> Result<(), E>,
) -> Result<(), E> {
    let (mut bytes, mut zeros) = (Vec::new(), None);
    for region in ram.iter() {
        for offset in (0..region.len()).step_by(CHUNK) {
            if is_hole(region, offset) {
                let zeros = zeros.get_or_insert_with(|| vec![0; CHUNK]);
                visit(region.start_addr().0 + offset, zeros)?;
                continue;
            }
            read_chunk_into(region, offset, &mut bytes)?;
            visit(region.start_addr().0 + offset, &bytes)?;
        }
    }
    Ok(())
}

/// Whether a whole chunk is a hole in a memfd. Reading it through the mapping would allocate it.
fn is_hole(region: &GuestRegionMmap, offset: u64) -> bool {
    let end = offset + CHUNK as u64;
    let is_shared = region.flags() & libc::MAP_SHARED != 0;
    let file = region
        .file_offset()
        .filter(|_| is_shared && end <= region.len());
    // Use seals to recognize a memfd. Other kinds of file may report dirty mapped pages as holes.
    let file = file.filter(|file| fcntl_get_seals(file.file()).is_ok());
    file.is_some_and(
        |file| match seek(file.file(), SeekFrom::Data(file.start() + offset)) {
            Ok(data) => data >= file.start() + end,
            Err(error) => error == Errno::NXIO,
        },
    )
}

/// The bytes of a region from `offset`, at most [`CHUNK`] of them.
pub(crate) fn chunk(region: &impl GuestMemoryRegion, offset: u64) -> Result<Vec<u8>, EngineError> {
    let mut bytes = Vec::new();
    read_chunk_into(region, offset, &mut bytes)?;
    Ok(bytes)
}

fn read_chunk_into(
    region: &impl GuestMemoryRegion,
    offset: u64,
    bytes: &mut Vec<u8>,
) -> Result<(), EngineError> {
    let failed = EngineError::Memory;
    let slice = region.as_volatile_slice().map_err(failed)?;
    let offset = usize::try_from(offset).expect("RAM is mapped, so its offsets are addresses");
    let length = CHUNK.min(slice.len() - offset);
    if bytes.len() != length {
        *bytes = vec![0; length];
    }
    let part = slice
        .get_slice(offset, length)
        .map_err(GuestMemoryError::from)
        .map_err(failed)?;
    part.copy_to(&mut bytes[..]);
    Ok(())
}

/// Zeroes a range of guest memory.
pub(crate) fn clear(ram: &Ram, range: Range<u64>) -> Result<(), EngineError> {
    pc_board::memory::clear(ram, range).map_err(EngineError::Memory)
}

pub(crate) fn write(ram: &Ram, at: u64, bytes: &[u8]) -> Result<(), EngineError> {
    let written = ram.write_slice(bytes, GuestAddress(at));
    written.map_err(EngineError::Memory)
}

/// The chunk size in bytes.
pub(crate) const CHUNK: usize = 1 << 20;

#[cfg(test)]
mod tests {
    use guest_boot::kernel::{allocate_ram, allocate_shared_ram};

    use super::*;

    #[test]
    fn reading_shared_memory_does_not_allocate_untouched_pages() {
        let ram = allocate_shared_ram(16 << 20).unwrap();
        write(&ram, (3 << 20) - 1, &[1]).unwrap();
        let mut used = Vec::new();
        let visited: Result<(), EngineError> = for_each_chunk(&ram, |at, bytes| {
            used.extend((!is_zero(bytes)).then_some(at));
            Ok(())
        });
        visited.unwrap();
        assert_eq!(used, [2 << 20]);
        assert!(is_hole(ram.iter().next().unwrap(), 12 << 20));
    }

    #[test]
    fn chunks_cover_memory_in_order() {
        let ram = allocate_ram(5 << 19).unwrap();
        let mut length = 0;
        let counted: Result<(), EngineError> = for_each_chunk(&ram, |at, bytes| {
            assert_eq!(at, length);
            length += bytes.len() as u64;
            Ok(())
        });
        counted.unwrap();
        assert_eq!(length, 5 << 19);
    }
}
