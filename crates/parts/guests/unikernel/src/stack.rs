//! Stacks, and switching between them.
#![expect(unsafe_code, reason = "changes the stack pointer")]

use core::arch::naked_asm;
use core::cell::Cell;

use crate::guard::GuardedPages;

/// A thread's stack, and its saved stack pointer while the thread is not running.
#[derive(Debug)]
pub(crate) struct Stack {
    /// The stack's memory, with a guard page. `None` for the initial stack.
    _memory: Option<GuardedPages>,
    pointer: Cell<usize>,
}

// SAFETY: there is one processor, and `switch` is called by one thread at a time.
unsafe impl Send for Stack {}
// SAFETY: there is one processor, and `switch` is called by one thread at a time.
unsafe impl Sync for Stack {}

impl Stack {
    /// Returns a handle for the stack that the caller is running on.
    pub(crate) fn current() -> Self {
        Self {
            _memory: None,
            pointer: Cell::new(0),
        }
    }

    /// Allocates a stack. The first switch to the stack calls `thread_entry`. Returns `None` if
    /// memory is exhausted.
    pub(crate) fn new(size: usize, thread_entry: extern "C" fn() -> !) -> Option<Self> {
        let memory = GuardedPages::new(size)?;
        // Build the frame that `switch` pops: six registers and a return address. On function
        // entry, the stack pointer must be 8 modulo 16.
        let address = memory.end().cast::<usize>().wrapping_sub(4);
        // SAFETY: the stack has at least one page.
        unsafe { address.write(thread_entry as *const () as usize) };
        Some(Self {
            _memory: Some(memory),
            pointer: Cell::new(address.addr() - 6 * 8),
        })
    }

    /// Switches from the stack `from` to the stack `to`. Returns when some thread switches back to
    /// `from`.
    ///
    /// # Safety
    ///
    /// `from` must be the current stack. Both stacks must stay alive until control returns to
    /// `from`.
    pub(crate) unsafe fn switch(from: *const Self, to: *const Self) {
        // SAFETY: guaranteed by the caller.
        let from = unsafe { &*from };
        // SAFETY: the caller guarantees that `to` is a live stack.
        let to = unsafe { &*to };
        // SAFETY: `to` holds a frame that an earlier switch saved, or that `new` built in the same
        // layout.
        unsafe { switch(from.pointer.as_ptr(), to.pointer.get()) };
    }
}

/// Pushes the callee-saved registers, switches stacks, and pops the other thread's registers.
#[unsafe(naked)]
unsafe extern "C" fn switch(from: *mut usize, to: usize) {
    naked_asm!(
        "push rbx",
        "push rbp",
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
        "pop rbp",
        "pop rbx",
        "ret",
    )
}
