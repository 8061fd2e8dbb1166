//! Keeps this library's state consistent when the VMM forks.
//!
//! As with KVM, a child gets a copy of private guest memory and cannot use its parent's VMs.

use std::cell::RefCell;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Once, RwLockWriteGuard};
use std::{mem, process};

use soft_kvm_core::seccomp::has_seccomp;

use crate::host_memory::ForkGuard;
use crate::objects::{self, Table};

/// The process that the descriptor table describes; 0 before the first use.
static OWNER: AtomicU32 = AtomicU32::new(0);

thread_local! {
    /// Held across `fork`, so that no other thread holds these locks when they are copied.
    static LOCKS: RefCell<Option<(ForkGuard, RwLockWriteGuard<'static, Table>)>> =
        const { RefCell::new(None) };
}

/// An ELF constructor that installs the fork handlers. From the moment the library is loaded, the
/// interposed libc functions take our locks.
#[used]
#[unsafe(link_section = ".init_array")]
static CONSTRUCTOR: extern "C" fn() = on_load;

extern "C" fn on_load() {
    install_handlers();
    kvm_launcher::remember_transport();
}

fn install_handlers() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        OWNER.store(process::id(), Ordering::Relaxed);
        // Allocate once, so that the allocator registers its fork handlers before we register ours.
        // The order matters because our handlers allocate.
        drop(std::hint::black_box(Box::new(0)));
        // SAFETY: the handlers live as long as the process.
        unsafe { libc::pthread_atfork(Some(prepare), Some(in_parent), Some(in_child)) };
    });
}

/// Whether the descriptor table belongs to this process. It does not in a child of `vfork`, which
/// shares its parent's memory but not its descriptors.
pub(crate) fn owns_state() -> bool {
    install_handlers();
    // Skip the PID check under seccomp, because the filter may forbid `getpid`.
    has_seccomp() || OWNER.load(Ordering::Relaxed) == process::id()
}

extern "C" fn prepare() {
    // Use `try_with`, because the thread-local is already destroyed if the thread is exiting.
    let _ = LOCKS.try_with(|locks| locks.replace(Some((ForkGuard::new(), objects::table_mut()))));
}

extern "C" fn in_parent() {
    let _ = LOCKS.try_with(RefCell::take);
}

extern "C" fn in_child() {
    OWNER.store(process::id(), Ordering::Relaxed);
    if let Ok(Some((memory, mut table))) = LOCKS.try_with(RefCell::take) {
        // Leak the inherited objects, because dropping a VM would signal the parent's threads and
        // helper processes.
        mem::forget(mem::take(&mut *table));
        memory.forget_parent();
    }
}
