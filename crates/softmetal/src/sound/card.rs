//! Streams the sound card's samples to a WAV file.

use std::fmt;
use std::fs::File;
use std::io::BufWriter;
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use hound::{SampleFormat, WavSpec, WavWriter};
use machine::devices::ac97::Played;

use super::SILENCE_MAX;

/// A recording that starts with the first audible stream. Gaps between streams become silence.
#[derive(Debug)]
pub(crate) struct Card {
    path: PathBuf,
    recording: Option<Recording>,
    /// The number of silent frames at the start of the current stream.
    silent: u64,
    started: u64,
    /// The current stream has had a nonzero sample.
    is_audible: bool,
    /// The error that has stopped the recording.
    failure: Option<anyhow::Error>,
}

struct Recording {
    file: WavWriter<BufWriter<File>>,
    rate: u32,
    /// The time of the first frame.
    started: u64,
    frames: u64,
    /// The number of input frames consumed from the current stream. Used with `written` for
    /// resampling.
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
            recording.begin_stream(self.started)?;
            recording.add(
                std::iter::repeat_n(&[0, 0], saturating_usize(self.silent)),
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

    /// Starts a stream, and fills the gap before it with silence.
    fn begin_stream(&mut self, at: u64) -> Result<()> {
        (self.taken, self.written) = (0, 0);
        let microseconds = (at - self.started) / 1_000;
        let place = microseconds * u64::from(self.rate) / 1_000_000;
        let silence = place.saturating_sub(self.frames);
        for _ in 0..silence.min(SILENCE_MAX * u64::from(self.rate)) {
            self.write([0, 0])?;
        }
        Ok(())
    }

    /// Appends frames. Resamples by repeating or dropping them.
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

fn saturating_usize(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}
