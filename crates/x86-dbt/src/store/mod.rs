//! A persistent cache of translated code. `doc/store.md` describes its use and its limits.

#[expect(unsafe_code, reason = "reads the program's own ELF headers")]
mod build_id;
mod directory;
#[expect(unsafe_code, reason = "maps the file")]
mod file;
pub(crate) mod record;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use file::StoreFile;

/// A cache of translated code on disk, for any number of vCPUs and processes. Clones share it.
///
/// A vCPU [with a store](crate::jit::Jit::set_store) runs stored code from a block's first
/// execution, and adds the code that it translates. Results are the same as without a store.
///
/// **Write access to the directory is equivalent to replacing your program.** Never give it to a
/// guest. Loaded code passes the checker, but that does not prove it equivalent to the guest's
/// code.
///
/// Once it is open, a store uses only its mapping and its file descriptors. It calls `pread64`, and
/// a writable store also calls `write`, `lseek` and `pwrite64`. Their errors only cause cache
/// misses. After `fork`, the child reopens a writable store through `/proc`, and only reads if that
/// fails.
///
/// ```
/// use x86_dbt::jit::TranslationStore;
/// use x86_dbt::vm_memory::{GuestAddress, GuestMemoryMmap};
/// use x86_dbt::{Cpu, Cpuid, Features, Ram, Vendor};
///
/// # let cache = tempfile::tempdir()?;
/// let store = TranslationStore::open(cache.path().join("translations"))?;
/// let memory = GuestMemoryMmap::<()>::from_ranges(&[(GuestAddress(0), 1 << 20)])?;
/// let mut cpu = Cpu::new(Cpuid::new(Vendor::Amd, Features::ALL, 0), Ram::new(memory)?)?;
/// cpu.jit_mut().set_store(Some(store.clone()));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct TranslationStore(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    file: StoreFile,
    loaded: AtomicU64,
}

impl TranslationStore {
    /// Opens the store in `directory`, which is created if it is missing. A file that is full, has
    /// a damaged header, or is accessible to other users is replaced by an empty one.
    ///
    /// # Errors
    ///
    /// If the directory cannot be written, or the size of files is limited (`ulimit -f`).
    pub fn open(directory: impl AsRef<Path>) -> io::Result<Self> {
        directory::open(directory.as_ref(), build_id::fingerprint()).map(Self::new)
    }

    /// Opens the store in `directory` read-only. The store holds no writable file descriptor.
    ///
    /// # Errors
    ///
    /// If the directory has no valid file for this program and host, or if that file is not private
    /// to the current user.
    pub fn open_read_only(directory: impl AsRef<Path>) -> io::Result<Self> {
        directory::open_read_only(directory.as_ref(), build_id::fingerprint()).map(Self::new)
    }

    fn new(file: StoreFile) -> Self {
        let loaded = AtomicU64::new(0);
        Self(Arc::new(Shared { file, loaded }))
    }

    /// Writes any buffered translations to the file. This also happens when the last clone is
    /// dropped.
    pub fn flush(&self) {
        self.0.file.flush();
    }

    /// Returns the number of translations that vCPUs have loaded through this value and its clones.
    #[must_use]
    pub fn loaded_units(&self) -> u64 {
        self.0.loaded.load(Ordering::Relaxed)
    }

    pub(crate) fn count_load(&self) {
        self.0.loaded.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn file(&self) -> &StoreFile {
        &self.0.file
    }
}
