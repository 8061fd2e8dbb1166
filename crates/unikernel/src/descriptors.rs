//! The GDT, the IDT and a dedicated interrupt stack. The interrupted stack cannot be used: it may
//! have caused the fault, and its red zone holds live values.
#![expect(unsafe_code, reason = "tables that the processor reads")]

use core::cell::UnsafeCell;

use crate::processor::{TablePointer, load_gates, load_segments};

/// Loads the GDT, the TSS and the IDT.
pub(crate) fn install() {
    let tables = TABLES.0.get();
    // SAFETY: called once, before there are other references.
    let tables = unsafe { &mut *tables };
    let stack_end = STACK.0.get().wrapping_add(1);
    tables.task.stacks[0] = Split::of(stack_end as u64);
    #[cfg(feature = "linux")]
    {
        let stack_end = SECOND_STACK.0.get().wrapping_add(1);
        tables.task.stacks[1] = Split::of(stack_end as u64);
    }
    let task = &raw const tables.task as u64;
    tables.segments = [
        0,
        CODE,
        DATA,
        (task & 0xff_ffff) << 16 | (task >> 24 & 0xff) << 56 | TASK,
        task >> 32,
    ];
    let segments = TablePointer {
        limit: size_of_val(&tables.segments) as u16 - 1,
        base: tables.segments.as_ptr() as u64,
    };
    let gates = TablePointer {
        limit: size_of_val(&tables.gates) as u16 - 1,
        base: tables.gates.as_ptr() as u64,
    };
    // SAFETY: both tables are static, and the selectors match those of the boot code.
    unsafe { load_segments(&segments, TASK_SELECTOR) };
    // SAFETY: gates without an entry are not present, and cause a fault.
    unsafe { load_gates(&gates) };
}

/// Sets the gates from `vector` on to consecutive entry points of [`ENTRY`] bytes each.
///
/// # Safety
///
/// There must be `count` entry points, each of which can handle an interrupt with the processor's
/// frame on the tables' stack.
pub(crate) unsafe fn lead(vector: usize, count: usize, entries: *const u8) {
    for index in 0..count {
        set_gate(vector + index, entries.wrapping_add(index * ENTRY), 0);
    }
}

/// Sets the gate of a vector to an entry point with a stack of its own, as it can interrupt the
/// others.
///
/// # Safety
///
/// As with [`lead`].
#[cfg(feature = "linux")]
pub(crate) unsafe fn lead_apart(vector: usize, entry: *const u8) {
    set_gate(vector, entry, 1);
}

/// Sets an IDT entry; `stack` selects its interrupt stack.
fn set_gate(vector: usize, entry: *const u8, stack: u64) {
    let at = entry as u64;
    let gate = [
        at & 0xffff | (at >> 16 & 0xffff) << 48 | (GATE + (stack << 32)) | CODE_SELECTOR << 16,
        at >> 32,
    ];
    // SAFETY: only the processor reads the IDT, and not before the caller enables the interrupts.
    unsafe { (*TABLES.0.get()).gates[vector] = gate };
}

#[repr(C)]
struct Tables {
    segments: [u64; 5],
    gates: [[u64; 2]; VECTORS],
    task: TaskState,
}

/// The 64-bit task state segment (TSS). SDM volume 3, figure 9-11.
#[repr(C)]
struct TaskState {
    reserved: u32,
    privileged_stacks: [Split; 4],
    /// The stacks to which gates refer.
    stacks: [Split; 7],
    reserved_too: [u16; 5],
    port_map: u16,
}

/// An address that is not aligned to 8 bytes.
#[repr(C)]
#[derive(Clone, Copy)]
struct Split(u32, u32);

impl Split {
    fn of(address: u64) -> Self {
        Self(address as u32, (address >> 32) as u32)
    }
}

struct Shared<T>(UnsafeCell<T>);

// SAFETY: there is one processor, and each function documents when it writes.
unsafe impl<T> Sync for Shared<T> {}

static TABLES: Shared<Tables> = Shared(UnsafeCell::new(Tables {
    segments: [0; 5],
    gates: [[0; 2]; VECTORS],
    task: TaskState {
        reserved: 0,
        privileged_stacks: [Split(0, 0); 4],
        stacks: [Split(0, 0); 7],
        reserved_too: [0; 5],
        port_map: 0,
    },
}));

#[repr(align(16))]
#[expect(dead_code, reason = "the processor writes there")]
struct Stack([u8; 8192]);

static STACK: Shared<Stack> = Shared(UnsafeCell::new(Stack([0; 8192])));
#[cfg(feature = "linux")]
static SECOND_STACK: Shared<Stack> = Shared(UnsafeCell::new(Stack([0; 8192])));

/// Bytes from one entry to the next.
pub(crate) const ENTRY: usize = 16;
/// The number of IDT vectors: 32 for exceptions, and 16 for devices.
const VECTORS: usize = 48;
const CODE_SELECTOR: u64 = 0x08;
const TASK_SELECTOR: u16 = 0x18;
// Descriptors. SDM volume 3, 3.4.5, 7.14.1 and 9.2.3.
const CODE: u64 = 0x00af_9b00_0000_ffff;
const DATA: u64 = 0x00cf_9300_0000_ffff;
/// The descriptor of an available TSS of 104 bytes.
const TASK: u64 = 0x0000_8900_0000_0067;
/// An interrupt gate that uses the first interrupt stack of the TSS.
const GATE: u64 = 0x0000_8e01_0000_0000;
