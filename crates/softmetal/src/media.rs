//! What the guest shows and plays, for the files that are to have it.

use anyhow::Result;
use machine::Board;
use machine::kernel::Ram;

use crate::args::Args;
use crate::screen::Picture;
use crate::sound::Sound;
use crate::streams::Reports;

/// A picture and a recording, if they are wanted.
#[derive(Debug)]
pub(crate) struct Media {
    picture: Option<Picture>,
    sound: Option<Sound>,
}

impl Media {
    /// Finds out early whether they can be written.
    pub(crate) fn new(
        args: &Args,
        ram: &Ram,
        board: &mut Board,
        reports: &Reports,
    ) -> Result<Self> {
        Ok(Self {
            picture: Picture::new(args, ram, board, reports)?,
            sound: Sound::new(&args.devices, board)?,
        })
    }

    /// Whether somebody listens while the guest runs.
    pub(crate) fn listens(&self) -> bool {
        self.sound.is_some()
    }

    /// Takes what was played since the last time.
    pub(crate) fn hear(&mut self, board: &mut Board) {
        if let Some(sound) = &mut self.sound {
            sound.hear(board);
        }
    }

    /// Writes both at the end. What cannot be had is told.
    pub(crate) fn write(&mut self, board: &mut Board) -> Vec<String> {
        let picture = self.picture.as_ref().map(|picture| picture.write(board));
        let sound = self.sound.as_mut().map(|sound| sound.write(board));
        let results = [("picture", picture), ("sound", sound)].into_iter();
        let missing = results.filter_map(|(what, written)| {
            let error = written?.err()?;
            Some(format!("there is no {what}: {error:#}"))
        });
        missing.collect()
    }
}
