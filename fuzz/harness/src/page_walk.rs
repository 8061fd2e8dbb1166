//! Walks damaged page tables of each x86 format. Every path through the walker must agree with the
//! reference model.

use arbitrary::{Result, Unstructured};
use guest_paging::SearchedMemory;
use guest_paging::model::arena::{self, REGIONS, Random};
use guest_paging::model::rules::{Image, Outcome, WalkRequest};
use guest_paging::vm_memory::GuestMemoryMmap;
use guest_paging::x86::{self, Access, Pdptes};

use crate::Reached;
use crate::damage::rarely_damaged;
use crate::hostile_tables::any_address;
use crate::memory::keep_heap;

const GOALS: &[&str] = &[
    "small page",
    "large page",
    "page fault",
    "table outside RAM",
    "non-canonical address",
];

/// CR4, EFER and a generator of mostly valid entries.
type Format = (u64, u64, fn(&mut Random) -> u64);
const FORMATS: [Format; 4] = [
    (0x20, 0x400, arena::entry_64),
    (0x1020, 0x400, arena::entry_64),
    (0x20, 0, arena::entry_pae),
    (0, 0, arena::entries_32),
];

thread_local! {
    static MEMORY: GuestMemoryMmap = {
        keep_heap();
        arena::memory(&arena::image(&mut Random(0), |_| 0))
    };
}

/// Reads a processor, its page tables and accesses from `data`.
pub fn page_walk(data: &[u8]) -> Reached {
    Reached::collect(GOALS, data, walk_all)
}

fn walk_all(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    let random = &mut Random(u.arbitrary()?);
    let (cr4, efer, entry) = *u.choose(&FORMATS)?;
    let processor = arena::processor(random);
    let mut registers = arena::registers(random, cr4, efer);
    let mut image = Image(Vec::new());
    for (base, size) in REGIONS {
        let mut bytes = Vec::with_capacity(size);
        while bytes.len() < size {
            let entries = rarely_damaged(u, [(); 2].map(|()| entry(random)))?;
            bytes.extend(entries.map(u64::to_le_bytes).as_flattened().repeat(256));
        }
        image.0.push((base, bytes));
    }
    arena::plant_pdptes(random, &mut image, registers.cr3 & !31, u64::MAX);
    let memory = MEMORY.with(Clone::clone);
    if u.arbitrary()? {
        arena::store(&memory, &image);
        let loaded = x86::load_pdptes(&SearchedMemory(&memory), &processor, registers.cr3);
        registers.pdptes = Pdptes::Latched(rarely_damaged(u, loaded.unwrap_or_default())?);
    }
    [registers.cr0, registers.cr3, registers.cr4, registers.efer] = rarely_damaged(
        u,
        [registers.cr0, registers.cr3, registers.cr4, registers.efer],
    )?;
    for _ in 0..u.int_in_range(1..=4_u8)? {
        let request = WalkRequest {
            processor,
            registers,
            gva: any_address(u)?,
            access: *u.choose(&Access::ALL)?,
            marking: u.arbitrary()?,
        };
        let goal = match arena::compare(&memory, &mut image, &request) {
            Outcome::Mapped(page) if page.size == 4096 => "small page",
            Outcome::Mapped(_) => "large page",
            Outcome::PageFault { .. } => "page fault",
            Outcome::NonCanonical => "non-canonical address",
            Outcome::Absent { .. } => "table outside RAM",
        };
        reached.add(goal, true);
    }
    Ok(())
}
