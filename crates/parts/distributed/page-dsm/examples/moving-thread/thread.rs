//! A thread whose stack is in shared memory.
//!
//! All processes map the region at the same address, so pointers into the stack are valid
//! everywhere. Another process therefore needs only the stack pointer to resume the thread.

use std::arch::naked_asm;
use std::io;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::thread;
use std::time::{Duration, Instant};

use page_dsm::linux::Region;

/// The size of the region in pages. The first page holds shared variables, and the rest is the
/// stack.
pub(crate) const PAGES: u32 = 33;
/// Number of queens, and of rows and columns of the board.
const QUEENS: u64 = 8;

/// The word indices of the shared variables: the region's address, the thread's stack pointer,
/// whose turn it is, the number of migrations, and the number of solutions found.
const REGION_ADDRESS: usize = 0;
const STACK: usize = 1;
const TURN: usize = 2;
const MOVES: usize = 3;
const SOLUTIONS: usize = 4;
/// Value of `TURN` after the thread has ended.
const FINISHED: u64 = u64::MAX;

/// The host's saved stack pointer while the migrating thread runs in this process. Each process has
/// its own copy of this variable at the same address.
static HOST_STACK_POINTER: AtomicU64 = AtomicU64::new(0);
/// The address of the shared region.
static BASE: AtomicUsize = AtomicUsize::new(0);

/// The results of one process.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Summary {
    /// Number of solutions that the thread has found.
    pub(crate) solutions: u64,
    /// How many times the thread has moved.
    pub(crate) moves: u64,
    /// Number of pages that this process received.
    pub(crate) pages: u64,
    /// How long the thread ran in this process.
    pub(crate) time: Duration,
}

/// Runs the migrating thread whenever it is this process's turn. Fails if the processes have mapped
/// the region at different addresses.
pub(crate) fn run_host(region: &Region, node: u64, nodes: u64) -> Result<Summary, &'static str> {
    let words = region.words();
    let address = words.as_ptr().expose_provenance();
    BASE.store(address, SeqCst);
    let address = address as u64;
    if node == 0 {
        words[STACK].store(init_stack(words), SeqCst);
        words[REGION_ADDRESS].store(address, SeqCst);
    }
    while words[REGION_ADDRESS].load(SeqCst) == 0 {
        thread::yield_now();
    }
    if words[REGION_ADDRESS].load(SeqCst) != address {
        words[TURN].store(FINISHED, SeqCst);
        return Err("the processes have the memory at different addresses");
    }
    let (before, mut time) = (region.statistics().pages, Duration::ZERO);
    loop {
        match words[TURN].load(SeqCst) {
            FINISHED => break,
            turn if turn % nodes == node => {
                let (stack, started_at) = (words[STACK].load(SeqCst), Instant::now());
                // SAFETY: the thread was suspended at `stack`. No other process runs it, because it
                // is this process's turn.
                unsafe { switch_stack(HOST_STACK_POINTER.as_ptr(), stack) };
                time += started_at.elapsed();
                if words[TURN].load(SeqCst) != FINISHED {
                    words[TURN].store(turn + 1, SeqCst);
                }
            }
            _ => thread::yield_now(),
        }
    }
    Ok(Summary {
        solutions: words[SOLUTIONS].load(SeqCst),
        moves: words[MOVES].load(SeqCst),
        pages: region.statistics().pages - before,
        time,
    })
}

/// Disables address space randomization for the programs that this thread starts: the code of the
/// moving thread must be at the same address in all processes.
pub(crate) fn disable_aslr() -> io::Result<()> {
    // SAFETY: this only reads the current value.
    let now = unsafe { libc::personality(0xffff_ffff) };
    let persona =
        libc::c_ulong::try_from(now | libc::ADDR_NO_RANDOMIZE).map_err(io::Error::other)?;
    // SAFETY: this affects only programs that are started later.
    match unsafe { libc::personality(persona) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

/// Sets up the initial stack and returns its stack pointer. The layout is what `switch_stack`
/// expects: six saved registers, followed by the return address.
fn init_stack(words: &[AtomicU64]) -> u64 {
    // On function entry, the stack pointer must be 8 modulo 16, as it is after a `call`.
    let top = words.len() - 2;
    let thread_entry: extern "C" fn() -> ! = thread_entry;
    words[top].store(thread_entry as *const () as u64, SeqCst);
    (&raw const words[top - 6]).addr() as u64
}

/// Saves the current stack pointer in `from`, and resumes execution on the stack `to`.
#[unsafe(naked)]
unsafe extern "C" fn switch_stack(from: *mut u64, to: u64) {
    naked_asm!(
        "push rbp",
        "push rbx",
        "push r12",
        "push r13",
        "push r14",
        "push r15",
        "mov [rdi], rsp",
        "mov rsp, rsi",
        "pop r15",
        "pop r14",
        "pop r13",
        "pop r12",
        "pop rbx",
        "pop rbp",
        "ret"
    )
}

/// The entry point of the migrating thread. It must not use per-process resources such as the heap,
/// locks or system calls.
extern "C" fn thread_entry() -> ! {
    let length = PAGES as usize * 512;
    // SAFETY: `run_host` has stored the address of a region of `length` words in `BASE`, and keeps
    // the region mapped while this thread runs.
    let words = unsafe {
        let first = std::ptr::with_exposed_provenance::<AtomicU64>(BASE.load(SeqCst));
        std::slice::from_raw_parts(first, length)
    };
    let solutions = solve(words, None, 0);
    words[SOLUTIONS].store(solutions, SeqCst);
    words[TURN].store(FINISHED, SeqCst);
    loop {
        yield_to_host(words);
    }
}

/// Suspends the thread. The call returns in the process whose turn is next.
fn yield_to_host(words: &[AtomicU64]) {
    // SAFETY: `run_host` is suspended at `HOST_STACK_POINTER` in this process.
    unsafe { switch_stack(words[STACK].as_ptr(), HOST_STACK_POINTER.load(SeqCst)) };
}

/// A placed queen. It points to the queen in the row above, so the queens form a linked list across
/// stack frames.
struct Queen<'a> {
    row: u64,
    column: u64,
    above: Option<&'a Queen<'a>>,
}

/// Counts the ways to place queens in the remaining rows. The thread migrates after each solution.
fn solve(words: &[AtomicU64], above: Option<&Queen<'_>>, row: u64) -> u64 {
    if row == QUEENS {
        words[MOVES].fetch_add(1, SeqCst);
        yield_to_host(words);
        return 1;
    }
    let mut solutions = 0;
    for column in 0..QUEENS {
        let queen = Queen { row, column, above };
        if queen.is_unattacked() {
            solutions += solve(words, Some(&queen), row + 1);
        }
    }
    solutions
}

impl Queen<'_> {
    fn is_unattacked(&self) -> bool {
        let mut other = self.above;
        while let Some(queen) = other {
            let (rows, columns) = (self.row - queen.row, self.column.abs_diff(queen.column));
            if columns == 0 || columns == rows {
                return false;
            }
            other = queen.above;
        }
        true
    }
}
