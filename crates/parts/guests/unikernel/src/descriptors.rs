//! The GDT, the IDT and a dedicated interrupt stack.
//!
//! Handlers cannot start on the interrupted stack. That stack may have caused the fault, and its
//! red zone holds live values.
#![expect(unsafe_code, reason = "tables that the processor reads")]

use core::cell::UnsafeCell;

use crate::processor::{TablePointer, load_gdt, load_idt};

/// Loads the GDT, the TSS and the IDT.
pub(crate) fn install() {
    let tables = TABLES.0.get();
    // SAFETY: called once, before there are other references.
    let tables = unsafe { &mut *tables };
    let stack_end = STACK.0.get().wrapping_add(1);
    tables.tss.stacks[0] = UnalignedAddress::new(stack_end as u64);
    #[cfg(feature = "linux")]
    {
        let stack_end = SECOND_STACK.0.get().wrapping_add(1);
        tables.tss.stacks[1] = UnalignedAddress::new(stack_end as u64);
    }
    let tss = &raw const tables.tss as u64;
    tables.gdt = [
        0,
        CODE_DESCRIPTOR,
        DATA_DESCRIPTOR,
        (tss & 0xff_ffff) << 16 | (tss >> 24 & 0xff) << 56 | TSS_DESCRIPTOR,
        tss >> 32,
    ];
    let gdt = TablePointer {
        limit: size_of_val(&tables.gdt) as u16 - 1,
        base: tables.gdt.as_ptr() as u64,
    };
    let idt = TablePointer {
        limit: size_of_val(&tables.idt) as u16 - 1,
        base: tables.idt.as_ptr() as u64,
    };
    // SAFETY: both tables are static, and the selectors match those of the boot code.
    unsafe { load_gdt(&gdt, TASK_SELECTOR) };
    // SAFETY: the table is static. Gates without an entry are not present, and cause a fault.
    unsafe { load_idt(&idt) };
}

/// Points `count` IDT gates, starting at `vector`, to consecutive entry stubs of [`STUB_SIZE`]
/// bytes each.
///
/// # Safety
///
/// `entries` must point to `count` stubs. Each stub must be able to handle an interrupt whose frame
/// the CPU has pushed on the IST stack.
pub(crate) unsafe fn install_handlers(vector: usize, count: usize, entries: *const u8) {
    for index in 0..count {
        set_gate(vector + index, entries.wrapping_add(index * STUB_SIZE), 0);
    }
}

/// Installs a handler on the second IST stack, so that it can interrupt other handlers.
///
/// # Safety
///
/// See [`install_handlers`].
#[cfg(feature = "linux")]
pub(crate) unsafe fn install_nested_handler(vector: usize, entry: *const u8) {
    set_gate(vector, entry, 1);
}

/// Sets an IDT entry; `stack` selects its interrupt stack.
fn set_gate(vector: usize, entry: *const u8, stack: u64) {
    let at = entry as u64;
    let gate = [
        at & 0xffff
            | (at >> 16 & 0xffff) << 48
            | (INTERRUPT_GATE + (stack << 32))
            | CODE_SELECTOR << 16,
        at >> 32,
    ];
    // SAFETY: only the processor reads the IDT, and not this gate during the write: the write
    // cannot fault, and the gates of interrupts are set before these are enabled.
    unsafe { (*TABLES.0.get()).idt[vector] = gate };
}

#[repr(C)]
struct Tables {
    gdt: [u64; 5],
    idt: [[u64; 2]; VECTORS],
    tss: TaskState,
}

/// The 64-bit task state segment (TSS). SDM volume 3, figure 9-11.
#[repr(C)]
struct TaskState {
    reserved: u32,
    privileged_stacks: [UnalignedAddress; 4],
    /// The interrupt stack table (IST).
    stacks: [UnalignedAddress; 7],
    reserved2: [u16; 5],
    io_map_base: u16,
}

/// A 64-bit address stored as two halves, because TSS fields are only 4-byte aligned.
#[repr(C)]
#[derive(Clone, Copy)]
struct UnalignedAddress(u32, u32);

impl UnalignedAddress {
    fn new(address: u64) -> Self {
        Self(address as u32, (address >> 32) as u32)
    }
}

struct SyncCell<T>(UnsafeCell<T>);

// SAFETY: there is only one CPU, and each write to the contents has its own safety comment that
// explains why no other access overlaps it.
unsafe impl<T> Sync for SyncCell<T> {}

static TABLES: SyncCell<Tables> = SyncCell(UnsafeCell::new(Tables {
    gdt: [0; 5],
    idt: [[0; 2]; VECTORS],
    tss: TaskState {
        reserved: 0,
        privileged_stacks: [UnalignedAddress(0, 0); 4],
        stacks: [UnalignedAddress(0, 0); 7],
        reserved2: [0; 5],
        io_map_base: 0,
    },
}));

#[repr(align(16))]
#[expect(dead_code, reason = "the processor writes there")]
struct Stack([u8; 8192]);

static STACK: SyncCell<Stack> = SyncCell(UnsafeCell::new(Stack([0; 8192])));
#[cfg(feature = "linux")]
static SECOND_STACK: SyncCell<Stack> = SyncCell(UnsafeCell::new(Stack([0; 8192])));

/// The size of each interrupt entry stub in bytes.
pub(crate) const STUB_SIZE: usize = 16;
/// The number of IDT vectors: 32 for exceptions, and 16 for devices.
const VECTORS: usize = 48;
const CODE_SELECTOR: u64 = 0x08;
const TASK_SELECTOR: u16 = 0x18;
// Descriptors. SDM volume 3, 3.4.5, 7.14.1 and 9.2.3.
const CODE_DESCRIPTOR: u64 = 0x00af_9b00_0000_ffff;
const DATA_DESCRIPTOR: u64 = 0x00cf_9300_0000_ffff;
/// The descriptor of an available TSS of 104 bytes.
const TSS_DESCRIPTOR: u64 = 0x0000_8900_0000_0067;
/// An interrupt gate that uses the first interrupt stack of the TSS.
const INTERRUPT_GATE: u64 = 0x0000_8e01_0000_0000;
