//! Decodes the hypercalls of a paravirtual guest. Numbers and structures are from Xen's public
//! headers (`xen/include/public/xen.h`).

use machine::x86_dbt::Cpu;

pub(crate) const MMU_UPDATE: u64 = 1;
pub(crate) const MULTICALL: u64 = 13;
const UPDATE_VA_MAPPING: u64 = 14;
const MMUEXT_OP: u64 = 26;
pub(crate) const IRET: u64 = 23;

/// A hypercall, either direct or from the list of a multicall.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Call {
    pub(crate) number: u64,
    /// Whether the hypercall was part of a multicall.
    pub(crate) is_listed: bool,
    /// Number of updates, operations, or calls in a list.
    pub(crate) entries: u64,
    /// The requests that affect page tables.
    pub(crate) requests: Vec<Request>,
}

/// A request that affects page tables. Frame numbers are those of the machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Request {
    /// Update the entry at this address.
    Update { at: u64, entry: u64 },
    /// Update the last-level entry of a linear address.
    UpdateOf { linear: u64, entry: u64 },
    /// Pin the frame as a table of this level.
    Pin { frame: u64, level: u8 },
    /// Unpin the frame.
    Unpin(u64),
    /// Load a new root, for the kernel's address space.
    Load(u64),
}

impl Request {
    /// Returns whether the request changes an entry.
    pub(crate) fn is_update(self) -> bool {
        matches!(self, Self::Update { .. } | Self::UpdateOf { .. })
    }
}

/// Reads hypercalls from registers and memory.
#[derive(Debug, Default)]
pub(crate) struct Reader {
    /// Start and end of the last multicall list.
    list: (u64, u64),
}

/// Bit 31 of a count: Xen continues a hypercall that was interrupted.
const PREEMPTED: u64 = 1 << 31;
/// More entries than a guest would ever pass in one call.
const ENTRIES_MAX: u64 = 1 << 16;

impl Reader {
    /// The hypercall that `cpu` is about to make, with the calls in its list. Empty if the guest
    /// repeats a call that Xen has interrupted, because it has already been reported.
    pub(crate) fn read(&mut self, cpu: &Cpu) -> Vec<Call> {
        let gpr = cpu.registers().gpr;
        // RDI, RSI, RDX.
        let arguments = [gpr[7], gpr[6], gpr[2]];
        if gpr[0] != MULTICALL {
            return call(cpu, gpr[0], arguments, false).into_iter().collect();
        }
        let [list, count, _] = arguments;
        let count = count.min(ENTRIES_MAX);
        let end = list.wrapping_add(count * 64);
        let before = std::mem::replace(&mut self.list, (list, end));
        // The first of the remaining calls may also have been started already.
        let [_, _, _, first] = words::<4>(cpu, list);
        if before.1 == end && (before.0 < list || first & PREEMPTED != 0 && first >> 32 == 0) {
            return Vec::new();
        }
        let mut calls = vec![Call {
            number: MULTICALL,
            is_listed: false,
            entries: count,
            requests: Vec::new(),
        }];
        for entry in (0..count).map(|n| list.wrapping_add(n * 64)) {
            // op, result, args[6].
            let [number, _, arguments @ ..] = words::<5>(cpu, entry);
            calls.extend(call(cpu, number, arguments, true));
        }
        calls
    }
}

fn call(cpu: &Cpu, number: u64, arguments: [u64; 3], is_listed: bool) -> Option<Call> {
    let [first, second, _] = arguments;
    let mut requests = Vec::new();
    let entries = match number {
        MMU_UPDATE | MMUEXT_OP if second & PREEMPTED != 0 => return None,
        MMU_UPDATE => {
            let count = second.min(ENTRIES_MAX);
            let updates = (0..count).map(|n| words::<2>(cpu, first.wrapping_add(n * 16)));
            requests.extend(updates.filter_map(update));
            count
        }
        MMUEXT_OP => {
            let count = second.min(ENTRIES_MAX);
            let operations = (0..count).map(|n| words::<2>(cpu, first.wrapping_add(n * 24)));
            requests.extend(operations.filter_map(operation));
            count
        }
        UPDATE_VA_MAPPING => {
            let (linear, entry) = (first, second);
            requests.push(Request::UpdateOf { linear, entry });
            1
        }
        _ => 0,
    };
    Some(Call {
        number,
        is_listed,
        entries,
        requests,
    })
}

/// `struct mmu_update`: the two lowest bits of the address select what is updated.
fn update([pointer, entry]: [u64; 2]) -> Option<Request> {
    const MACHPHYS: u64 = 1;
    let at = pointer & !3;
    (pointer & 3 != MACHPHYS).then_some(Request::Update { at, entry })
}

/// `struct mmuext_op`.
fn operation([command, frame]: [u64; 2]) -> Option<Request> {
    Some(match command & 0xffff_ffff {
        0 => Request::Pin { frame, level: 1 },
        1 => Request::Pin { frame, level: 2 },
        2 => Request::Pin { frame, level: 3 },
        3 => Request::Pin { frame, level: 4 },
        4 => Request::Unpin(frame),
        5 => Request::Load(frame),
        _ => return None,
    })
}

/// Reads words from the guest's memory; 0 if there is none.
fn words<const N: usize>(cpu: &Cpu, linear: u64) -> [u64; N] {
    std::array::from_fn(|n| {
        let mut bytes = [0; 8];
        cpu.read_linear(linear.wrapping_add(8 * n as u64), &mut bytes);
        u64::from_le_bytes(bytes)
    })
}

/// The name of a hypercall in Xen's headers.
pub(crate) fn name(number: u64) -> String {
    let known = NAMES.iter().find(|(known, _)| *known == number);
    known.map_or_else(
        || format!("hypercall {number}"),
        |(_, name)| (*name).to_owned(),
    )
}

const NAMES: [(u64, &str); 24] = [
    (0, "set_trap_table"),
    (MMU_UPDATE, "mmu_update"),
    (2, "set_gdt"),
    (3, "stack_switch"),
    (5, "fpu_taskswitch"),
    (7, "platform_op"),
    (8, "set_debugreg"),
    (10, "update_descriptor"),
    (12, "memory_op"),
    (MULTICALL, "multicall"),
    (UPDATE_VA_MAPPING, "update_va_mapping"),
    (15, "set_timer_op"),
    (17, "xen_version"),
    (18, "console_io"),
    (20, "grant_table_op"),
    (21, "vm_assist"),
    (IRET, "iret"),
    (24, "vcpu_op"),
    (25, "set_segment_base"),
    (MMUEXT_OP, "mmuext_op"),
    (29, "sched_op"),
    (32, "event_channel_op"),
    (33, "physdev_op"),
    (35, "sysctl"),
];
