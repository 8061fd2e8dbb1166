//! The hooks of version 0.1.1, which get only a part of the emulator.
//!
//! They cannot run the guest, so none is called while it is running, and its `RefCell` is free.

use std::cell::RefCell;
use std::fmt;
use std::ops::RangeBounds;

use x86_native::FxState;

use super::{
    Action, BasicBlock, Emulator, Error, Guest, HookId, MemoryAccess, MemoryEvent, MemoryFault,
    Register, SystemCall,
};

/// A read-only view of a [`Guest`], for the deprecated hooks.
#[derive(Clone, Copy)]
pub struct GuestView<'a>(&'a Guest);

impl Guest {
    /// Returns a read-only view of the guest.
    #[deprecated(since = "0.1.2", note = "use `&Guest`")]
    #[must_use]
    pub fn view(&self) -> GuestView<'_> {
        GuestView(self)
    }
}

impl GuestView<'_> {
    /// See [`Guest::read`].
    ///
    /// # Errors
    ///
    /// As for that method.
    pub fn read(&self, address: u64, bytes: &mut [u8]) -> Result<(), Error> {
        self.0.read(address, bytes)
    }

    /// See [`Guest::register`].
    #[inline]
    #[must_use]
    pub fn register(&self, register: Register) -> u64 {
        self.0.register(register)
    }

    /// See [`Guest::fpu`].
    #[must_use]
    pub fn fpu(&self) -> &FxState {
        self.0.fpu()
    }

    /// See [`Guest::instructions`].
    #[must_use]
    pub fn instructions(&self) -> u64 {
        self.0.instructions()
    }
}

impl fmt::Debug for GuestView<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "GuestView at {:#x}", self.register(Register::Rip))
    }
}

impl<'h> Emulator<'h> {
    /// Calls `hook` before each execution of the instruction at `address`.
    #[deprecated(since = "0.1.2", note = "use `add_address_hook`")]
    pub fn on_address<A: Into<Action>>(
        &mut self,
        address: u64,
        hook: impl FnMut(&mut Guest) -> A + 'h,
    ) -> HookId {
        let hook = RefCell::new(hook);
        self.add_address_hook(address, move |it| hook.borrow_mut()(it))
    }

    /// Calls `hook` before each basic block that starts in `range`.
    #[deprecated(since = "0.1.2", note = "use `add_block_hook`")]
    pub fn on_block<A: Into<Action>>(
        &mut self,
        range: impl RangeBounds<u64>,
        hook: impl FnMut(GuestView<'_>, BasicBlock) -> A + 'h,
    ) -> HookId {
        let hook = RefCell::new(hook);
        self.add_block_hook(range, move |it, block| {
            hook.borrow_mut()(GuestView(it), block)
        })
    }

    /// Calls `hook` after each read that overlaps `range`.
    #[deprecated(
        since = "0.1.2",
        note = "use `add_memory_hook` with `MemoryEvent::AfterRead`"
    )]
    pub fn on_read<A: Into<Action>>(
        &mut self,
        range: impl RangeBounds<u64>,
        hook: impl FnMut(GuestView<'_>, MemoryAccess<'_>) -> A + 'h,
    ) -> HookId {
        self.on_access(MemoryEvent::AfterRead, range, hook)
    }

    /// Calls `hook` after each write that overlaps `range`.
    #[deprecated(
        since = "0.1.2",
        note = "use `add_memory_hook` with `MemoryEvent::AfterWrite`"
    )]
    pub fn on_write<A: Into<Action>>(
        &mut self,
        range: impl RangeBounds<u64>,
        hook: impl FnMut(GuestView<'_>, MemoryAccess<'_>) -> A + 'h,
    ) -> HookId {
        self.on_access(MemoryEvent::AfterWrite, range, hook)
    }

    fn on_access<A: Into<Action>>(
        &mut self,
        event: MemoryEvent,
        range: impl RangeBounds<u64>,
        hook: impl FnMut(GuestView<'_>, MemoryAccess<'_>) -> A + 'h,
    ) -> HookId {
        let hook = RefCell::new(hook);
        self.add_memory_hook(event, range, move |it, access| {
            hook.borrow_mut()(GuestView(it), access)
        })
    }

    /// Calls `hook` for each SYSCALL, SYSENTER and INT n, with RIP at the next instruction.
    #[deprecated(since = "0.1.2", note = "use `add_system_call_hook`")]
    pub fn on_system_call<A: Into<Action>>(
        &mut self,
        hook: impl FnMut(&mut Guest, SystemCall) -> A + 'h,
    ) -> HookId {
        let hook = RefCell::new(hook);
        self.add_system_call_hook(move |it, call, _| hook.borrow_mut()(it, call))
    }

    /// Calls `hook` when an instruction accesses unmapped or protected memory.
    #[deprecated(since = "0.1.2", note = "use `add_memory_fault_hook`")]
    pub fn on_memory_fault<A: Into<Action>>(
        &mut self,
        hook: impl FnMut(&mut Guest, MemoryFault) -> A + 'h,
    ) -> HookId {
        let hook = RefCell::new(hook);
        self.add_memory_fault_hook(move |it, fault| hook.borrow_mut()(it, fault))
    }
}
