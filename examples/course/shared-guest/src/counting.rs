//! A guest without an operating system: its vCPUs increment counters, shared in different ways.

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use iced_x86::IcedError;
use iced_x86::code_asm::*;
use machine::boot::StartState;
use machine::boot::layout::{
    ACPI_PM, ACPI_PM_CONTROL, BOOT_GDT, BOOT_PAGE_TABLES, LAPIC, S5_SLEEP_TYPE,
};
use machine::kernel::{Ram, write_boot_tables};
use vm_memory::{Bytes, GuestAddress};

/// The kind of sharing between vCPUs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Sharing {
    /// Nothing is shared: each vCPU has a word in its own page.
    Apart,
    /// A page, in which each vCPU has its own word: false sharing.
    Page,
    /// One word, incremented with LOCK XADD.
    Atomic,
    /// Two words at once, updated with LOCK CMPXCHG16B.
    Pair,
    /// One word, protected by a spinlock.
    Lock,
}

/// Address where the first vCPU starts, in 64-bit mode.
const FIRST: u64 = 0x1_0000;
/// Address of the counting loop.
const WORK: u64 = 0x1_1000;
/// Page where the other vCPUs start after a SIPI.
const START_UP: u64 = 0x8000;
/// Number of vCPUs that have started, number that have finished, and the time that each took.
const COME: u64 = 0x2_0000;
const DONE: u64 = COME + 64;
const TIMES: u64 = COME + 128;
/// The first page with counters.
const WORDS: u64 = 0x2_1000;
/// The lock, in the same page as its word.
const LOCK: u64 = WORDS + 64;

const INIT_OTHERS: i32 = 0xc_4500;
const START_OTHERS: i32 = 0xc_4608;

/// Assembles several instructions.
macro_rules! asm {
    ($a:ident; $($call:ident($($argument:expr),*));+ $(;)?) => {{
        $($a.$call($($argument),*)?;)+
    }};
}

/// Loads the guest into memory.
pub(crate) fn load(ram: &Ram, way: Sharing, processors: u8, rounds: u32) -> Result<StartState> {
    write_boot_tables(ram)?;
    let first = assembled(64, FIRST, |a| {
        asm!(a;
            mov(rdi, LAPIC);
            mov(dword_ptr(rdi + 0x300), INIT_OTHERS);
            mov(dword_ptr(rdi + 0x300), START_OTHERS);
            mov(rax, WORK); jmp(rax));
        Ok(())
    })?;
    let work = assembled(64, WORK, |a| work(a, way, processors, rounds))?;
    for (at, code) in [(FIRST, first), (WORK, work), (START_UP, to_64_bit()?)] {
        ram.write_slice(&code, GuestAddress(at))?;
    }
    Ok(StartState::linux_64(FIRST))
}

/// Checks the counters. Returns the nanoseconds that the slowest vCPU took.
pub(crate) fn check(ram: &Ram, way: Sharing, processors: u8, rounds: u32) -> Result<u64> {
    let word = |at| ram.read_obj::<u64>(GuestAddress(at)).context("no result");
    let (processors, rounds) = (u64::from(processors), u64::from(rounds));
    match way {
        Sharing::Atomic | Sharing::Pair | Sharing::Lock => {
            let sum = word(WORDS)?;
            ensure!(sum == processors * rounds, "counted to {sum}");
            if way == Sharing::Pair {
                let other = word(WORDS + 8)?;
                ensure!(other == sum.wrapping_neg(), "counted down to {other}");
            }
        }
        Sharing::Apart | Sharing::Page => {
            for processor in 0..processors {
                let count = word(WORDS + distance(way) * processor)?;
                ensure!(count == rounds, "processor {processor} counted to {count}");
            }
        }
    }
    let times: Result<Vec<_>> = (0..processors).map(|n| word(TIMES + 8 * n)).collect();
    times?.into_iter().max().context("no processors")
}

/// Distance between the words of two vCPUs.
fn distance(way: Sharing) -> u64 {
    if way == Sharing::Apart { 4096 } else { 64 }
}

fn assembled(
    bits: u32,
    at: u64,
    write: impl FnOnce(&mut CodeAssembler) -> Result<(), IcedError>,
) -> Result<Vec<u8>> {
    let mut a = CodeAssembler::new(bits)?;
    write(&mut a)?;
    Ok(a.assemble(at)?)
}

/// All vCPUs start to count together, and the last one turns the machine off.
fn work(a: &mut CodeAssembler, way: Sharing, processors: u8, rounds: u32) -> Result<(), IcedError> {
    let (mut wait, mut begin, mut last) = (a.create_label(), a.create_label(), a.create_label());
    let processors = i32::from(processors);
    asm!(a; mov(r8d, 1));
    a.lock().xadd(qword_ptr(COME), r8)?;
    asm!(a;
        set_label(&mut wait);
        cmp(qword_ptr(COME), processors); je(begin);
        pause(); jmp(wait);
        set_label(&mut begin);
        imul_3(rbx, r8, i32::try_from(distance(way)).unwrap_or(0)); add(rbx, i32::try_from(WORDS).unwrap_or(0));
        rdtsc(); shl(rdx, 32); or(rax, rdx); mov(r9, rax);
        mov(r10d, rounds));
    count(a, way)?;
    asm!(a;
        rdtsc(); shl(rdx, 32); or(rax, rdx); sub(rax, r9);
        mov(qword_ptr(r8 * 8 + TIMES), rax);
        mov(eax, 1));
    a.lock().xadd(qword_ptr(DONE), rax)?;
    asm!(a;
        cmp(rax, processors - 1); jne(last);
        mov(edx, u32::from(ACPI_PM + ACPI_PM_CONTROL));
        mov(eax, u32::from(S5_SLEEP_TYPE) << 10 | 1 << 13); out(dx, ax);
        set_label(&mut last);
        cli(); hlt());
    Ok(())
}

/// Adds one R10D times, to the word at RBX if each vCPU has its own.
fn count(a: &mut CodeAssembler, way: Sharing) -> Result<(), IcedError> {
    let [mut again, mut locked, mut retried] = [(); 3].map(|()| a.create_label());
    asm!(a; set_label(&mut again));
    match way {
        Sharing::Apart | Sharing::Page => asm!(a; add(qword_ptr(rbx), 1)),
        Sharing::Atomic => {
            asm!(a; mov(eax, 1));
            a.lock().xadd(qword_ptr(WORDS), rax)?;
        }
        Sharing::Pair => {
            asm!(a;
                mov(rax, qword_ptr(WORDS)); mov(rdx, qword_ptr(WORDS + 8));
                set_label(&mut retried);
                lea(rbx, qword_ptr(rax + 1)); lea(rcx, qword_ptr(rdx - 1)));
            a.lock().cmpxchg16b(xmmword_ptr(WORDS))?;
            asm!(a; jne(retried));
        }
        Sharing::Lock => asm!(a;
            mov(eax, 1); xchg(dword_ptr(LOCK), eax);
            test(eax, eax); je(locked);
            pause(); jmp(again);
            set_label(&mut locked);
            add(qword_ptr(WORDS), 1);
            mov(dword_ptr(LOCK), 0)),
    }
    asm!(a; sub(r10d, 1); jne(again));
    Ok(())
}

/// Switches from real mode to [`WORK`] in 64-bit mode, with the tables of the boot protocol.
fn to_64_bit() -> Result<Vec<u8>> {
    const TABLE: u64 = 0xf0;
    let low = |address: u64| u32::try_from(address).context("an address above 4 GiB");
    let [tables, target, gdt] = [low(BOOT_PAGE_TABLES)?, low(WORK)?, low(BOOT_GDT)?];
    let table = u16::try_from(START_UP + TABLE)?;
    let mut code = assembled(16, START_UP, |a| {
        asm!(a;
            mov(eax, cr4); or(eax, 0x20); mov(cr4, eax);
            mov(eax, tables); mov(cr3, eax);
            mov(ecx, 0xc000_0080_u32); rdmsr(); or(eax, 0x100); wrmsr();
            // LGDT with a 16-bit address.
            db(&[0x0f, 0x01, 0x16]); dw(&[table]);
            mov(eax, cr0); or(eax, 0x8000_0001_u32.cast_signed()); mov(cr0, eax);
            // JMP FAR with a 32-bit offset.
            db(&[0x66, 0xea]); dd(&[target]); dw(&[0x10]));
        Ok(())
    })?;
    code.resize(usize::try_from(TABLE)?, 0xcc);
    code.extend(31u16.to_le_bytes());
    code.extend(gdt.to_le_bytes());
    Ok(code)
}
