//! Describes a kernel to the detectors: its symbols, its data layouts, and the functions that
//! allocate and free memory.

use std::collections::HashMap;
use std::ops::Range;

use machine::Machine;

use crate::names::{ALLOCATORS, HOOKS, PAGE_FREE_FUNCTIONS, classify_function};
use crate::symbols::Symbols;
use crate::tasks::TaskLayout;
use crate::types::{Types, TypesError};

/// A kernel that runs in a machine, described by its own symbols and types.
///
/// # Examples
///
/// ```
/// let kallsyms = "ffffffff81000000 T kfree\nffffffffc0000000 t lo_open [loop]\n";
/// let kernel = race_finder::Kernel::new(kallsyms, None)?.watching(["loop"]);
/// let location = kernel.symbols().locate(0xffff_ffff_c000_0010).unwrap();
/// assert_eq!(location.to_string(), "lo_open+0x10 [loop]");
/// # Ok::<(), race_finder::KernelError>(())
/// ```
#[derive(Clone, Debug)]
pub struct Kernel {
    pub(crate) symbols: Symbols,
    /// Functions whose calls are observed, by address.
    pub(crate) hooks: HashMap<u64, Hook>,
    /// Functions that may access free memory, by start address.
    pub(crate) roles: HashMap<u64, Role>,
    /// Code ranges of the allocator functions that store free lists in freed memory.
    pub(crate) allocator_code: Vec<Range<u64>>,
    /// Maps the address of each allocation function to the argument that gives the size.
    pub(crate) allocators: HashMap<u64, SizeArgument>,
    pub(crate) slabs: Option<SlabLayout>,
    /// Offset in `task_struct` of the stack pointer of a task that is not running.
    pub(crate) task_stack: Option<u64>,
    /// Code ranges of `vfree` and its helpers, which free the pages of a vmalloc area.
    pub(crate) vfree_code: Vec<Range<u64>>,
    /// Per-CPU offset of the preemption count.
    pub(crate) preempt_count: Option<u64>,
    /// The address of `schedule`, which a task calls to sleep.
    pub(crate) scheduler: Option<u64>,
    pub(crate) tasks: Option<TaskLayout>,
    /// Memory is watched if code in these ranges frees it. An empty list selects all code.
    pub(crate) watched: Vec<Range<u64>>,
    /// The range that contains all watched code.
    span: Range<u64>,
}

/// Why a kernel cannot be analysed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KernelError {
    /// The symbols have no addresses.
    #[error(
        "/proc/kallsyms has no functions with addresses: this requires CONFIG_KALLSYMS and root"
    )]
    Symbols,
    /// The BTF type information cannot be parsed.
    #[error("/sys/kernel/btf/vmlinux: {0}")]
    Types(#[from] TypesError),
}

/// The kind of a hooked kernel function, which determines how its arguments are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hook {
    /// `kfree(object)`, which frees a slab object.
    Free,
    /// `kmem_cache_free(cache, object)`.
    CacheFree,
    /// `kmem_cache_free_bulk(cache, count, objects)`, which frees an array of slab objects.
    BulkFree,
    /// `ksize(object)`, after which the caller may use the object's entire slab slot.
    Ksize,
    /// `kvfree_call_rcu(head, offset or object)`, which schedules an object to be freed later.
    DeferredFree,
    /// `free_unref_page(page, order)`, `free_frozen_pages(page, order)` and similar functions,
    /// which return pages to the page allocator.
    FreePages,
    /// `__free_pages(page, order)`, which drops one reference to the pages.
    PutPages,
    /// `__vunmap_range_noflush(start, end)`, which unmaps an address range, for instance during
    /// `vfree`.
    Unmap,
    /// `__vmap_pages_range_noflush(start, end, ...)` and similar functions, which map an address
    /// range.
    Map,
    /// `__purge_vmap_area_lazy(start, end)`: unmapped addresses can be reused.
    PurgeVmapAreas,
    /// `page_fault_oops(registers, error, address)`.
    PageFault,
    /// `die_addr(text, registers, ...)` and similar functions, which report an oops.
    Die,
    /// `report_bug(address, registers)`, which handles the `BUG` and `WARN` macros.
    Bug,
    /// `panic(format, ...)`, which reports a kernel panic.
    Panic,
    /// A function such as `kasan_report`, with which the kernel prints a fault that it has detected
    /// itself.
    Report,
    /// `sched_show_task(task)`: the kernel reports a hung task.
    HungTask,
}

/// The reason why a function is allowed to access freed memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// The function is part of the allocator, which stores its free lists in freed memory.
    Allocator,
    /// The function zeroes memory, which marks a reallocation under `init_on_alloc=1`.
    Zeroing,
}

/// The argument that determines the size of an allocation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SizeArgument {
    /// The size is in this register.
    Register(usize),
    /// RDI points to a slab cache, and the allocation has the cache's object size.
    CacheObjectSize,
}

/// The kernel addresses and field offsets needed to find an object's slab cache.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SlabLayout {
    /// The addresses of `page_offset_base` and `vmemmap_base`.
    pub(crate) bases: [u64; 2],
    pub(crate) page_size: u64,
    pub(crate) compound_head: u64,
    pub(crate) slab_cache: u64,
    pub(crate) object_size: u64,
    pub(crate) flags: u64,
    pub(crate) constructor: u64,
    /// The value of `SLAB_TYPESAFE_BY_RCU`, which marks caches whose objects may be read after a
    /// free.
    pub(crate) typesafe_by_rcu: u64,
    /// Offset of `kmem_cache::inuse`: the object size including trailing padding.
    pub(crate) in_use: u64,
    /// Offset of `kmem_cache::red_left_pad`: the size of the red zone before each object.
    pub(crate) red_left_pad: Option<u64>,
    pub(crate) red_zone: u64,
}

impl Kernel {
    /// Parses the guest's `/proc/kallsyms` and `/sys/kernel/btf/vmlinux`. Without BTF, memory
    /// errors are found only if the kernel reports them.
    ///
    /// # Errors
    ///
    /// Fails if `kallsyms` has no function with a nonzero address, or if `btf` is malformed.
    pub fn new(kallsyms: &str, btf: Option<&[u8]>) -> Result<Self, KernelError> {
        Self::from_symbols(Symbols::parse(kallsyms), btf)
    }

    /// Like [`new`](Self::new), but reads the BTF from the running kernel's memory.
    ///
    /// # Errors
    ///
    /// Fails if `kallsyms` has no function with a nonzero address, or if the BTF is malformed.
    pub fn in_machine(kallsyms: &str, machine: &mut Machine) -> Result<Self, KernelError> {
        let symbols = Symbols::parse(kallsyms);
        let part = ["__start_BTF", "__stop_BTF"].map(|name| symbols.address(name));
        let [Some(start), Some(end)] = part else {
            return Self::from_symbols(symbols, None);
        };
        let length = end.saturating_sub(start).min(TYPES_SIZE_MAX);
        let mut types = vec![0; usize::try_from(length).unwrap_or(0)];
        let read = machine.processor().read_linear(start, &mut types);
        Self::from_symbols(symbols, Some(&types[..read]))
    }

    fn from_symbols(symbols: Symbols, types: Option<&[u8]>) -> Result<Self, KernelError> {
        if symbols.is_empty() {
            return Err(KernelError::Symbols);
        }
        let types = types.map(Types::parse).transpose()?;
        let hooks = HOOKS
            .iter()
            .filter_map(|&(name, hook)| Some((symbols.address(name)?, hook)));
        let roles = symbols
            .functions()
            .filter_map(|(name, start)| Some((start, classify_function(name)?)));
        let roles: HashMap<_, _> = roles.collect();
        // GCC's partial inlining may move the function's body to a `.part.0` symbol.
        let is_unmapper = |name: &str| matches!(name, "vfree" | "vfree.part.0" | "__vunmap");
        let vfree_code = symbols.functions().filter(|(name, _)| is_unmapper(name));
        let vfree_code: Vec<_> = vfree_code.map(|(_, start)| start).collect();
        let allocators = ALLOCATORS
            .iter()
            .filter_map(|&(name, size_argument)| Some((symbols.address(name)?, size_argument)));
        Ok(Self {
            hooks: hooks.collect(),
            allocator_code: symbols
                .function_ranges(|start| roles.get(&start) == Some(&Role::Allocator)),
            vfree_code: symbols.function_ranges(|start| vfree_code.contains(&start)),
            roles,
            allocators: allocators.collect(),
            task_stack: types.as_ref().and_then(|types| {
                let thread = types.offset("task_struct", "thread")?;
                Some(thread + types.offset("thread_struct", "sp")?)
            }),
            preempt_count: symbols.address("__preempt_count").or_else(|| {
                // From Linux 6.2 to 6.14, the preemption count is a field of `pcpu_hot`.
                let count = types.as_ref()?.offset("pcpu_hot", "preempt_count")?;
                Some(symbols.address("pcpu_hot")? + count)
            }),
            tasks: types
                .as_ref()
                .and_then(|types| TaskLayout::from_symbols(&symbols, types)),
            scheduler: symbols.address("schedule"),
            slabs: types.and_then(|types| SlabLayout::from_symbols(&symbols, &types)),
            symbols,
            watched: Vec::new(),
            span: 0..0,
        })
    }

    /// Watches only memory freed by these modules, or on their behalf. [`Symbols::modules`] lists
    /// the modules.
    #[must_use]
    pub fn watching<'a>(mut self, modules: impl IntoIterator<Item = &'a str>) -> Self {
        let code = modules
            .into_iter()
            .filter_map(|module| self.symbols.module_range(module));
        self.watched = code.collect();
        let start = self.watched.iter().map(|code| code.start).min();
        let end = self.watched.iter().map(|code| code.end).max();
        self.span = start.unwrap_or(0)..end.unwrap_or(0);
        self
    }

    /// Returns the kernel's symbols.
    #[must_use]
    pub fn symbols(&self) -> &Symbols {
        &self.symbols
    }

    /// Returns whether freed memory can be watched.
    #[must_use]
    pub fn watches_memory(&self) -> bool {
        self.slabs.is_some()
    }

    /// Returns whether freed pages can be watched as well as slab objects. The kernel's
    /// page-freeing function must have a name that this crate knows.
    #[must_use]
    pub fn watches_pages(&self) -> bool {
        let mut names = PAGE_FREE_FUNCTIONS.iter();
        self.slabs.is_some() && names.any(|name| self.symbols.address(name).is_some())
    }

    /// Returns whether a search can put tasks to sleep in order to find races across long waits.
    ///
    /// This requires BTF, and a kernel built with `CONFIG_PREEMPT` or `CONFIG_PREEMPT_DYNAMIC`.
    /// Other kernels do not track whether a task is allowed to sleep.
    #[must_use]
    pub fn can_inject_sleeps(&self) -> bool {
        self.tasks.is_some() && self.preempt_count.is_some()
    }

    /// Returns the kernel's version and how it was built, as in `/proc/version`.
    pub fn version(&self, machine: &mut Machine) -> Option<String> {
        let mut bytes = [0; 512];
        let banner = self.symbols.address("linux_banner")?;
        let read = machine.processor().read_linear(banner, &mut bytes);
        let line = bytes[..read].split(u8::is_ascii_control).next()?;
        Some(String::from_utf8_lossy(line).into_owned())
    }

    /// Returns whether an address is in watched code; always true if no module was selected.
    pub(crate) fn is_watched(&self, address: u64) -> bool {
        self.watched.is_empty() || self.is_in_watched_module(address)
    }

    /// Returns whether an address is in a function of the allocator.
    pub(crate) fn is_allocator(&self, address: u64) -> bool {
        let function = self.symbols.function_start(address.wrapping_sub(1));
        let role = function.and_then(|start| self.roles.get(&start));
        role == Some(&Role::Allocator)
    }

    pub(crate) fn is_in_watched_module(&self, address: u64) -> bool {
        // Check `span` first, because it rules out most addresses cheaply.
        self.span.contains(&address) && self.watched.iter().any(|code| code.contains(&address))
    }
}

impl SlabLayout {
    fn from_symbols(symbols: &Symbols, types: &Types) -> Option<Self> {
        let flag = |name, before| match types.enumerator(name) {
            Some(bit) => 1_u64.checked_shl(u32::try_from(bit).ok()?),
            None => Some(before),
        };
        // Before 5.17, the slab's fields were in `struct page`.
        let slab_cache = types.offset("slab", "slab_cache");
        Some(Self {
            bases: [
                symbols.address("page_offset_base")?,
                symbols.address("vmemmap_base")?,
            ],
            page_size: types.size("page")?,
            compound_head: types.offset("page", "compound_head")?,
            slab_cache: slab_cache.or_else(|| types.offset("page", "slab_cache"))?,
            object_size: types.offset("kmem_cache", "object_size")?,
            flags: types.offset("kmem_cache", "flags")?,
            constructor: types.offset("kmem_cache", "ctor")?,
            typesafe_by_rcu: flag("_SLAB_TYPESAFE_BY_RCU", TYPESAFE_BY_RCU)?,
            in_use: types.offset("kmem_cache", "inuse")?,
            red_left_pad: types.offset("kmem_cache", "red_left_pad"),
            red_zone: flag("_SLAB_RED_ZONE", RED_ZONE)?,
        })
    }
}

/// Slab flag values for older kernels, whose BTF has no enumerators for them.
const TYPESAFE_BY_RCU: u64 = 0x8_0000;
const RED_ZONE: u64 = 0x400;
/// Maximum size of the BTF data. Linux's BTF takes 4 to 8 MiB.
const TYPES_SIZE_MAX: u64 = 64 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renamed_page_free_symbol_is_found() {
        for name in [
            "free_unref_page",
            "free_frozen_pages",
            "__free_frozen_pages",
        ] {
            let symbols = format!("ffffffff81000000 T {name}\nffffffff81001000 T kfree\n");
            let kernel = Kernel::new(&symbols, None).unwrap();
            let hook = kernel.hooks.get(&0xffff_ffff_8100_0000);
            assert_eq!(hook, Some(&Hook::FreePages), "{name}");
            assert!(!kernel.watches_pages(), "it has no types");
        }
    }

    #[test]
    fn kallsyms_with_zero_addresses_is_rejected() {
        let hidden = "0000000000000000 T _text\n0000000000000000 T kfree\n";
        assert_eq!(Kernel::new(hidden, None).unwrap_err(), KernelError::Symbols);
        let kernel = Kernel::new(
            "ffffffff81000000 T kfree\nffffffffc0000000 t work [mine]\n",
            None,
        )
        .unwrap();
        assert!(!kernel.watches_memory() && kernel.is_watched(1));
        let kernel = kernel.watching(["mine"]);
        assert!(
            kernel.is_watched(0xffff_ffff_c000_0004) && !kernel.is_watched(0xffff_ffff_8100_0000)
        );
    }
}
