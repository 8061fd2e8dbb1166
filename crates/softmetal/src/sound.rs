//! `--sound`: records the sound card, or else the PC speaker.

mod card;
mod speaker;

use anyhow::Result;
use machine::Board;
use machine::devices::ac97::Ac97;
use pc_devices::I8254;

use crate::description::DeviceSet;
use card::Card;
use speaker::Speaker;

/// An audio recording in progress.
#[derive(Debug)]
pub(crate) enum Sound {
    Speaker(Speaker),
    Card(Card),
}

impl Sound {
    /// Starts recording. Fails early if the file is not writable.
    pub(crate) fn new(devices: &DeviceSet, board: &mut Board) -> Result<Option<Self>> {
        linux_guests::output::can_write(devices.sound.as_ref())?;
        let Some(path) = devices.sound.clone() else {
            return Ok(None);
        };
        Ok(Some(if devices.has_ac97 {
            board.with_sound(Ac97::listen);
            Self::Card(Card::new(path))
        } else {
            board.with_device(I8254::listen);
            Self::Speaker(Speaker::new(path))
        }))
    }

    /// Drains the sound card's samples, which are too many to buffer until the end.
    pub(crate) fn capture(&mut self, board: &mut Board) {
        if let Self::Card(card) = self {
            card.capture(&board.take_played());
        }
    }

    /// Ends the recording.
    pub(crate) fn write(&mut self, board: &mut Board) -> Result<()> {
        self.capture(board);
        match self {
            Self::Speaker(speaker) => speaker.write(board),
            Self::Card(card) => card.finish(),
        }
    }
}

/// The longest recorded silence, in seconds.
const SILENCE_MAX: u64 = 3_600;
