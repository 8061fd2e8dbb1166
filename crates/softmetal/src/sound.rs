//! `--sound`: what the guest plays, as a recording: on its sound card if it has one, else on the
//! PC's speaker.

mod card;
mod speaker;

use anyhow::Result;
use machine::Board;
use machine::ac97::Ac97;
use pc_devices::I8254;

use crate::config::DeviceArgs;
use card::Card;
use speaker::Speaker;

/// A recording that is to be.
#[derive(Debug)]
pub(crate) enum Sound {
    Speaker(Speaker),
    Card(Card),
}

impl Sound {
    /// Finds out early whether it can be written, and listens.
    pub(crate) fn new(devices: &DeviceArgs, board: &mut Board) -> Result<Option<Self>> {
        linux_guests::output::can_write(devices.sound.as_ref())?;
        let Some(path) = devices.sound.clone() else {
            return Ok(None);
        };
        Ok(Some(if devices.ac97 {
            board.with_sound(Ac97::listen);
            Self::Card(Card::new(path))
        } else {
            board.with_device(I8254::listen);
            Self::Speaker(Speaker::new(path))
        }))
    }

    /// Takes what was played since the last time: a card plays more than one would keep.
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

/// Seconds of silence that a recording has at most in one place.
const SILENCE_MAX: u64 = 3_600;
