//! The sound card under a driver that writes anything and a clock that jumps.

use ::ac97::{Ac97, Ac97State};
use arbitrary::{Result, Unstructured};

use crate::Reached;
use crate::hostile_state::hostile;
use crate::memory::Memory;

const GOALS: &[&str] = &["frames played", "forged state restored"];

/// Drives a card with `data`.
pub fn ac97(data: &[u8]) -> Reached {
    Reached::collect(GOALS, data, drive)
}

fn drive(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    let memory = Memory::zeroed();
    let (mut card, mut now) = (Ac97::new(), 0_u64);
    card.listen();
    // 32 buffers of 8 samples, each with an interrupt; then start PCM output.
    memory.set_words(0, [0x8000_0008_0000_0100; 32]);
    card.write_bus_master(0x2c, &[2, 0, 0, 0]);
    card.write_bus_master(0x15, &[31]);
    card.write_bus_master(0x1b, &[0x1d]);
    let mut has_forged = false;
    while !u.is_empty() {
        let mut bytes = [0; 8];
        let length = u.int_in_range(0..=8)?;
        u.fill_buffer(&mut bytes[..length])?;
        let data = &mut bytes[..length];
        match u.int_in_range(0..=6)? {
            0 => card.write_mixer(u.int_in_range(0..=0x100)?, data),
            1 | 2 => card.write_bus_master(u.int_in_range(0..=0x40)?, data),
            3 => card.read_mixer(u.int_in_range(0..=0x100)?, data),
            4 => card.read_bus_master(u.int_in_range(0..=0x40)?, data),
            5 => memory.set_bytes(u.int_in_range(0..=0x200)?, data),
            _ => now = now.saturating_add(u.arbitrary::<u64>()? >> u.int_in_range(0..=63)?),
        }
        card.advance(now, &*memory);
        if let Some(deadline) = card.next_deadline() {
            assert!(deadline >= now, "what is due is done");
        }
        for played in card.take_played() {
            assert!(!played.frames.is_empty() && played.at <= now);
            reached.add("frames played", true);
        }
        // Forging is slow, so an input does it once.
        if !has_forged && u.ratio(1, 16)? {
            has_forged = true;
            let own = card.state();
            let forged: Option<Ac97State> = hostile(u, &own)?;
            card.restore(own).expect("its own state");
            if let Some(forged) = forged {
                reached.add("forged state restored", card.restore(forged).is_ok());
            }
        }
    }
    Ok(())
}
