//! Sends the hypercalls of a paravirtual guest. Frame types and reference counts must match the
//! page tables, so that no table is ever mapped writable.

use arbitrary::{Result, Unstructured};
use guest_paging::direct::{Direct, FrameType, Update};
use guest_paging::{Hpa, PinnedMemory};

use crate::Reached;
use crate::damage::rarely_damaged;
use crate::memory::Memory;

const GOALS: &[&str] = &[
    "entry updated",
    "table pinned",
    "root loaded",
    "hypercall refused",
];
/// The guest's frames begin at 1.
const FRAMES: u32 = 10;

/// Reads hypercalls and guest writes from `data`.
pub fn direct_paging(data: &[u8]) -> Reached {
    Reached::collect(GOALS, data, run)
}

fn run(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    let memory = Memory::zeroed();
    for frame in 1..=4 {
        memory.set_words(frame << 12, [(frame + 1) << 12 | 7]);
    }
    let pinned = PinnedMemory::new(&*memory).expect("one aligned region");
    let mut direct = Direct::new(1, FRAMES, 256..512, || {});
    direct.load_root(&pinned, 1).expect("valid tables");
    for _ in 0..u.int_in_range(1..=24_u8)? {
        let frames = 0..=u64::from(FRAMES) + 1;
        let frame = u.int_in_range(frames.clone())?;
        let at = frame << 12 | u.choose(&[0, 8, 16, 0x800])?;
        let entry = u.int_in_range(frames)? << 12 | u.choose(&[7, 5, 0])?;
        let [number, address, entry] = rarely_damaged(u, [frame, at, entry])?;
        match u.int_in_range(0..=7_u8)? {
            0 => reached.add("root loaded", direct.load_root(&pinned, number).is_ok()),
            1 => reached.add(
                "table pinned",
                direct.pin(&pinned, number, u.int_in_range(1..=4)?).is_ok(),
            ),
            2 => drop(direct.unpin(&pinned, number)),
            3 if !matches!(direct.frame_type(frame), FrameType::Table(_)) => {
                memory.set_words(at, [entry]);
            }
            _ => reached.add(
                "entry updated",
                direct
                    .mmu_update(
                        &pinned,
                        &[Update {
                            at: Hpa(address),
                            entry,
                        }],
                    )
                    .is_ok(),
            ),
        }
    }
    assert_eq!(direct.check(&pinned), Ok(()));
    reached.add("hypercall refused", direct.counters().refusals);
    Ok(())
}
