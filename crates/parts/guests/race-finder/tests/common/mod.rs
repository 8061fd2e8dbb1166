//! A kernel of about twenty instructions, whose allocator functions have the names that the
//! detectors know.

use std::sync::Arc;

use iced_x86::code_asm::*;
use machine::kernel::{Ram, allocate_ram, write_boot_tables};
use race_finder::Kernel;
use vm_memory::{Bytes, GuestAddress};

pub(crate) const CODE: u64 = 0x1_0000;
pub(crate) const KFREE: u64 = 0x1_1000;
pub(crate) const MEMSET: u64 = 0x1_2000;
pub(crate) const ALLOCATOR: u64 = 0x1_3000;
pub(crate) const KSIZE: u64 = 0x1_3800;
pub(crate) const MODULE: u64 = 0x1_4000;
/// The address of the `struct page` array, and of the variable that contains it.
pub(crate) const PAGES: u64 = 0x8_0000;
pub(crate) const BASES: u64 = 0x2_0000;
pub(crate) const CACHE: u64 = 0x2_1000;
pub(crate) const OBJECT: u64 = 0x3_0040;
pub(crate) const SIZE: u32 = 64;

/// Assembles code into memory.
pub(crate) fn assemble_at(ram: &Ram, at: u64, make: impl FnOnce(&mut CodeAssembler)) {
    let mut code = CodeAssembler::new(64).unwrap();
    make(&mut code);
    ram.write_slice(&code.assemble(at).unwrap(), GuestAddress(at))
        .unwrap();
}

/// Allocates RAM and writes the test kernel to it. The caller fills in [`CODE`] and [`MODULE`].
/// `symbols` is appended to the kernel's symbol table.
pub(crate) fn kernel(symbols: &str) -> (Ram, Arc<Kernel>) {
    let ram = allocate_ram(2 << 20).unwrap();
    write_boot_tables(&ram).unwrap();
    // Like a real allocator, this `kfree` writes its free-list link into the freed object.
    assemble_at(&ram, KFREE, |a| {
        a.mov(qword_ptr(rdi + 32), 1).unwrap();
        a.ret().unwrap();
    });
    assemble_at(&ram, MEMSET, |a| {
        a.mov(ecx, edx).unwrap();
        a.xor(eax, eax).unwrap();
        a.rep().stosb().unwrap();
        a.ret().unwrap();
    });
    // This allocator always returns the same object, after zeroing it.
    assemble_at(&ram, ALLOCATOR, |a| {
        a.mov(rdi, OBJECT).unwrap();
        a.mov(edx, SIZE).unwrap();
        a.call(MEMSET).unwrap();
        a.mov(rax, OBJECT).unwrap();
        a.ret().unwrap();
    });
    assemble_at(&ram, KSIZE, |a| {
        a.mov(eax, SIZE).unwrap();
        a.ret().unwrap();
    });
    let size = u64::from(SIZE);
    for (at, value) in [
        (BASES, 0),
        (BASES + 8, PAGES),
        (CACHE + 8, size),
        (CACHE + 24, size),
    ] {
        ram.write_obj(value, GuestAddress(at)).unwrap();
    }
    ram.write_obj(CACHE, GuestAddress(PAGES + (OBJECT >> 12) * 64 + 8))
        .unwrap();
    let symbols = format!(
        "{KFREE:x} T kfree\n{MEMSET:x} T memset\n{ALLOCATOR:x} T __kmalloc\n{KSIZE:x} T ksize\n{MODULE:x} t work [mine]\n\
         {BASES:x} D page_offset_base\n{:x} D vmemmap_base\n{symbols}",
        BASES + 8
    );
    let kernel = Kernel::new(&symbols, Some(&types()))
        .unwrap()
        .watching(["mine"]);
    assert!(kernel.watches_memory());
    (ram, Arc::new(kernel))
}

/// Returns BTF data for `struct page` and the other structures that the detectors need.
fn types() -> Vec<u8> {
    let mut names = vec![0];
    let mut types: Vec<u32> = Vec::new();
    let mut name = |text: &str| {
        let at = u32::try_from(names.len()).unwrap();
        names.extend(text.bytes().chain([0]));
        at
    };
    let structures = [
        ("page", vec![("compound_head", 0)]),
        ("slab", vec![("slab_cache", 8)]),
        (
            "kmem_cache",
            vec![
                ("flags", 0),
                ("object_size", 8),
                ("ctor", 16),
                ("inuse", 24),
            ],
        ),
        (
            "task_struct",
            vec![("__state", 0), ("rcu_read_lock_nesting", 8), ("thread", 24)],
        ),
        ("thread_struct", vec![("sp", 8)]),
    ];
    for (structure, fields) in structures {
        types.extend([
            name(structure),
            4 << 24 | u32::try_from(fields.len()).unwrap(),
            64,
        ]);
        for (field, offset) in fields {
            types.extend([name(field), 0, 8 * offset]);
        }
    }
    let length = u32::try_from(4 * types.len()).unwrap();
    let mut bytes = vec![0x9f, 0xeb, 1, 0];
    let header = [24, 0, length, length, u32::try_from(names.len()).unwrap()];
    bytes.extend(header.into_iter().chain(types).flat_map(u32::to_le_bytes));
    bytes.extend(names);
    bytes
}
