//! The initial stack of a program, with arguments, environment, and the auxiliary vector.

use alloc::vec::Vec;

use linux_raw_sys::auxvec::{
    AT_BASE, AT_CLKTCK, AT_EGID, AT_ENTRY, AT_EUID, AT_EXECFN, AT_FLAGS, AT_GID, AT_HWCAP, AT_NULL,
    AT_PAGESZ, AT_PHDR, AT_PHENT, AT_PHNUM, AT_PLATFORM, AT_RANDOM, AT_SECURE, AT_SYSINFO_EHDR,
    AT_UID,
};
use linux_raw_sys::general::{PROT_NONE, PROT_READ, PROT_WRITE};

use super::elf::Loaded;
use super::entry::Registers;
use super::frames::PAGE;
use super::process::Process;
use super::space::Backing;
use super::{Result, random, vdso};

/// Builds the stack of the main thread, and returns the thread's initial registers.
pub(super) fn build(
    process: &Process,
    program: &Loaded,
    path: &[u8],
    arguments: &[Vec<u8>],
    environment: &[Vec<u8>],
) -> Result<Registers> {
    let guard =
        process.with_address_space(|space| space.find_free_range(STACK_SIZE + GUARD_SIZE))?;
    let start = guard + GUARD_SIZE;
    let range = start..start + STACK_SIZE;
    process.with_address_space(|space| {
        space.map(&(guard..start), PROT_NONE, Backing::Anonymous);
        space.map(&range, PROT_READ | PROT_WRITE, Backing::Anonymous);
    });
    // Strings go at the top of the stack; `argc`, `argv`, `envp` and `auxv` go below them.
    let mut end = range.end - 16;
    let mut push = |bytes: &[u8]| -> Result {
        end -= bytes.len() + 1;
        process.bytes_mut(end, bytes.len())?.copy_from_slice(bytes);
        Ok(end)
    };
    let mut seed = [0; 16];
    random::fill(&mut seed);
    let seed = push(&seed)?;
    let path = push(path)?;
    let platform = push(b"x86_64")?;
    let mut push_all =
        |texts: &[Vec<u8>]| -> Result<Vec<usize>> { texts.iter().map(|text| push(text)).collect() };
    let arguments = push_all(arguments)?;
    let environment = push_all(environment)?;

    let auxv = [
        (AT_SYSINFO_EHDR, vdso::address()),
        (AT_HWCAP, core::arch::x86_64::__cpuid(1).edx as usize),
        (AT_PAGESZ, PAGE),
        (AT_CLKTCK, 100),
        (AT_PHDR, program.headers),
        (AT_PHENT, 56),
        (AT_PHNUM, program.header_count),
        (AT_BASE, program.linker),
        (AT_FLAGS, 0),
        (AT_ENTRY, program.entry),
        (AT_UID, 0),
        (AT_EUID, 0),
        (AT_GID, 0),
        (AT_EGID, 0),
        (AT_SECURE, 0),
        (AT_RANDOM, seed),
        (AT_EXECFN, path),
        (AT_PLATFORM, platform),
        (AT_NULL, 0),
    ];
    let mut words = Vec::new();
    words.push(arguments.len());
    words.extend(arguments);
    words.push(0);
    words.extend(environment);
    words.push(0);
    words.extend(auxv.iter().flat_map(|&(key, value)| [key as usize, value]));
    let rsp = (end - words.len() * 8) & !15;
    for (at, word) in (rsp..).step_by(8).zip(words) {
        process.write(at, word)?;
    }
    Ok(Registers {
        rip: program.start,
        rsp,
        ..Registers::default()
    })
}

/// The main thread's stack size: Linux's default `RLIMIT_STACK`.
pub(super) const STACK_SIZE: usize = 8 << 20;
/// The size of the inaccessible gap below the stack.
const GUARD_SIZE: usize = 1 << 20;
