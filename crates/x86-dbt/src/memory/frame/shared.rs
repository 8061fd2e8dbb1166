//! The memory of a frame with several views, and its separation at `fork`.
//!
//! Views need `MAP_SHARED`, and a process that forks in a callback writes to the frame as soon as
//! it returns. The state is therefore saved before the fork, and the child moves it to new memory
//! at the same addresses. The jump caches are large, so the child starts with empty ones.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::hint::black_box;
use std::io;
use std::mem::ManuallyDrop;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, AtomicPtr, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use iced_x86::Code;

use super::empty_slot_key;
use crate::host::arena::{HUGE_PAGE, Mapping, memfd};
use crate::memory::layout::{
    BYTES, JUMP_CACHE_BYTES, JUMP_CACHES, SIGNAL_STACK, STATE_END, TLB_PAGE,
};
use crate::memory::pages::PAGE;
use crate::warm_up::build_tables;

const CHUNK: usize = PAGE as usize;
/// The part of a view that a child inherits. Return addresses are in the page below the header.
const STATE: Range<usize> = SIGNAL_STACK - CHUNK..SIGNAL_STACK + STATE_END;
/// The parts that all views have in common.
const COMMON: [Range<usize>; 2] = [0..TLB_PAGE, TLB_PAGE + HUGE_PAGE..BYTES];

/// All shared frames, by the address of their first view.
type Frames = BTreeMap<usize, Views>;
static FIRST_FRAMES: Mutex<Frames> = Mutex::new(BTreeMap::new());
/// A child gets a new list, because another thread may hold the lock of the old one. Holding that
/// lock during the fork could deadlock with the fork handlers of other libraries.
static FRAMES: AtomicPtr<Mutex<Frames>> = AtomicPtr::new((&raw const FIRST_FRAMES).cast_mut());

thread_local! {
    /// The frames, while this thread forks. Without a destructor, it is usable while a thread ends.
    static SAVED: Cell<Option<ManuallyDrop<Vec<SavedFrame>>>> = const { Cell::new(None) };
}

struct Views {
    memory: Arc<OwnedFd>,
    mappings: Vec<Arc<Mapping>>,
}

struct SavedFrame {
    mappings: Vec<Arc<Mapping>>,
    /// The offsets and contents of the state's nonzero pages.
    pages: Vec<(usize, [u8; CHUNK])>,
}

/// A frame's entry in the list that the fork handlers process.
pub(super) struct SharedMemory(usize);

impl SharedMemory {
    /// Creates the memory and its first view.
    pub(super) fn new() -> io::Result<(Self, Arc<Mapping>)> {
        let memory = memfd(BYTES)?;
        let first = new_view(&memory)?;
        let views = Views {
            memory: Arc::new(memory),
            mappings: vec![Arc::clone(&first)],
        };
        let key = first.inner().addr();
        frames().insert(key, views);
        Ok((Self(key), first))
    }

    /// Maps another view, with private TLB entries.
    pub(super) fn add_view(&self) -> io::Result<Arc<Mapping>> {
        let memory = frames().get(&self.0).map(|views| Arc::clone(&views.memory));
        let view = new_view(&*memory.ok_or(io::ErrorKind::NotFound)?)?;
        let add = |views: &mut Views| views.mappings.push(Arc::clone(&view));
        frames().entry(self.0).and_modify(add);
        Ok(view)
    }
}

impl Drop for SharedMemory {
    fn drop(&mut self) {
        // Unmap after unlocking, because an interposed `munmap` may take locks of its own.
        let views = frames().remove(&self.0);
        drop(views);
    }
}

fn list() -> &'static Mutex<Frames> {
    // SAFETY: the pointer is to a static or to a leaked box.
    unsafe { &*FRAMES.load(Ordering::SeqCst) }
}

fn frames() -> MutexGuard<'static, Frames> {
    list().lock().unwrap_or_else(PoisonError::into_inner)
}

fn new_view(memory: &OwnedFd) -> io::Result<Arc<Mapping>> {
    let view = Mapping::reserve(BYTES)?;
    view.map(memory, libc::PROT_READ | libc::PROT_WRITE)?;
    view.allocate(TLB_PAGE, HUGE_PAGE)?;
    Ok(Arc::new(view))
}

impl SavedFrame {
    fn new(views: &Views) -> Self {
        let (mappings, mut pages) = (views.mappings.clone(), Vec::new());
        let mut page = [0; CHUNK];
        for offset in STATE.step_by(CHUNK) {
            let from = mappings[0].inner().wrapping_add(offset);
            // SAFETY: the page lies in the view. If another thread is running this vCPU, the copy
            // is torn, but then the vCPU stays borrowed in the child, which cannot use it.
            unsafe { libc::memcpy(page.as_mut_ptr().cast(), from.cast(), CHUNK) };
            if page != [0; CHUNK] {
                pages.push((offset, page));
            }
        }
        Self { mappings, pages }
    }

    fn move_to_new_memory(self) -> io::Result<(usize, Views)> {
        let memory = memfd(BYTES)?;
        for view in &self.mappings {
            for part in COMMON {
                view.map_part(
                    part.clone(),
                    &memory,
                    part.start,
                    libc::PROT_READ | libc::PROT_WRITE,
                )?;
            }
        }
        let write = |offset: usize, bytes: &[u8]| {
            let to = self.mappings[0].inner().wrapping_add(offset);
            // SAFETY: the offsets below lie in the view, and the child has no other thread.
            unsafe { to.copy_from_nonoverlapping(bytes.as_ptr(), bytes.len()) };
        };
        for (offset, page) in &self.pages {
            write(*offset, page);
        }
        // A zeroed first slot would match guest address 0.
        for cache in (SIGNAL_STACK + JUMP_CACHES..BYTES).step_by(JUMP_CACHE_BYTES) {
            write(cache, &empty_slot_key(0).to_ne_bytes());
        }
        let (memory, mappings) = (Arc::new(memory), self.mappings);
        Ok((mappings[0].inner().addr(), Views { memory, mappings }))
    }
}

/// Registers the fork handlers. Call this before creating a frame.
pub(super) fn handle_forks() -> io::Result<()> {
    static IS_REGISTERED: AtomicBool = AtomicBool::new(false);
    // A `Once` could stay locked in a child. Handlers that are registered twice act only once.
    if !IS_REGISTERED.load(Ordering::SeqCst) {
        // SAFETY: the handlers take no arguments, and do not fork.
        match unsafe { libc::pthread_atfork(Some(prepare), Some(in_parent), Some(in_child)) } {
            0 => IS_REGISTERED.store(true, Ordering::SeqCst),
            error => return Err(io::Error::from_raw_os_error(error)),
        }
    }
    Ok(())
}

extern "C" fn prepare() {
    // A child would wait forever for a table that another thread has begun to build.
    build_tables();
    black_box(Code::Nopd.op_code());
    let save = || ManuallyDrop::new(frames().values().map(SavedFrame::new).collect());
    SAVED.set(Some(SAVED.take().unwrap_or_else(save)));
}

extern "C" fn in_parent() {
    drop(SAVED.take().map(ManuallyDrop::into_inner));
}

extern "C" fn in_child() {
    let Some(saved) = SAVED.take().map(ManuallyDrop::into_inner) else {
        return;
    };
    // Close the old descriptors first, so that there is room for the new ones.
    if let Ok(mut inherited) = list().try_lock() {
        inherited.clear();
    }
    let moved = saved.into_iter().map(SavedFrame::move_to_new_memory);
    let Ok(frames) = moved.collect::<io::Result<Frames>>() else {
        const MESSAGE: &str = "x86-dbt: no memory or descriptor for a vCPU after fork\n";
        // SAFETY: the bytes are those of a constant. Rust's stderr may be locked in a child.
        unsafe { libc::write(libc::STDERR_FILENO, MESSAGE.as_ptr().cast(), MESSAGE.len()) };
        // Continuing would corrupt the parent's guest.
        std::process::abort();
    };
    FRAMES.store(
        Box::into_raw(Box::new(Mutex::new(frames))),
        Ordering::SeqCst,
    );
}
