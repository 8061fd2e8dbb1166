//! Compares the time of a 4-level page walk with Unicorn's, which is QEMU's walker, and with that
//! of the `x86_64` crate, which checks neither permissions nor the bounds of memory. Unicorn runs
//! only with its feature.

use std::hint::black_box;

use cpu_time::{median, thread_time};
use guest_paging::x86::{
    self, Access, AccessKind, Context, Privilege, Processor, Registers, Vendor,
};
use guest_paging::{Gva, PinnedMemory};
#[cfg(feature = "unicorn")]
use unicorn_engine::{Arch, Mode, Prot, RegisterX86, Unicorn};
use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use x86_64::VirtAddr;
use x86_64::structures::paging::{OffsetPageTable, Translate};

const WALKS: u64 = 1 << 17;
const ROUNDS: usize = 21;
const CR0_PG_PE: u64 = 1 << 31 | 1;
const CR4_PAE: u64 = 1 << 5;
const EFER_LMA_LME: u64 = 1 << 10 | 1 << 8;
/// Present, writable, accessed and dirty, so that a walk writes nothing.
const FLAGS: u64 = 0x63;
/// Physical minus virtual address.
const OFFSET: u64 = 1 << 36;

#[derive(Clone)]
#[repr(C, align(4096))]
struct Table([u64; 512]);

fn main() {
    println!("ns per walk, medians of {ROUNDS} alternating rounds");
    for gib in [1, 16] {
        let mut costs = Vec::new();
        for (name, mut times) in ["ours", "Unicorn", "x86_64"].into_iter().zip(compare(gib)) {
            if !times.is_empty() {
                costs.push(format!("{name} {:.1}", median(&mut times)));
            }
        }
        println!("{gib} GiB mapped: {}", costs.join(", "));
    }
}

/// Tables that map `gib` GiB in 4 KiB pages. The PML4 comes first, then each lower level.
fn tables(gib: usize) -> Vec<Table> {
    let mut tables = Vec::new();
    for (level, entries) in [(4, 1), (3, gib), (2, gib << 9), (1, gib << 18)] {
        let first = tables.len();
        tables.resize(first + entries.div_ceil(512), Table([0; 512]));
        let target = if level == 1 {
            OFFSET
        } else {
            4096 * tables.len() as u64
        };
        for index in 0..entries {
            tables[first + index / 512].0[index % 512] = (target + 4096 * index as u64) | FLAGS;
        }
    }
    tables
}

#[cfg(feature = "unicorn")]
fn unicorn(memory: &[u8]) -> Unicorn<'static, ()> {
    let mut unicorn = Unicorn::new(Arch::X86, Mode::MODE_64).unwrap();
    unicorn.mem_map(0, memory.len() as u64, Prot::ALL).unwrap();
    unicorn.mem_write(0, memory).unwrap();
    let efer = [0xc000_0080, EFER_LMA_LME].map(u64::to_le_bytes);
    unicorn
        .reg_write_long(RegisterX86::MSR, efer.as_flattened())
        .unwrap();
    unicorn.reg_write(RegisterX86::CR4, CR4_PAE).unwrap();
    unicorn.reg_write(RegisterX86::CR0, CR0_PG_PE).unwrap();
    unicorn
}

/// Each walker has its own copy of the tables, so that none warms the caches for another.
fn compare(gib: usize) -> [Vec<f64>; 3] {
    let mut tables = tables(gib);
    let bytes: Vec<u8> = tables
        .iter()
        .flat_map(|table| table.0)
        .flat_map(u64::to_le_bytes)
        .collect();
    #[cfg(feature = "unicorn")]
    let mut unicorn = unicorn(&bytes);

    let memory = GuestMemoryMmap::<()>::from_ranges(&[(GuestAddress(0), bytes.len())]).unwrap();
    memory.write_slice(&bytes, GuestAddress(0)).unwrap();
    let memory = PinnedMemory::new(&memory).unwrap();
    let processor = Processor {
        vendor: Vendor::Intel,
        maxphyaddr: 40,
        gib_pages: true,
        pse36: true,
    };
    let registers = Registers {
        cr0: CR0_PG_PE,
        cr4: CR4_PAE,
        efer: EFER_LMA_LME,
        ..Registers::default()
    };
    // A VMM learns the paging mode at run time.
    let context = black_box(Context::new(&processor, &registers));
    let access = Access::new(AccessKind::Read, Privilege::Supervisor);

    let base = tables.as_mut_ptr();
    // SAFETY: `Table` has the layout of `PageTable`. Each table that an entry references is at that
    // offset in `tables`, which nothing else uses from here on.
    let unchecked = unsafe { OffsetPageTable::new(&mut *base.cast(), VirtAddr::from_ptr(base)) };

    let mut times: [Vec<f64>; 3] = Default::default();
    for _ in 0..ROUNDS {
        times[0].push(time(gib, |gva| {
            x86::walk(&memory, &context, Gva(gva), access, &mut ())
                .unwrap()
                .gpa
                .0
        }));
        #[cfg(feature = "unicorn")]
        times[1].push(time(gib, |gva| {
            unicorn.vmem_translate(gva, Prot::READ).unwrap()
        }));
        times[2].push(time(gib, |gva| {
            unchecked
                .translate_addr(VirtAddr::new(gva))
                .unwrap()
                .as_u64()
        }));
    }
    times
}

/// Nanoseconds to translate one of many scattered addresses. `gib` is a power of two.
fn time(gib: usize, mut translate: impl FnMut(u64) -> u64) -> f64 {
    let mask = ((gib as u64) << 30) - 4096;
    let start = thread_time();
    for walk in 0..WALKS {
        let gva = walk.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 24 & mask;
        assert_eq!(translate(gva), gva + OFFSET);
    }
    (thread_time() - start) * 1e9 / WALKS as f64
}
