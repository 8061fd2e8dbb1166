//! Adds and removes hooks.
//!
//! Each code or memory hook is one hook of the emulator. For the other events, the results of
//! several callbacks must be combined, so this crate keeps a list for each.

use std::collections::{BTreeMap, HashMap};
use std::ffi::c_void;
use std::ops::RangeInclusive;
use std::ptr::NonNull;

use x86_dbt::emulator::{AccessKind, Action, HookId, MemoryEvent};

use super::{Active, Engine, RESTART, UserData};
use crate::registers::get;
use crate::status::{Result, Status, require};

type CodeCallback = extern "C" fn(&Engine, u64, u32, UserData);
type MemoryCallback = extern "C" fn(&Engine, u32, u64, u32, u64, UserData);

/// A callback, with the addresses that it applies to.
#[derive(Clone)]
pub(crate) struct Hook {
    pub(crate) function: NonNull<c_void>,
    pub(crate) data: UserData,
    pub(crate) range: RangeInclusive<u64>,
}

impl Hook {
    /// # Safety
    ///
    /// `F` is the function pointer for the type that the hook was added with.
    pub(super) unsafe fn function<F: Copy>(&self) -> F {
        // SAFETY: by the contract.
        unsafe { std::mem::transmute_copy(&self.function) }
    }
}

/// An event whose hooks are kept in a list.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Event {
    Interrupt,
    InvalidInstruction,
    /// A memory fault with this `uc_mem_type`.
    Fault(u32),
    TlbFill,
    Syscall,
    Sysenter,
    In,
    Out,
    Cpuid,
    Rdtsc,
    Rdtscp,
}

/// What one bit of a hook type selects.
#[derive(Clone, Copy)]
enum Kind {
    Code,
    Block,
    /// An access with this `uc_mem_type`.
    Memory(MemoryEvent, u32),
    Listed(Event),
}

enum Registration {
    Emulator(HookId),
    Listed(Event),
}

#[derive(Default)]
pub(super) struct Table {
    last_handle: usize,
    handles: HashMap<usize, Vec<Registration>>,
    /// Handles increase, so each event's hooks are in the order in which they were added.
    listed: BTreeMap<(Event, usize), Hook>,
}

/// Returns the `uc_mem_type` of an access.
pub(super) fn access_type(kind: AccessKind) -> u32 {
    match kind {
        AccessKind::Read => 16,
        AccessKind::Write => 17,
        AccessKind::Fetch => 18,
    }
}

/// Returns the `uc_mem_type` of a fault.
pub(super) fn fault_type(kind: AccessKind, is_mapped: bool) -> u32 {
    match (kind, is_mapped) {
        (_, false) => access_type(kind) + 3,
        (AccessKind::Write, true) => 22,
        (AccessKind::Read, true) => 23,
        (AccessKind::Fetch, true) => 24,
    }
}

/// Decodes a `uc_hook_type`. `instruction` is called only if the type has that argument.
fn kinds(types: u32, instruction: impl Fn() -> u32) -> Result<Vec<Kind>> {
    use AccessKind::{Fetch, Read, Write};
    const READ_AFTER: u32 = 25;
    let fault = |index: usize| fault_type([Read, Write, Fetch][index % 3], index >= 3);
    require(types != 0, Status::Hook)?;
    let mut kinds = Vec::new();
    for bit in (0..32).filter(|bit| types >> bit & 1 != 0) {
        kinds.push(match bit {
            0 => Kind::Listed(Event::Interrupt),
            1 => Kind::Listed(instruction_event(instruction())?),
            2 => Kind::Code,
            3 => Kind::Block,
            4..=9 => Kind::Listed(Event::Fault(fault(bit - 4))),
            10 => Kind::Memory(MemoryEvent::BeforeRead, access_type(Read)),
            11 => Kind::Memory(MemoryEvent::BeforeWrite, access_type(Write)),
            // Unicorn accepts hooks for fetches, but never calls them.
            12 => continue,
            13 => Kind::Memory(MemoryEvent::AfterRead, READ_AFTER),
            14 => Kind::Listed(Event::InvalidInstruction),
            17 => Kind::Listed(Event::TlbFill),
            _ => return Err(Status::Hook),
        });
    }
    Ok(kinds)
}

fn instruction_event(number: u32) -> Result<Event> {
    Ok(match number {
        113 => Event::Cpuid,
        218 => Event::In,
        500 => Event::Out,
        608 => Event::Rdtsc,
        609 => Event::Rdtscp,
        699 => Event::Syscall,
        700 => Event::Sysenter,
        _ => return Err(Status::Hook),
    })
}

impl Engine {
    /// Yields the hooks of `event` that apply to `address`. They may add and remove hooks.
    pub(super) fn hooks(&self, event: Event, address: Option<u64>) -> impl Iterator<Item = Hook> {
        let mut next = 0;
        let all = std::iter::from_fn(move || {
            let table = self.hooks.borrow();
            let (&(_, handle), hook) = table
                .listed
                .range((event, next)..(event, usize::MAX))
                .next()?;
            next = handle + 1;
            Some(hook.clone())
        });
        all.filter(move |hook| address.is_none_or(|it| hook.range.contains(&it)))
    }
}

impl Active<'_, '_> {
    /// Adds a hook for each bit of `types`, and returns their handle.
    pub(crate) fn add_hook(
        &mut self,
        types: u32,
        instruction: impl Fn() -> u32,
        hook: &Hook,
    ) -> Result<usize> {
        let kinds = kinds(types, instruction)?;
        let mut table = self.engine.hooks.borrow_mut();
        table.last_handle += 1;
        let handle = table.last_handle;
        let register = |kind| match kind {
            Kind::Code | Kind::Block => Registration::Emulator(self.add_code_hook(kind, hook)),
            Kind::Memory(event, code) => {
                Registration::Emulator(self.add_memory_hook(event, code, hook))
            }
            Kind::Listed(event) => {
                table.listed.insert((event, handle), hook.clone());
                Registration::Listed(event)
            }
        };
        let registrations = kinds.into_iter().map(register).collect();
        table.handles.insert(handle, registrations);
        Ok(handle)
    }

    /// Like Unicorn, this accepts a handle that is already removed.
    pub(crate) fn remove_hook(&mut self, handle: usize) {
        let mut table = self.engine.hooks.borrow_mut();
        for registration in table.handles.remove(&handle).unwrap_or_default() {
            match registration {
                Registration::Emulator(id) => _ = self.emulator.remove_hook(id),
                Registration::Listed(event) => _ = table.listed.remove(&(event, handle)),
            }
        }
    }

    fn add_code_hook(&mut self, kind: Kind, hook: &Hook) -> HookId {
        let (engine, data, range) = (self.engine, hook.data, hook.range.clone());
        // SAFETY: this is a code or block hook.
        let function: CodeCallback = unsafe { hook.function() };
        match kind {
            Kind::Block => self.emulator.add_block_hook(range, move |emulator, it| {
                engine
                    .with(emulator)
                    .on_code(|uc| function(uc, it.address, it.size as u32, data))
            }),
            _ => self
                .emulator
                .add_instruction_hook(range, move |emulator, it| {
                    engine
                        .with(emulator)
                        .on_code(|uc| function(uc, it.address, it.size as u32, data))
                }),
        }
    }

    #[inline]
    fn on_code(&mut self, callback: impl FnOnce(&Engine)) -> Action {
        if self.engine.action() == Action::Continue {
            self.lend(callback);
            if self.end_detour() {
                self.engine.request(RESTART);
            }
        }
        self.engine.action()
    }

    fn add_memory_hook(&mut self, event: MemoryEvent, code: u32, hook: &Hook) -> HookId {
        let (engine, data, range) = (self.engine, hook.data, hook.range.clone());
        // SAFETY: this is a memory hook.
        let function: MemoryCallback = unsafe { hook.function() };
        self.emulator
            .add_memory_hook(event, range.clone(), move |emulator, access| {
                // The callback's value has 8 bytes, and only a part's first address selects it.
                let mut address = access.address;
                for part in access.bytes.chunks(8) {
                    if range.contains(&address) {
                        let (size, value) = (part.len() as u32, get(part));
                        engine.with(emulator).call_in_instruction(|uc| {
                            function(uc, code, address, size, value, data);
                        });
                    }
                    address = address.wrapping_add(8);
                }
                engine.action()
            })
    }
}
