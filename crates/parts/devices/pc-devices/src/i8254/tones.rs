//! Records the tones that the speaker plays.

use super::{GATE_2, I8254, SPEAKER_DATA, tick_to_ns};

/// A tone, with its start time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Tone {
    /// Nanoseconds since the machine started.
    pub at: u64,
    /// Frequency; 0 is silence.
    pub hertz: u32,
}

/// Maximum number of recorded tones: a program that plays samples by switching the speaker would
/// otherwise fill memory.
const TONES_MAX: usize = 1 << 16;

impl I8254 {
    /// Starts to record the speaker's tones.
    pub fn listen(&mut self) {
        self.tones.get_or_insert_default();
    }

    /// Returns the tones since [`listen`](Self::listen) or the last call, 65,536 at most: each
    /// lasts until the next.
    pub fn take_tones(&mut self) -> Vec<Tone> {
        self.tones.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Records the current tone, if it has changed.
    pub(super) fn record_tone(&mut self) {
        let hertz = self.speaker_frequency();
        let at = tick_to_ns(self.tick);
        if let Some(tones) = &mut self.tones
            && tones.last().map_or(0, |tone| tone.hertz) != hertz
            && tones.len() < TONES_MAX
        {
            tones.push(Tone { at, hertz });
        }
    }

    /// Returns the current frequency: programs use a square wave of channel 2.
    fn speaker_frequency(&self) -> u32 {
        let timer = self.channels[2].state();
        let is_square = timer.control >> 1 & 3 == SQUARE_WAVE && timer.count_written;
        if !is_square || self.port_61 & (GATE_2 | SPEAKER_DATA) != GATE_2 | SPEAKER_DATA {
            return 0;
        }
        let pulses = match timer.count_register {
            0 => 0x1_0000,
            count => u32::from(count),
        };
        CLOCK / pulses
    }
}

const SQUARE_WAVE: u8 = 3;
/// Clock frequency: 105/88 MHz.
const CLOCK: u32 = 1_193_182;
