//! Changes page tables behind a TLB. After any invalidation that covers an address, the TLB must
//! agree with a walk.

use arbitrary::{Result, Unstructured};
use guest_paging::tlb::{Invept, Invpcid, Invvpid, Tag, Tlb, TlbSize};
use guest_paging::x86::{self, Access, Context, Processor, Registers, Vendor};
use guest_paging::{Gva, PinnedMemory};

use crate::Reached;
use crate::damage::{damaged, one_in};
use crate::hostile_tables::{near, tables};

const GOALS: &[&str] = &["TLB hit", "shortened walk"];
const TAG: Tag = Tag {
    vpid: 1,
    pcid: 2,
    nested_root: 0x3000,
};
const ADDRESSES: [u64; 6] = [0, 0x1234, 0x2000, 0x20_1000, 0x4000_0000, 0x4020_1000];

/// Reads page tables, accesses, changes and invalidations from `data`.
pub fn paging_tlb(data: &[u8]) -> Reached {
    Reached::collect(GOALS, data, run)
}

fn run(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    let (cr4, efer) = *u.choose(&[(0x20, 0xc00), (0x1020, 0xc00), (0x10, 0)])?;
    let processor = Processor {
        vendor: Vendor::Intel,
        maxphyaddr: 40,
        gib_pages: true,
        pse36: true,
    };
    let context = Context::new(
        &processor,
        &Registers {
            cr0: 0x8001_0001,
            cr3: near(u)?,
            cr4,
            efer,
            ..Registers::default()
        },
    );
    let mut tlb = Tlb::new(TlbSize {
        sets: 2,
        ways: u.int_in_range(0..=2)?,
        structure_entries: u.int_in_range(0..=2)?,
    });
    let memory = tables(u, 7)?;
    let pinned = PinnedMemory::new(&*memory).expect("one aligned region");
    let mut may_be_stale = false;
    while !u.is_empty() {
        let (gva, access) = (Gva(*u.choose(&ADDRESSES)?), *u.choose(&Access::ALL)?);
        if one_in(u, 16)? {
            let at = u.int_in_range(0..=15)? << 12 | u.int_in_range(0..=1)? << 3;
            memory.set_words(at, [damaged(u, memory.word(at))?]);
            may_be_stale = true;
        }
        if may_be_stale {
            may_be_stale = !invalidate(u, &mut tlb, gva)?;
        }
        let expected = x86::probe(&pinned, &context, gva, access, &mut ());
        let found = tlb.translate(&pinned, &context, TAG, gva, access, &mut ());
        assert_eq!(
            found.map(|page| (page.gpa, page.size)),
            expected.map(|page| (page.gpa, page.size))
        );
        assert_eq!(tlb.lookup(Tag { vpid: 2, ..TAG }, gva), None);
    }
    reached.add("TLB hit", tlb.counters().hits);
    reached.add("shortened walk", tlb.counters().short_walks);
    Ok(())
}

/// Invalidates `gva`. Returns whether that included all other addresses.
fn invalidate(u: &mut Unstructured<'_>, tlb: &mut Tlb, gva: Gva) -> Result<bool> {
    let kind = u.int_in_range(0..=6_u8)?;
    match kind {
        0 => tlb.invlpg(TAG, gva),
        1 => tlb.invlpga(gva, TAG.vpid),
        2 => tlb.invpcid(TAG, Invpcid::Address(TAG.pcid, gva)),
        3 => tlb.load_cr3(TAG),
        4 => tlb.invpcid(
            TAG,
            *u.choose(&[Invpcid::AllContexts, Invpcid::AllExceptGlobals])?,
        ),
        5 => tlb.invvpid(*u.choose(&[
            Invvpid::AllContexts,
            Invvpid::SingleContext(TAG.vpid),
            Invvpid::SingleExceptGlobals(TAG.vpid),
        ])?),
        _ => tlb.invept(*u.choose(&[Invept::AllContexts, Invept::SingleContext(TAG.nested_root)])?),
    }
    Ok(kind >= 3)
}
