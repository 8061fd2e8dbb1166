//! Detects out-of-bounds accesses by watching the padding around each allocated object.
//!
//! Only allocations made by watched modules are tracked. The breakpoints are set on the modules'
//! call instructions rather than on the allocator, so the kernel's own allocations cost nothing.

use std::collections::HashMap;
use std::ops::Range;

use machine::engines::DbtEngine;
use machine::x86_dbt::debug::{WatchKind, WatchedAddress, Watchpoint};
use machine::x86_dbt::{Cpu, Registers};

use crate::kernel::{Kernel, SizeArgument};
use crate::registers::{RAX, RDI, RSP};
use crate::stack::Stack;

/// The call sites at which watched modules call an allocation function.
#[derive(Debug, Default)]
pub(crate) struct AllocatorCalls {
    /// The size argument of each call, by the address of the call.
    size_arguments: HashMap<u64, SizeArgument>,
}

impl AllocatorCalls {
    /// Finds the allocator calls in the code of all watched modules.
    pub(crate) fn find(kernel: &Kernel, cpu: &Cpu) -> Self {
        let mut size_arguments = HashMap::new();
        for code in &kernel.watched {
            let length = usize::try_from(code.end - code.start).unwrap_or(0);
            let mut bytes = vec![0; length];
            let read = cpu.read_linear(code.start, &mut bytes);
            // Look for `call rel32` (opcode 0xe8) at every offset. A false match is harmless: a
            // breakpoint inside an instruction is never hit.
            let calls = bytes[..read].windows(CALL_LENGTH).zip(code.start..);
            size_arguments.extend(calls.filter_map(|(call, at)| {
                let distance = i32::from_le_bytes(*call[1..].first_chunk()?);
                let target = (at + CALL_LENGTH as u64).wrapping_add_signed(distance.into());
                let argument = kernel.allocators.get(&target)?;
                (call[0] == 0xe8).then_some((at, *argument))
            }));
        }
        Self { size_arguments }
    }

    /// Returns the breakpoint addresses before and after each call.
    pub(crate) fn breakpoints(&self) -> impl Iterator<Item = u64> {
        let calls = self.size_arguments.keys();
        calls.flat_map(|&at| [at, at + CALL_LENGTH as u64])
    }
}

/// Tracks the objects that watched modules have allocated.
#[derive(Clone, Debug, Default)]
pub(crate) struct BoundsTracker {
    /// Calls that have not returned yet.
    calls: Vec<PendingCall>,
    /// The tracked objects, oldest first.
    objects: Vec<Allocation>,
    /// Whether watchpoints are set on the padding. If not, the objects are only tracked.
    is_watched: bool,
}

#[derive(Clone, Debug)]
struct PendingCall {
    /// Return address and stack pointer, which identify the call while it lasts.
    return_site: (u64, u64),
    size: u64,
    call_site: (usize, Stack),
}

/// An allocated object.
#[derive(Clone, Debug)]
pub(crate) struct Allocation {
    pub(crate) start: u64,
    /// The requested size.
    pub(crate) size: u64,
    /// The vCPU that allocated the object, and its stack.
    pub(crate) call_site: (usize, Stack),
    /// The object's slab slot, including padding and red zones.
    slot: Range<u64>,
}

impl Allocation {
    /// Returns watchpoints for the padding before and after the object.
    fn watchpoints(&self) -> impl Iterator<Item = Watchpoint> {
        let padding = [
            self.slot.start..self.start,
            self.start + self.size..self.slot.end,
        ];
        let padding = padding.into_iter().filter(|range| !range.is_empty());
        padding.map(|range| Watchpoint {
            start: WatchedAddress::Linear(range.start),
            length: range.end - range.start,
            kind: WatchKind::ReadWrite,
        })
    }

    fn overlaps(&self, start: u64, length: u64) -> bool {
        self.slot.start < start.saturating_add(length) && start < self.slot.end
    }
}

impl BoundsTracker {
    /// Handles a breakpoint before or after a watched module's call to an allocator. After the
    /// call, returns the address of the object, its requested size and the call site.
    pub(crate) fn handle_allocator_call(
        &mut self,
        calls: &AllocatorCalls,
        cpu: &Cpu,
        vcpu: usize,
        object_size: impl FnOnce(u64) -> Option<u64>,
    ) -> Option<(u64, u64, (usize, Stack))> {
        let registers = cpu.registers();
        let Registers { rip, gpr, .. } = registers;
        let here = (rip, gpr[RSP]);
        let finished = self.calls.iter().position(|call| call.return_site == here);
        let finished = finished.map(|at| self.calls.swap_remove(at));
        if let Some(argument) = calls.size_arguments.get(&rip) {
            let size = match *argument {
                SizeArgument::Register(register) => Some(gpr[register]),
                SizeArgument::CacheObjectSize => object_size(gpr[RDI]),
            };
            if self.calls.len() == OBJECTS_MAX {
                self.calls.remove(0);
            }
            let return_site = (rip + CALL_LENGTH as u64, gpr[RSP]);
            self.calls.retain(|call| call.return_site != return_site);
            self.calls.extend(size.map(|size| PendingCall {
                return_site,
                size,
                call_site: (
                    vcpu,
                    Stack::capture(cpu, return_site.0, gpr[RSP], SHORT_STACK_WORDS),
                ),
            }));
        }
        let PendingCall {
            size, call_site, ..
        } = finished?;
        Some((gpr[RAX], size, call_site))
    }

    /// Watches the padding around an object. `slot` is its slab slot.
    pub(crate) fn add(
        &mut self,
        engine: &mut DbtEngine,
        (start, size, call_site): (u64, u64, (usize, Stack)),
        slot: Range<u64>,
    ) {
        self.remove(engine, start, size.max(1));
        if start < slot.start || start.saturating_add(size) > slot.end {
            return;
        }
        let object = Allocation {
            start,
            size,
            call_site,
            slot,
        };
        // An object that fills its slot has no padding to watch.
        if object.watchpoints().next().is_none() {
            return;
        }
        if self.objects.len() == OBJECTS_MAX {
            let oldest = self.objects[0].start;
            self.remove(engine, oldest, 1);
        }
        for watchpoint in object.watchpoints().filter(|_| self.is_watched) {
            for cpu in engine.all_processors() {
                cpu.debug_mut().add_watchpoint(watchpoint);
            }
        }
        self.objects.push(object);
    }

    /// Stops tracking the objects in this range, after a free or a call of `ksize`.
    pub(crate) fn remove(&mut self, engine: &mut DbtEngine, start: u64, length: u64) {
        let overlaps = |object: &Allocation| object.overlaps(start, length);
        while let Some(at) = self.objects.iter().position(overlaps) {
            let object = self.objects.remove(at);
            for watchpoint in object.watchpoints().filter(|_| self.is_watched) {
                for cpu in engine.all_processors() {
                    cpu.debug_mut().remove_watchpoint(&watchpoint);
                }
            }
        }
    }

    /// Returns the object whose slot overlaps this range.
    pub(crate) fn find(&self, start: u64, length: u64) -> Option<&Allocation> {
        let mut objects = self.objects.iter();
        objects.find(|object| object.overlaps(start, length))
    }

    /// Like [`find`](Self::find), but returns `None` while the padding is not watched.
    pub(crate) fn find_watched(&self, start: u64, length: u64) -> Option<&Allocation> {
        self.find(start, length).filter(|_| self.is_watched)
    }

    /// Enables or disables watching. The caller must then update the vCPUs with
    /// [`watchpoints`](Self::watchpoints).
    pub(crate) fn set_watched(&mut self, is_watched: bool) {
        self.is_watched = is_watched;
    }

    pub(crate) fn watchpoints(&self) -> impl Iterator<Item = Watchpoint> {
        let objects = self.objects.iter().filter(|_| self.is_watched);
        objects.flat_map(Allocation::watchpoints)
    }
}

/// Returns `false` for `NULL`, `ZERO_SIZE_PTR` and `ERR_PTR` values.
pub(crate) fn is_object(address: u64) -> bool {
    (4096..u64::MAX - 4095).contains(&address)
}

/// Length of a direct call instruction in bytes.
const CALL_LENGTH: usize = 5;
/// Maximum number of tracked objects. Each watched object slows down all accesses to its page.
const OBJECTS_MAX: usize = 64;
/// Number of stack words kept to identify the allocating code.
const SHORT_STACK_WORDS: u64 = 64;
