//! Tables of the kernel functions that the detectors recognize by name.

use crate::kernel::{Hook, Role, SizeArgument};
use crate::registers::{RCX, RDI, RDX, RSI};

/// Classifies a function by its name. Returns `None` if the function must not access freed memory.
pub(crate) fn classify_function(function: &str) -> Option<Role> {
    let begins = |names: &[&str]| names.iter().any(|name| function.starts_with(name));
    if begins(&ZEROING_PREFIXES) {
        return Some(Role::Zeroing);
    }
    begins(&ALLOCATOR_PREFIXES).then_some(Role::Allocator)
}

/// The kernel functions on which the detectors set breakpoints, each with its kind of hook.
pub(crate) const HOOKS: [(&str, Hook); 31] = [
    ("kfree", Hook::Free),
    ("ksize", Hook::Ksize),
    ("__ksize", Hook::Ksize),
    ("kmem_cache_free", Hook::CacheFree),
    ("kmem_cache_free_bulk", Hook::BulkFree),
    ("kvfree_call_rcu", Hook::DeferredFree),
    // Pages that are freed in batches bypass this function, and are not watched.
    ("free_unref_page", Hook::FreePages),
    // Linux 6.14 renamed `free_unref_page`.
    ("free_frozen_pages", Hook::FreePages),
    ("__free_frozen_pages", Hook::FreePages),
    ("__free_pages_ok", Hook::FreePages),
    ("__free_pages", Hook::PutPages),
    ("__vunmap_range_noflush", Hook::Unmap),
    ("__vmap_pages_range_noflush", Hook::Map),
    ("ioremap_page_range", Hook::Map),
    ("__purge_vmap_area_lazy", Hook::PurgeVmapAreas),
    ("page_fault_oops", Hook::PageFault),
    ("die_addr", Hook::Die),
    ("die", Hook::Die),
    ("report_bug", Hook::Bug),
    ("panic", Hook::Panic),
    ("object_err", Hook::Report),
    ("slab_err", Hook::Report),
    ("bad_page", Hook::Report),
    ("__schedule_bug", Hook::Report),
    ("kasan_report", Hook::Report),
    ("kfence_report_error", Hook::Report),
    ("ubsan_epilogue", Hook::Report),
    ("lockdep_rcu_suspicious", Hook::Report),
    ("__stack_chk_fail", Hook::Report),
    ("print_deadlock_bug", Hook::Report),
    ("sched_show_task", Hook::HungTask),
];

/// The names that different kernel versions give to the function that frees most pages. If a kernel
/// has none of these symbols, freed pages are not watched.
pub(crate) const PAGE_FREE_FUNCTIONS: [&str; 3] = [
    "free_unref_page",
    "free_frozen_pages",
    "__free_frozen_pages",
];

/// Prefixes of the names in `mm/slub.c`, `mm/slab_common.c` and `mm/page_alloc.c`.
const ALLOCATOR_PREFIXES: [&str; 39] = [
    "kfree",
    "kvfree",
    "kmalloc",
    "__kmalloc",
    "kzalloc",
    "krealloc",
    "__do_krealloc",
    "ksize",
    "__ksize",
    "kmem_cache_",
    "__kmem_cache_",
    "slab_",
    "__slab_",
    "___slab_",
    "get_partial",
    "get_any_partial",
    "put_cpu_partial",
    "__unfreeze_partials",
    "unfreeze_partials",
    "deactivate_slab",
    "flush_cpu_slab",
    "discard_slab",
    "free_slab",
    "__free_slab",
    "free_to_partial_list",
    "new_slab",
    "allocate_slab",
    "setup_object",
    "shuffle_freelist",
    "build_detached_freelist",
    "free_large_kmalloc",
    "check_object",
    "check_bytes_and_report",
    "init_object",
    "set_track",
    "on_freelist",
    "alloc_debug_processing",
    "free_debug_processing",
    "kfence_",
];
const ZEROING_PREFIXES: [&str; 5] = [
    "memset",
    "__memset",
    "clear_page",
    "kernel_init_pages",
    "kernel_init_free_pages",
];
/// Functions that modules call to allocate memory. The variants with `_noprof` are used by kernels
/// since 6.10.
pub(crate) const ALLOCATORS: [(&str, SizeArgument); 27] = [
    ("__kmalloc", SizeArgument::Register(RDI)),
    ("__kmalloc_noprof", SizeArgument::Register(RDI)),
    ("__kmalloc_node", SizeArgument::Register(RDI)),
    ("__kmalloc_node_noprof", SizeArgument::Register(RDI)),
    ("__kmalloc_track_caller", SizeArgument::Register(RDI)),
    ("__kmalloc_node_track_caller", SizeArgument::Register(RDI)),
    (
        "__kmalloc_node_track_caller_noprof",
        SizeArgument::Register(RDI),
    ),
    ("kvmalloc_node", SizeArgument::Register(RDI)),
    ("__kvmalloc_node_noprof", SizeArgument::Register(RDI)),
    ("krealloc", SizeArgument::Register(RSI)),
    ("krealloc_noprof", SizeArgument::Register(RSI)),
    ("kmemdup", SizeArgument::Register(RSI)),
    ("kmemdup_noprof", SizeArgument::Register(RSI)),
    ("memdup_user", SizeArgument::Register(RSI)),
    ("kmalloc_trace", SizeArgument::Register(RDX)),
    ("kmalloc_trace_noprof", SizeArgument::Register(RDX)),
    ("__kmalloc_cache_noprof", SizeArgument::Register(RDX)),
    ("kmem_cache_alloc_trace", SizeArgument::Register(RDX)),
    ("kmalloc_node_trace", SizeArgument::Register(RCX)),
    ("kmalloc_node_trace_noprof", SizeArgument::Register(RCX)),
    ("__kmalloc_cache_node_noprof", SizeArgument::Register(RCX)),
    ("kmem_cache_alloc", SizeArgument::CacheObjectSize),
    ("kmem_cache_alloc_noprof", SizeArgument::CacheObjectSize),
    ("kmem_cache_alloc_node", SizeArgument::CacheObjectSize),
    (
        "kmem_cache_alloc_node_noprof",
        SizeArgument::CacheObjectSize,
    ),
    ("kmem_cache_alloc_lru", SizeArgument::CacheObjectSize),
    ("kmem_cache_alloc_lru_noprof", SizeArgument::CacheObjectSize),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn functions_are_classified_by_name() {
        let roles = [
            "kmem_cache_alloc_node",
            "memset_erms",
            "snd_timer_close",
            "clear_page_erms",
        ]
        .map(classify_function);
        let [allocator, clears] = [Some(Role::Allocator), Some(Role::Zeroing)];
        assert_eq!(roles, [allocator, clears, None, clears]);
    }
}
