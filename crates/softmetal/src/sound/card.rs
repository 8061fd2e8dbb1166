//! The sound card, whose samples go to the recording as the guest plays them.

use std::fmt;
use std::fs::File;
use std::io::BufWriter;
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use hound::{SampleFormat, WavSpec, WavWriter};
use machine::ac97::Played;

use super::SILENCE_MAX;

/// A recording that grows. It begins with the first stream in which something is to be heard, and
/// has silence where the guest's time passes between two.
#[derive(Debug)]
pub(crate) struct Card {
    path: PathBuf,
    recording: Option<Recording>,
    /// Frames of the present stream, which has been silent so far, and when it began.
    silent: u64,
    started: u64,
    /// Something was heard in it.
    is_audible: bool,
    /// Why the recording has no more.
    failure: Option<anyhow::Error>,
}

struct Recording {
    file: WavWriter<BufWriter<File>>,
    rate: u32,
    /// When its first frame was played, and how many there are.
    started: u64,
    frames: u64,
    /// Frames of the present stream that have come, and those that were written for them.
    taken: u64,
    written: u64,
}

impl Card {
    pub(super) fn new(path: PathBuf) -> Self {
        Self {
            path,
            recording: None,
            silent: 0,
            started: 0,
            is_audible: false,
            failure: None,
        }
    }

    pub(super) fn capture(&mut self, all: &[Played]) {
        for played in all {
            if self.failure.is_some() {
                return;
            }
            if let Err(error) = self.add(played) {
                self.failure = Some(error);
            }
        }
    }

    fn add(&mut self, played: &Played) -> Result<()> {
        if !played.continues {
            (self.silent, self.started, self.is_audible) = (0, played.at, false);
        }
        if !self.is_audible {
            if played.frames.iter().all(|frame| *frame == [0, 0]) {
                self.silent += played.frames.len() as u64;
                return Ok(());
            }
            self.is_audible = true;
            let recording = match &mut self.recording {
                Some(recording) => recording,
                none => none.insert(Recording::new(&self.path, played.rate, self.started)?),
            };
            recording.begin(self.started)?;
            recording.add(
                std::iter::repeat_n(&[0, 0], index(self.silent)),
                played.rate,
            )?;
        }
        match &mut self.recording {
            Some(recording) => recording.add(played.frames.iter(), played.rate),
            None => Ok(()),
        }
    }

    pub(super) fn finish(&mut self) -> Result<()> {
        if let Some(failure) = self.failure.take() {
            return Err(failure);
        }
        let Some(recording) = self.recording.take() else {
            bail!(
                "the guest has played nothing on its sound card: it needs the driver snd-intel8x0, which Debian's full kernel has"
            );
        };
        let finished = recording.file.finalize();
        finished.with_context(|| self.path.display().to_string())
    }
}

impl Recording {
    fn new(path: &PathBuf, rate: u32, started: u64) -> Result<Self> {
        let format = WavSpec {
            channels: 2,
            sample_rate: rate,
            bits_per_sample: 16,
            sample_format: SampleFormat::Int,
        };
        let file = WavWriter::create(path, format);
        Ok(Self {
            file: file.with_context(|| path.display().to_string())?,
            rate,
            started,
            frames: 0,
            taken: 0,
            written: 0,
        })
    }

    /// A stream begins: what lies before it is silence.
    fn begin(&mut self, at: u64) -> Result<()> {
        (self.taken, self.written) = (0, 0);
        let microseconds = (at - self.started) / 1_000;
        let place = microseconds * u64::from(self.rate) / 1_000_000;
        let silence = place.saturating_sub(self.frames);
        for _ in 0..silence.min(SILENCE_MAX * u64::from(self.rate)) {
            self.write([0, 0])?;
        }
        Ok(())
    }

    /// Adds frames. Those of another rate than the recording's are there more than once, or not
    /// all.
    fn add<'a>(&mut self, frames: impl Iterator<Item = &'a [i16; 2]>, rate: u32) -> Result<()> {
        for frame in frames {
            self.taken += 1;
            while self.written * u64::from(rate) < self.taken * u64::from(self.rate) {
                self.written += 1;
                self.write(*frame)?;
            }
        }
        Ok(())
    }

    fn write(&mut self, frame: [i16; 2]) -> Result<()> {
        self.frames += 1;
        for sample in frame {
            self.file.write_sample(sample)?;
        }
        Ok(())
    }
}

impl fmt::Debug for Recording {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Recording")
            .field("rate", &self.rate)
            .field("frames", &self.frames)
            .finish_non_exhaustive()
    }
}

fn index(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}
