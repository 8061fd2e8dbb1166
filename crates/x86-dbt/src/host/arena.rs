//! Executable memory: one memfd mapped twice, once writable and once executable, never both at the
//! same address.

mod copy_on_write;
mod mapping;

use std::ops::Range;
use std::{io, ptr};

use copy_on_write::Ownership;
pub(crate) use mapping::{Mapping, file_size_limit, memfd};

/// Maps new memory at a range of the writable and the executable mapping.
type Mapper = fn(&Mapping, &Mapping, Range<usize>) -> io::Result<()>;

/// A bump allocator of executable bytes with a fixed budget.
///
/// The executable mapping has an inaccessible page on either side. When the budget is used up, the
/// owner calls [`Arena::flush`]; handles from before the flush are rejected afterwards.
///
/// After `fork`, both processes keep the code, and neither sees the other's changes. A change then
/// panics if the host has no memory for a copy of the code around it.
#[derive(Debug)]
pub(crate) struct Arena {
    writable: Mapping,
    executable: Mapping,
    map: Mapper,
    owned: Ownership,
    used: usize,
    /// Size of the rarely executed code at the end, in bytes.
    cold: usize,
    /// Bytes in huge pages, from the start and from the end.
    huge: [usize; 2],
    generation: u32,
    /// Code was patched since the last call of `publish`.
    patched: bool,
}

/// The location of a stub, and the generation in which it was added.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StubHandle {
    /// Offset from the start of the arena in bytes.
    pub offset: u32,
    generation: u32,
}

/// Offsets in the arena for code in two parts, one of which is rarely executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Parts {
    /// The part that is executed often.
    pub hot: u32,
    /// The part that is rarely executed.
    pub cold: u32,
}

impl Arena {
    /// Maps `budget` bytes, rounded up to whole pages.
    pub(crate) fn new(budget: usize) -> io::Result<Self> {
        Self::with_mapper(budget, Mapping::map_code)
    }

    /// Like [`new`](Self::new), but uses anonymous memory instead of a memfd, because `perf` reads
    /// symbol maps only for anonymous memory. Sandboxes are more likely to forbid this kind of
    /// mapping.
    pub(crate) fn anonymous(budget: usize) -> io::Result<Self> {
        Self::with_mapper(budget, Mapping::map_anonymous_code)
    }

    fn with_mapper(budget: usize, map: Mapper) -> io::Result<Self> {
        let len = budget.next_multiple_of(PAGE);
        assert!(u32::try_from(len).is_ok(), "a handle's offset has 32 bits");
        let (writable, executable) = (Mapping::reserve(len)?, Mapping::reserve(len)?);
        let owned = Ownership::whole()?;
        map(&writable, &executable, 0..len)?;
        Ok(Self {
            writable,
            executable,
            map,
            owned,
            used: 0,
            cold: 0,
            huge: [0; 2],
            generation: 0,
            patched: false,
        })
    }

    /// Copies `code` into the arena; `None` if the budget is used up. The next code follows without
    /// a gap.
    pub(crate) fn push(&mut self, code: &[u8]) -> Option<StubHandle> {
        let offset = self.used;
        let end = offset.checked_add(code.len())?;
        if end > self.writable.len - self.cold {
            return None;
        }
        self.write(offset, code);
        serialize();
        self.used = end;
        self.use_huge_pages();
        Some(StubHandle {
            offset: u32::try_from(offset).ok()?,
            generation: self.generation,
        })
    }

    /// Finds space for `hot` bytes of frequently executed code, and for `cold` bytes of rarely
    /// executed code, which are placed at the end of the arena. Returns `None` if the budget is
    /// used up.
    pub(crate) fn room(&self, hot: usize, cold: usize) -> Option<Parts> {
        let taken = self.cold + cold;
        let at = self.writable.len.checked_sub(taken)?;
        (self.used + hot <= at).then_some(Parts {
            hot: u32::try_from(self.used).ok()?,
            cold: u32::try_from(at).ok()?,
        })
    }

    /// Copies code in two parts to the location that the preceding call of [`room`](Self::room)
    /// returned.
    pub(crate) fn push_parts(&mut self, at: Parts, (hot, cold): (Vec<u8>, Vec<u8>)) {
        assert_eq!(self.room(hot.len(), cold.len()), Some(at));
        self.write(at.cold as usize, &cold);
        self.cold = self.writable.len - at.cold as usize;
        // Write the hot part last, because `push` also executes the serializing instruction that
        // both parts need.
        self.push(&hot).expect("there is room");
    }

    fn write(&mut self, offset: usize, code: &[u8]) {
        assert!(offset + code.len() <= self.writable.len);
        self.unshare(offset..offset + code.len());
        self.write_unshared(offset, code);
    }

    fn write_unshared(&mut self, offset: usize, code: &[u8]) {
        assert!(offset + code.len() <= self.writable.len);
        let at = self.writable.inner().wrapping_add(offset);
        // SAFETY: `offset + code.len()` is within the writable mapping (asserted), which `&mut
        // self` owns alone and which `code`, a Rust slice, cannot overlap.
        unsafe { ptr::copy_nonoverlapping(code.as_ptr(), at, code.len()) };
    }

    /// Moves stubs to huge pages when there are many: a guest kernel's translated code spans more
    /// small pages than the host's TLB can hold.
    fn use_huge_pages(&mut self) {
        let [front, back] = self.huge;
        let len = self.executable.len;
        if front + back + HUGE_PAGE > len {
            return;
        }
        if self.used >= front + HUGE_PAGE / 8 {
            self.executable.collapse(front);
            self.huge[0] += HUGE_PAGE;
        } else if self.cold >= back + HUGE_PAGE / 8 {
            self.executable.collapse(len - back - HUGE_PAGE);
            self.huge[1] += HUGE_PAGE;
        }
    }

    /// Preallocates huge pages for the expected number of bytes of frequently (`hot`) and rarely
    /// (`cold`) executed code. This has an effect only while the arena is empty, and takes a
    /// millisecond per huge page.
    pub(crate) fn expect(&mut self, hot: usize, cold: usize) {
        let len = self.executable.len;
        while self.used + self.cold == 0 && self.huge[0] + self.huge[1] + HUGE_PAGE <= len {
            let [front, back] = self.huge;
            let (part, from) = match (front < hot, back < cold) {
                (true, _) => (0, front),
                (false, true) => (1, len - back - HUGE_PAGE),
                (false, false) => return,
            };
            // Touch the range first, because the host collapses only populated memory into a huge
            // page.
            self.write(from, &[0]);
            self.executable.collapse(from);
            self.huge[part] += HUGE_PAGE;
        }
    }

    /// Overwrites a few bytes of a stub, at `offset` bytes from the start of the arena. Call
    /// [`Self::publish`] before the stub runs again.
    ///
    /// # Panics
    ///
    /// If the bytes are outside the code that was added.
    pub(crate) fn patch(&mut self, offset: u32, bytes: &[u8]) {
        let offset = offset as usize;
        assert!(offset + bytes.len() <= self.used || offset >= self.writable.len - self.cold);
        self.write(offset, bytes);
        self.patched = true;
    }

    /// Adds `by` to the 64-bit word at `offset` bytes from the start of the arena. Call
    /// [`Self::publish`] before the stub that contains it runs again.
    ///
    /// # Panics
    ///
    /// If the word is outside the code that was added.
    pub(crate) fn add_to_word(&mut self, offset: u32, by: u64) {
        let at = offset as usize;
        let end = at + size_of::<u64>();
        assert!(
            end <= self.used || at >= self.writable.len - self.cold && end <= self.writable.len
        );
        self.unshare(at..end);
        let word = self.writable.inner().wrapping_add(at).cast::<u64>();
        // SAFETY: the eight bytes are within the writable mapping (asserted), which `&mut self`
        // owns alone.
        let old = unsafe { word.read_unaligned() };
        // SAFETY: `word` lies within the writable mapping (asserted), and `&mut self` makes the
        // access exclusive.
        unsafe { word.write_unaligned(old.wrapping_add(by)) };
        self.patched = true;
    }

    /// Makes patched code safe to run.
    pub(crate) fn publish(&mut self) {
        if std::mem::take(&mut self.patched) {
            serialize();
        }
    }

    /// Removes all stubs. Their handles become invalid.
    pub(crate) fn flush(&mut self) {
        (self.used, self.cold) = (0, 0);
        self.generation = self
            .generation
            .checked_add(1)
            .expect("four billion flushes");
    }

    /// The address to call; `None` for a handle from before the last flush.
    #[inline]
    pub(crate) fn resolve(&self, handle: StubHandle) -> Option<*const u8> {
        (handle.generation == self.generation).then(|| {
            self.executable
                .inner()
                .cast_const()
                .wrapping_add(handle.offset as usize)
        })
    }

    /// The address of the code at `offset` (see [`StubHandle::offset`]).
    #[inline]
    pub(crate) fn address(&self, offset: u32) -> *const u8 {
        debug_assert!((offset as usize) < self.used);
        self.executable
            .inner()
            .cast_const()
            .wrapping_add(offset as usize)
    }

    /// The `len` bytes at `offset` bytes from the start of the arena.
    ///
    /// # Panics
    ///
    /// If the bytes are outside the arena.
    pub(crate) fn bytes(&self, offset: u32, len: usize) -> &[u8] {
        let offset = offset as usize;
        assert!(offset + len <= self.writable.len);
        let at = self.writable.inner().wrapping_add(offset);
        // SAFETY: the bytes are within the writable mapping (asserted), and nobody writes there
        // while `self` is borrowed.
        unsafe { std::slice::from_raw_parts(at, len) }
    }

    /// Number of flushes.
    pub(crate) fn generation(&self) -> u32 {
        self.generation
    }
}

/// Makes code that was written through another address safe to run (SDM volume 3, 9.1.3: a
/// different linear address requires a serializing instruction). IRET to the next instruction
/// serializes like CPUID (9.3), but does not cause a VM exit if the host is itself a guest.
fn serialize() {
    // SAFETY: the five words on the stack are a frame that returns to the label that follows with
    // SS, RSP, RFLAGS and CS as they are; the block uses the stack (no `nostack`), so the red zone
    // is not live.
    unsafe {
        core::arch::asm!(
            "mov {t}, rsp",
            "mov {s:e}, ss",
            "push {s}",
            "push {t}",
            "pushfq",
            "mov {s:e}, cs",
            "push {s}",
            "lea {s}, [rip + 2f]",
            "push {s}",
            "iretq",
            "2:",
            t = out(reg) _,
            s = out(reg) _,
        );
    }
}

const PAGE: usize = 4096;
/// Size of a huge page of the host.
pub(crate) const HUGE_PAGE: usize = 2 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_arena_rejects_code_until_it_is_flushed() {
        let mut arena = Arena::new(1).unwrap();
        let code = [0xcc; 1000];
        let handles: Vec<_> = std::iter::from_fn(|| arena.push(&code)).collect();
        assert_eq!(handles.len(), PAGE / code.len());
        arena.flush();
        assert!(arena.push(&code).is_some());
    }

    #[test]
    fn handles_from_before_a_flush_do_not_resolve() {
        let mut arena = Arena::new(PAGE).unwrap();
        let old = arena.push(&[0xc3]).unwrap();
        assert!(arena.resolve(old).is_some());
        arena.flush();
        let new = arena.push(&[0xc3]).unwrap();
        assert_eq!(old.offset, new.offset);
        assert!(arena.resolve(old).is_none());
        assert!(arena.resolve(new).is_some());
    }

    #[test]
    fn no_mapping_is_writable_and_executable() {
        let arena = Arena::new(PAGE).unwrap();
        let maps = std::fs::read_to_string("/proc/self/maps").unwrap();
        let protection = |address: *mut u8| {
            let address = address as usize;
            maps.lines().find_map(|line| {
                let (range, rest) = line.split_once(' ')?;
                let (from, to) = range.split_once('-')?;
                let from = usize::from_str_radix(from, 16).ok()?;
                let to = usize::from_str_radix(to, 16).ok()?;
                (from..to).contains(&address).then(|| rest[..4].to_owned())
            })
        };
        assert_eq!(protection(arena.writable.inner()).as_deref(), Some("rw-s"));
        assert_eq!(
            protection(arena.executable.inner()).as_deref(),
            Some("r-xs")
        );
        let guard = arena.executable.inner().wrapping_add(PAGE);
        assert_eq!(protection(guard).as_deref(), Some("---p"));
        let guard = arena.executable.inner().wrapping_sub(PAGE);
        assert_eq!(protection(guard).as_deref(), Some("---p"));
    }

    #[test]
    fn a_child_may_rewrite_a_large_arena() {
        const BYTES: usize = 3 << 20;
        let mut arena = Arena::new(8 << 20).unwrap();
        let mut code = vec![1; BYTES];
        let at = arena.room(BYTES, 2).unwrap();
        arena.push_parts(at, (code.clone(), vec![2, 3]));
        // SAFETY: the child uses only this thread's arena, and ends in `_exit`.
        let child = unsafe { libc::fork() };
        if child == 0 {
            let is_rewritten = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
                for offset in (4095..BYTES - 1).step_by(4096) {
                    arena.patch(offset.try_into().unwrap(), &[7, 7]);
                    code[offset..][..2].fill(7);
                }
                assert!(arena.bytes(0, BYTES) == code && arena.bytes(at.cold, 2) == [2, 3]);
            }));
            // SAFETY: the call has no preconditions.
            unsafe { libc::_exit(is_rewritten.is_err().into()) }
        }
        let mut status = 0;
        // SAFETY: the call only writes `status`.
        assert_eq!(unsafe { libc::waitpid(child, &raw mut status, 0) }, child);
        assert_eq!(status, 0);
        assert!(arena.bytes(0, BYTES) == code);
    }
}
