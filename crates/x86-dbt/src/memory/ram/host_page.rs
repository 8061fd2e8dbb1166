//! One page of guest RAM in the host's memory, and access to its bytes.

use std::arch::asm;

use crate::host::alu::Width;
use crate::memory::pages::PAGE;

/// A host page that backs a guest page. It belongs to a [`Ram`](super::Ram), or to the user of an
/// emulator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HostPage(pub(super) *mut u8);

impl HostPage {
    /// # Safety
    ///
    /// `address` must be aligned to 16 bytes. The page, and each [later](Self::after) one that is
    /// used, must be valid and not behind a Rust reference whenever it is accessed.
    pub(crate) unsafe fn new(address: *mut u8) -> Self {
        Self(address)
    }

    /// Returns the page that lies `pages` pages further in the same mapping.
    pub(in crate::memory) fn after(self, pages: u64) -> Self {
        Self(self.at(pages * PAGE))
    }

    /// Returns the page's host virtual address.
    pub(crate) fn address(self) -> u64 {
        self.0.addr() as u64
    }

    /// A null pointer, for TLB entries whose tags match nothing.
    pub(crate) const NONE: Self = Self(std::ptr::null_mut());

    #[inline(always)]
    pub(super) fn at(self, offset: u64) -> *mut u8 {
        self.0.wrapping_add(offset as usize)
    }

    /// Loads the `T` at `offset`.
    #[inline(always)]
    pub(crate) fn load<T: Width>(self, offset: u64) -> T {
        debug_assert!(offset <= PAGE - T::BYTES as u64);
        // SAFETY: a `HostPage` spans PAGE bytes of a mapping that `Ram` keeps alive, and the
        // callers in `exec::access` check that `offset + T::BYTES` stays within it. `T` is a plain
        // integer, so any bytes are valid.
        unsafe { self.at(offset).cast::<T>().read_unaligned() }
    }

    /// Stores `value` at `offset`.
    #[inline(always)]
    pub(crate) fn store<T: Width>(self, offset: u64, value: T) {
        debug_assert!(offset <= PAGE - T::BYTES as u64);
        // SAFETY: as in `load`; guest RAM is never behind a Rust reference.
        unsafe {
            self.at(offset).cast::<T>().write_unaligned(value);
        }
    }

    /// Atomic compare-and-swap at `offset`. Returns whether `new` was stored.
    #[inline(always)]
    pub(crate) fn replace<T: Width>(self, offset: u64, old: T, new: T) -> bool {
        debug_assert!(offset <= PAGE - T::BYTES as u64);
        let (at, old, new) = (self.at(offset), old.to_u64(), new.to_u64());
        let found: u8;
        macro_rules! exchange {
            ($size:literal, $new:literal) => {
                // SAFETY: as in `store`; the instruction changes nothing else but RAX and flags.
                unsafe {
                    asm!(
                        concat!("lock cmpxchg ", $size, " ptr [{at}], ", $new),
                        "sete r8b",
                        at = in(reg) at, inout("rax") old => _, in("rdx") new, out("r8b") found,
                        options(nostack),
                    );
                }
            };
        }
        match T::BYTES {
            1 => exchange!("byte", "dl"),
            2 => exchange!("word", "dx"),
            4 => exchange!("dword", "edx"),
            _ => exchange!("qword", "rdx"),
        }
        found != 0
    }

    /// Like `replace`, for 8 bytes, or for 16 aligned bytes.
    pub(crate) fn replace_bytes(self, offset: u64, old: &[u8], new: &[u8]) -> bool {
        let word = |bytes: &[u8], at: usize| u64::from_bytes(&bytes[at..]);
        if new.len() == 8 {
            return self.replace(offset, word(old, 0), word(new, 0));
        }
        assert!(new.len() == 16 && offset.is_multiple_of(16) && offset < PAGE);
        let found: u8;
        // SAFETY: as in `replace`. The compiler reserves RBX, and its value is restored at the end.
        unsafe {
            asm!(
                "xchg rbx, rsi",
                "lock cmpxchg16b [rdi]",
                "sete r8b",
                "xchg rbx, rsi",
                in("rdi") self.at(offset),
                inout("rsi") word(new, 0) => _,
                in("rcx") word(new, 8),
                inout("rax") word(old, 0) => _,
                inout("rdx") word(old, 8) => _,
                out("r8b") found,
                options(nostack),
            );
        }
        found != 0
    }

    /// Returns whether the page's contents equal `bytes`, which must be one page long.
    pub(crate) fn equals(self, bytes: &[u8]) -> bool {
        assert!(bytes.len() as u64 == PAGE);
        // SAFETY: the page and `bytes` are PAGE bytes long, and guest RAM is never behind a Rust
        // reference.
        unsafe { libc::memcmp(self.0.cast(), bytes.as_ptr().cast(), bytes.len()) == 0 }
    }

    /// Compares the page with its copy `bytes`. Returns the offset and length of the smallest range
    /// that contains all differences.
    pub(crate) fn difference(self, bytes: &[u8]) -> (u64, u64) {
        let mut present = [0; PAGE as usize];
        self.read(0, &mut present);
        let differs = |(a, b): (&u8, &u8)| a != b;
        let first = present.iter().zip(bytes).position(differs).unwrap_or(0);
        let last = present.iter().zip(bytes).rposition(differs).unwrap_or(0);
        (first as u64, (last - first + 1) as u64)
    }

    /// Copies `bytes.len()` bytes at `offset` out of the page. A read of 2, 4 or 8 bytes uses a
    /// single load.
    #[inline(always)]
    pub(crate) fn read(self, offset: u64, bytes: &mut [u8]) {
        assert!(offset + bytes.len() as u64 <= PAGE);
        match bytes.len() {
            2 => return self.load::<u16>(offset).to_bytes(bytes),
            4 => return self.load::<u32>(offset).to_bytes(bytes),
            8 => return self.load::<u64>(offset).to_bytes(bytes),
            _ => {}
        }
        // SAFETY: the assertion keeps the source inside the page; `bytes` is not guest RAM, so they
        // do not overlap.
        unsafe {
            self.at(offset)
                .copy_to_nonoverlapping(bytes.as_mut_ptr(), bytes.len());
        }
    }

    /// Copies `bytes` into the page at `offset`.
    ///
    /// A write of 1, 2, 4 or 8 bytes uses a single store. `memcpy` may store some bytes twice,
    /// which could undo a concurrent write by another process that shares the memory.
    #[inline(always)]
    pub(crate) fn write(self, offset: u64, bytes: &[u8]) {
        assert!(offset + bytes.len() as u64 <= PAGE);
        match *bytes {
            [byte] => return self.store(offset, byte),
            [a, b] => return self.store(offset, u16::from_le_bytes([a, b])),
            [a, b, c, d] => return self.store(offset, u32::from_le_bytes([a, b, c, d])),
            [a, b, c, d, e, f, g, h] => {
                return self.store(offset, u64::from_le_bytes([a, b, c, d, e, f, g, h]));
            }
            _ => {}
        }
        // SAFETY: as in `read`.
        unsafe {
            self.at(offset)
                .copy_from_nonoverlapping(bytes.as_ptr(), bytes.len());
        }
    }

    /// Copies `len` bytes from offset `from` of `source` to offset `to`, like `memmove`. The caller
    /// must exclude overlaps for which REP MOVS would give another result.
    pub(crate) fn copy_from(self, to: u64, source: Self, from: u64, len: usize) {
        assert!(to + len as u64 <= PAGE && from + len as u64 <= PAGE);
        // SAFETY: the assertion keeps both ranges inside their pages; `copy` allows any overlap.
        unsafe {
            self.at(to).copy_from(source.at(from), len);
        }
    }

    /// Fills `len` bytes at `offset` with `byte`.
    pub(crate) fn fill(self, offset: u64, byte: u8, len: usize) {
        assert!(offset + len as u64 <= PAGE);
        // SAFETY: the assertion keeps the range inside the page.
        unsafe { self.at(offset).write_bytes(byte, len) }
    }
}
