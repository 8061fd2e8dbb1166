//! The PC's speaker, which has one tone at a time.

use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use hound::{SampleFormat, WavSpec, WavWriter};
use machine::Board;
use pc_devices::I8254;

use super::SILENCE_MAX;

/// Renders the speaker's tones to a WAV file.
#[derive(Debug)]
pub(crate) struct Speaker(PathBuf);

impl Speaker {
    pub(super) fn new(path: PathBuf) -> Self {
        Self(path)
    }

    /// Writes the file, from the first tone to the end of the last.
    pub(super) fn write(&self, board: &mut Board) -> Result<()> {
        let tones = board.with_device(I8254::take_tones).unwrap_or_default();
        let Some(first) = tones.first() else {
            bail!("the guest has played nothing: use Debian's full kernel with --load pcspkr");
        };
        let begin = first.at;
        // The silence after the last tone is left out.
        let silence = tones.last().filter(|tone| tone.hertz == 0);
        let end = silence.map_or_else(|| board.now(), |tone| tone.at);
        let write = || -> Result<()> {
            let mut file = WavWriter::create(&self.0, FORMAT)?;
            let ends = tones.iter().skip(1).map(|tone| tone.at).chain([end]);
            for (tone, end) in tones.iter().zip(ends) {
                for sample in ns_to_samples(tone.at - begin)
                    ..ns_to_samples(end - begin).min(SILENCE_MAX * u64::from(RATE))
                {
                    let halves = u64::from(tone.hertz) * 2 * sample / u64::from(RATE);
                    let level = match (tone.hertz, halves % 2) {
                        (0, _) => 0,
                        (_, 0) => AMPLITUDE,
                        _ => -AMPLITUDE,
                    };
                    file.write_sample(level)?;
                }
            }
            Ok(file.finalize()?)
        };
        write().with_context(|| self.0.display().to_string())
    }
}

fn ns_to_samples(ns: u64) -> u64 {
    ns / 1_000 * u64::from(RATE) / 1_000_000
}

const RATE: u32 = 22_050;
const FORMAT: WavSpec = WavSpec {
    channels: 1,
    sample_rate: RATE,
    bits_per_sample: 8,
    sample_format: SampleFormat::Int,
};
const AMPLITUDE: i8 = 60;
