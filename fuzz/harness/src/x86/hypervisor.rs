//! The memory of a minimal hypervisor, and the check that its guest stays isolated.

use arbitrary::{Result, Unstructured};

use super::guest::{GUEST_BYTES, Mode, NEXT_RIP, initial_state};
use super::vcpu::{Model, Outcome, RAM_BYTES, Settings, Start};
use crate::damage::one_in;
use crate::image::{Image, low_bytes};

/// A bitmap of the exit reasons that occurred.
const EXITS: u64 = 0xf00;
pub(crate) const CODE: u64 = 0x1000;
const ROOT: u64 = 0x2000;
/// The VMCB or VMCS.
pub(crate) const CONTROL: u64 = 0x4000;
/// Five pages for the permission maps of ports and MSRs.
pub(crate) const MAPS: u64 = 0x5000;
/// Four nested page tables, one of each level.
pub(crate) const NESTED_ROOT: u64 = 0xa000;
/// Memory that neither the hypervisor nor its nested page tables refer to.
const SECRET: u64 = 0xe000;
const SECRET_BYTES: usize = 0x2000;
pub(crate) const GUEST: u64 = 0x1_0000;

/// A hypervisor without code, whose nested page tables map `guest` with `leaf_flags`.
pub(crate) fn new(
    u: &mut Unstructured<'_>,
    model: Model,
    guest: &Start,
    leaf_flags: u64,
) -> Result<Start> {
    let mut memory = Image::zeroed(RAM_BYTES);
    memory.set_bytes(GUEST, guest.memory.bytes(0, GUEST_BYTES));
    memory.set_bytes(MAPS, &vec![u.arbitrary()?; 0x5000]);
    for table in [
        ROOT,
        NESTED_ROOT,
        NESTED_ROOT + 0x1000,
        NESTED_ROOT + 0x2000,
    ] {
        memory.set_words(table, &[(table + 0x1000) | 7]);
    }
    memory.set_words(ROOT + 0x1000, &[0x87]);
    let mut leaves: Vec<_> = (0..16)
        .map(|page| (GUEST + (page << 12)) | leaf_flags)
        .collect();
    while one_in(u, 3)? {
        let leaf = &mut leaves[u.choose_index(16)?];
        // Changes the flags, the reserved bits, or the page within the guest.
        *leaf ^= (1_u64 << u.int_in_range(0..=27_u8)?).rotate_right(12);
    }
    memory.set_words(NESTED_ROOT + 0x3000, &leaves);
    let mut state = initial_state(model, Mode::Long, 0);
    (state.cr3, state.registers.rip, state.idtr.limit) = (ROOT, CODE, 0);
    Ok(Start {
        rewrites: Vec::new(),
        state,
        memory,
        devices: guest.devices.clone(),
        ticks: guest.ticks,
    })
}

/// Code that records the exit reason in EAX: `and eax, 0x7ff; bts [EXITS], eax`.
pub(crate) fn record_exit() -> Vec<u8> {
    [
        &b"\x25\xff\x07\x00\x00\x0f\xab\x04\x25"[..],
        &low_bytes::<4>(EXITS),
    ]
    .concat()
}

/// Code that advances the guest's RIP in RAX: `movzx eax, al; movzx eax, word [NEXT_RIP + 2*rax]`.
pub(crate) fn skip_instruction() -> Vec<u8> {
    [
        &b"\x0f\xb6\xc0\x0f\xb7\x04\x45"[..],
        &low_bytes::<4>(GUEST + NEXT_RIP),
    ]
    .concat()
}

pub(crate) fn has_exited(outcome: &Outcome, reason: u64) -> bool {
    outcome.memory.word(EXITS + reason / 64 * 8) >> (reason % 64) & 1 != 0
}

/// Runs with a secret that the guest must not overwrite, and that the outcome must not depend on.
pub(crate) fn run(model: Model, start: &mut Start, settings: Settings, secret: u8) -> Outcome {
    let secret = [secret; SECRET_BYTES];
    start.memory.set_bytes(SECRET, &secret);
    let mut outcome = model.run(start, settings);
    assert!(
        outcome.memory.bytes(SECRET, SECRET_BYTES) == secret,
        "the guest wrote to the hypervisor's memory"
    );
    outcome.memory.set_bytes(SECRET, &[0; SECRET_BYTES]);
    outcome
}
