//! Counts calls of glibc's allocator with breakpoints. The dynamic loader's system calls reveal the
//! functions' addresses in each process.

use std::collections::HashMap;
use std::fs;

use machine::x86_dbt::Cpu;
use object::{Object, ObjectSection, ObjectSymbol};

pub(super) const FUNCTIONS: [&str; 5] = [
    "malloc",
    "calloc",
    "realloc",
    "posix_memalign",
    "aligned_alloc",
];

#[derive(Clone, Copy, Debug)]
struct Function {
    /// The function's index in [`FUNCTIONS`].
    number: usize,
    /// The function's offset in the library file.
    offset: u64,
    /// The function's first bytes. They identify it, because another process may have different
    /// code at the same address.
    code: [u8; 16],
}

#[derive(Debug, Default)]
pub(super) struct Allocator {
    /// The path of the C library that was opened most recently. It is cleared by the next
    /// executable `mmap`.
    opened: Option<String>,
    libraries: HashMap<String, Vec<Function>>,
    /// The mapped allocator functions, sorted by address.
    mapped: Vec<(u64, Function)>,
}

impl Allocator {
    /// Handles `openat`.
    pub(super) fn on_open(&mut self, path: String) {
        if path.starts_with('/') && path.ends_with("/libc.so.6") {
            self.opened = Some(path);
        }
    }

    /// Handles an executable `mmap`. Returns the addresses that need a breakpoint.
    pub(super) fn on_mmap(&mut self, address: u64, length: u64, offset: u64) -> Vec<u64> {
        let has_room = self.libraries.len() < LIMIT && self.mapped.len() < LIMIT;
        let Some(path) = self.opened.take().filter(|_| has_room) else {
            return Vec::new();
        };
        let functions = self.libraries.entry(path);
        let functions =
            functions.or_insert_with_key(|path| read_allocator_functions(path).unwrap_or_default());
        let mut new = Vec::new();
        for function in functions {
            let inside = function.offset.checked_sub(offset);
            let Some(inside) = inside.filter(|&inside| inside < length) else {
                continue;
            };
            let at = address.wrapping_add(inside);
            if let Err(index) = self.mapped.binary_search_by_key(&at, |mapped| mapped.0) {
                self.mapped.insert(index, (at, *function));
                new.push(at);
            }
        }
        new
    }

    /// Returns the index of the allocator function at `address`, where `cpu` has stopped. If the
    /// code page is not mapped yet, the vCPU will stop at the same address again after the page
    /// fault.
    pub(super) fn allocator_function_at(&self, cpu: &Cpu, address: u64) -> Option<usize> {
        let index = self
            .mapped
            .binary_search_by_key(&address, |mapped| mapped.0);
        let function = &self.mapped[index.ok()?].1;
        let mut code = [0; 16];
        let length = cpu.read_linear(address, &mut code);
        (length > 0 && code[..length] == function.code[..length]).then_some(function.number)
    }
}

/// Reads the allocator functions from a library, which the guest sees under its host path.
fn read_allocator_functions(path: &str) -> Option<Vec<Function>> {
    let file = fs::metadata(path).ok()?;
    let is_library = file.is_file() && file.len() < LIBRARY_MAX;
    let bytes = is_library.then(|| fs::read(path).ok())??;
    let library = object::File::parse(&*bytes).ok()?;
    let functions = library.dynamic_symbols().filter_map(|symbol| {
        let name = symbol.name_bytes().ok()?;
        let number = FUNCTIONS.iter().position(|own| own.as_bytes() == name)?;
        let section = library.section_by_index(symbol.section_index()?).ok()?;
        let inside = symbol.address().checked_sub(section.address())?;
        let offset = section.file_range()?.0.checked_add(inside)?;
        let code = *bytes.get(usize::try_from(offset).ok()?..)?.first_chunk()?;
        Some(Function {
            number,
            offset,
            code,
        })
    });
    Some(functions.collect())
}

/// The maximum number of libraries, and of breakpoints.
const LIMIT: usize = 4096;
const LIBRARY_MAX: u64 = 64 << 20;
