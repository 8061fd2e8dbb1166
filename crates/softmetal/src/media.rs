//! The output files of `--screen` and `--sound`.

use anyhow::Result;
use machine::Board;
use machine::kernel::Ram;

use crate::description::DeviceSet;
use crate::screen::Screenshot;
use crate::sound::Sound;
use crate::streams::GuestStatus;

/// The optional screenshot and audio recording.
#[derive(Debug)]
pub(crate) struct Media {
    picture: Option<Screenshot>,
    /// The result, once the screenshot is taken.
    screenshot: Option<Result<()>>,
    sound: Option<Sound>,
}

impl Media {
    /// Sets up the screenshot and the audio recording. Fails early if an output file is not
    /// writable.
    pub(crate) fn new(
        devices: &DeviceSet,
        ram: &Ram,
        board: &mut Board,
        status: &GuestStatus,
    ) -> Result<Self> {
        Ok(Self {
            picture: Screenshot::new(devices, ram, board, status)?,
            screenshot: None,
            sound: Sound::new(devices, board)?,
        })
    }

    /// Whether audio is being recorded.
    pub(crate) fn records_audio(&self) -> bool {
        self.sound.is_some()
    }

    /// Records the audio since the last call.
    pub(crate) fn capture(&mut self, board: &mut Board) {
        if let Some(sound) = &mut self.sound {
            sound.capture(board);
        }
    }

    /// Writes the screenshot now, unless that is done.
    pub(crate) fn take_screenshot(&mut self, board: &Board) {
        if let Some(picture) = self.picture.take() {
            self.screenshot = Some(picture.write(board));
        }
    }

    /// Writes the screenshot and finishes the audio recording. Returns a message for each failure.
    pub(crate) fn write(&mut self, board: &mut Board) -> Vec<String> {
        self.take_screenshot(board);
        let picture = self.screenshot.take();
        let sound = self.sound.as_mut().map(|sound| sound.write(board));
        let results = [("screenshot", picture), ("sound", sound)].into_iter();
        let missing = results.filter_map(|(what, written)| {
            let error = written?.err()?;
            Some(format!("there is no {what}: {error:#}"))
        });
        missing.collect()
    }
}
