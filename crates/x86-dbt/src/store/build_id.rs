//! Identifies the inputs of translation that are constant in a process: the build and the host.

use std::arch::asm;
use std::arch::x86_64::__cpuid_count;
use std::ffi::{c_int, c_void};
use std::{ptr, slice};

use twox_hash::XxHash3_64;

const CHUNK_SIZE: usize = 16 << 10;

/// Returns a hash of the host's CPU features and of the executable or library that contains this
/// crate.
pub(super) fn fingerprint() -> u64 {
    let mut build = 0_u64;
    // SAFETY: `visit` takes a pointer to a `u64`, and keeps none of its arguments.
    unsafe { libc::dl_iterate_phdr(Some(visit), (&raw mut build).cast()) };
    XxHash3_64::oneshot_with_seed(build, host().map(u32::to_le_bytes).as_flattened())
}

fn host() -> [u32; 9] {
    #[allow(unused_unsafe, clippy::allow_attributes, reason = "safe in newer Rust")]
    // SAFETY: every x86-64 processor has CPUID, which accepts any leaf.
    let leaf = |leaf| unsafe { __cpuid_count(leaf, 0) };
    let (vendor, basic, extended) = (leaf(0), leaf(1), leaf(0x8000_0001));
    let structured = if vendor.eax >= 7 { leaf(7) } else { vendor };
    // AVX support also depends on the host kernel.
    let avx = is_x86_feature_detected!("avx").into();
    [
        vendor.ebx,
        basic.eax,
        basic.ecx,
        basic.edx,
        structured.ebx,
        structured.ecx,
        extended.ecx,
        extended.edx,
        avx,
    ]
}

/// The callback for `dl_iterate_phdr`. If `object` is the binary that contains this code, writes
/// the binary's hash to `hash` and ends the iteration.
unsafe extern "C" fn visit(object: *mut libc::dl_phdr_info, _: usize, hash: *mut c_void) -> c_int {
    // SAFETY: the C library passes a valid `dl_phdr_info`.
    let object = unsafe { &*object };
    if object.dlpi_phdr.is_null() {
        return 0;
    }
    // SAFETY: `dlpi_phdr` points to `dlpi_phnum` program headers.
    let headers = unsafe { slice::from_raw_parts(object.dlpi_phdr, object.dlpi_phnum.into()) };
    let start = |header: &libc::Elf64_Phdr| object.dlpi_addr.wrapping_add(header.p_vaddr);
    let constant = headers
        .iter()
        .filter(|header| header.p_type == libc::PT_LOAD && header.p_flags & libc::PF_W == 0);
    let contains = |address: u64| {
        (constant.clone()).any(|header| address.wrapping_sub(start(header)) < header.p_filesz)
    };
    if !contains((visit as *const ()).addr() as u64) {
        return 0;
    }
    let bytes = |header: &libc::Elf64_Phdr| {
        let start = ptr::with_exposed_provenance::<u8>(start(header) as usize);
        // SAFETY: only called for parts of the read-only segments of the running object.
        unsafe { slice::from_raw_parts(start, header.p_filesz as usize) }
    };
    let notes = (headers.iter()).filter(|it| it.p_type == libc::PT_NOTE && contains(start(it)));
    let found = match notes.map(bytes).find_map(gnu_build_id) {
        Some(id) => XxHash3_64::oneshot(id),
        // Some linkers add no build ID. Hash the code and constants instead, which takes a few
        // milliseconds.
        None => constant.map(bytes).fold(0, hash_segment),
    };
    // SAFETY: `fingerprint` passes a pointer to its variable.
    unsafe { hash.cast::<u64>().write(found) };
    1
}

/// Hashes a segment of the running binary.
///
/// The address sanitizer ends a program that reads the padding between two constants. It does not
/// check assembly, so the segment is copied with `rep movsb`, and the copy is hashed.
fn hash_segment(seed: u64, segment: &[u8]) -> u64 {
    let mut buffer = [0; CHUNK_SIZE];
    segment.chunks(CHUNK_SIZE).fold(seed, |seed, chunk| {
        let copy = &mut buffer[..chunk.len()];
        // SAFETY: the slices have the same length, and `asm!` starts with the direction flag clear.
        unsafe {
            asm!(
                "rep movsb",
                inout("rsi") chunk.as_ptr() => _,
                inout("rdi") copy.as_mut_ptr() => _,
                inout("rcx") chunk.len() => _,
                options(nostack, preserves_flags),
            );
        }
        XxHash3_64::oneshot_with_seed(seed, copy)
    })
}

fn gnu_build_id(mut notes: &[u8]) -> Option<&[u8]> {
    const NT_GNU_BUILD_ID: usize = 3;
    loop {
        let word = |at| Some(u32::from_le_bytes(*notes.get(at..)?.first_chunk()?) as usize);
        let (name_length, length, kind) = (word(0)?, word(4)?, word(8)?);
        let (name, rest) = notes[12..].split_at_checked(name_length.next_multiple_of(4))?;
        if name == b"GNU\0" && kind == NT_GNU_BUILD_ID {
            return rest.get(..length);
        }
        notes = rest.get(length.next_multiple_of(4)..)?;
    }
}

#[cfg(test)]
mod tests {
    use object::Object;

    use super::*;

    #[test]
    fn fingerprint_uses_elf_build_id() {
        let program = std::fs::read(std::env::current_exe().unwrap()).unwrap();
        let mut hash = 0_u64;
        // SAFETY: as in `fingerprint`.
        unsafe { libc::dl_iterate_phdr(Some(visit), (&raw mut hash).cast()) };
        match object::File::parse(&*program).unwrap().build_id().unwrap() {
            Some(id) => assert_eq!(hash, XxHash3_64::oneshot(id)),
            None => assert_ne!(hash, 0),
        }
    }

    #[test]
    fn segment_hash_depends_on_both_ends_of_each_chunk() {
        let segment = vec![0; CHUNK_SIZE + 100];
        let original = hash_segment(0, &segment);
        for offset in [0, CHUNK_SIZE - 1, CHUNK_SIZE, segment.len() - 1] {
            let mut changed = segment.clone();
            changed[offset] = 1;
            assert_ne!(hash_segment(0, &changed), original, "offset {offset}");
        }
        assert_ne!(hash_segment(1, &segment), original);
    }
}
