//! Identifies the inputs of translation that are constant in a process: the build and the host.

use std::arch::asm;
use std::arch::x86_64::__cpuid_count;
use std::ffi::{c_int, c_void};
use std::sync::atomic::{AtomicU64, Ordering};
use std::{ptr, slice};

use libc::Elf64_Phdr;
use twox_hash::XxHash3_64;

const CHUNK_SIZE: usize = 16 << 10;

/// Returns a hash of the host's CPU features and of the executable or library that contains this
/// crate.
pub(super) fn fingerprint() -> u64 {
    XxHash3_64::oneshot_with_seed(build(), host().map(u32::to_le_bytes).as_flattened())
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

/// Returns the hash of the binary that contains this code.
///
/// It is computed only once, because `dl_iterate_phdr` takes a lock that glibc does not release in
/// the child of a fork. A `OnceLock` could stay locked in a child, too.
fn build() -> u64 {
    const UNKNOWN: u64 = 0;
    static HASH: AtomicU64 = AtomicU64::new(UNKNOWN);
    let mut hash = HASH.load(Ordering::Relaxed);
    if hash == UNKNOWN {
        let mut own: Option<Binary> = None;
        // SAFETY: `visit` takes a pointer to an `Option<Binary>`.
        unsafe { libc::dl_iterate_phdr(Some(visit), (&raw mut own).cast()) };
        hash = own.map_or(UNKNOWN, Binary::hash);
        HASH.store(hash, Ordering::Relaxed);
    }
    hash
}

/// The callback for `dl_iterate_phdr`. If `object` is the binary that contains this code, writes it
/// to `own` and ends the iteration.
unsafe extern "C" fn visit(object: *mut libc::dl_phdr_info, _: usize, own: *mut c_void) -> c_int {
    // SAFETY: the C library passes a valid `dl_phdr_info`.
    let object = unsafe { &*object };
    if object.dlpi_phdr.is_null() {
        return 0;
    }
    // SAFETY: `dlpi_phdr` points to `dlpi_phnum` program headers. Only those of our own binary are
    // kept, which stays loaded while this code runs.
    let headers = unsafe { slice::from_raw_parts(object.dlpi_phdr, object.dlpi_phnum.into()) };
    let binary = Binary {
        base: object.dlpi_addr,
        headers,
    };
    if !binary.is_read_only((visit as *const ()).addr() as u64) {
        return 0;
    }
    // SAFETY: `build` passes a pointer to its variable.
    unsafe { own.cast::<Option<Binary>>().write(Some(binary)) };
    1
}

/// A loaded executable or library.
#[derive(Clone, Copy)]
struct Binary {
    base: u64,
    headers: &'static [Elf64_Phdr],
}

impl Binary {
    fn start(self, header: &Elf64_Phdr) -> u64 {
        self.base.wrapping_add(header.p_vaddr)
    }

    fn read_only_segments(self) -> impl Iterator<Item = &'static Elf64_Phdr> {
        self.headers
            .iter()
            .filter(|header| header.p_type == libc::PT_LOAD && header.p_flags & libc::PF_W == 0)
    }

    fn is_read_only(self, address: u64) -> bool {
        self.read_only_segments()
            .any(|header| address.wrapping_sub(self.start(header)) < header.p_filesz)
    }

    fn hash(self) -> u64 {
        let bytes = |header: &Elf64_Phdr| {
            let start = ptr::with_exposed_provenance::<u8>(self.start(header) as usize);
            // SAFETY: only called for parts of the read-only segments of the running binary.
            unsafe { slice::from_raw_parts(start, header.p_filesz as usize) }
        };
        let notes = (self.headers.iter())
            .filter(|it| it.p_type == libc::PT_NOTE && self.is_read_only(self.start(it)));
        match notes.map(bytes).find_map(gnu_build_id) {
            Some(id) => XxHash3_64::oneshot(id),
            // Some linkers add no build ID. Hash the code and constants instead, which takes a few
            // milliseconds.
            None => self.read_only_segments().map(bytes).fold(0, hash_segment),
        }
    }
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
        let hash = build();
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
