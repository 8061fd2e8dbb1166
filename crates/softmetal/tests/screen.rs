//! `--screen` and `--sound` with the framebuffer and the PC speaker. Skipped without apt.

use std::fs::File;
use std::io::BufReader;
use std::path::Path;
use std::process::Command;

use test_support::require;

use crate::common::{RunOutput, SOFTMETAL};

#[test]
#[ignore = "system test"]
fn screenshot_shows_framebuffer() {
    require!(program "apt-get");
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("screen.png");
    // Clears the screen, hides the cursor, and draws two red cells of 8 by 16 pixels.
    let draw = r"printf '\033[2J\033[?25l\033[H\033[41m  \033[0m' > /dev/tty1";
    let mut command = Command::new(SOFTMETAL);
    // In virtual time, a busy host cannot make the kernel print warnings on the screen.
    command.args(["run", "--icount"]);
    let command = command.arg("--screen").arg(&path).args(["--run", draw]);
    let ended = RunOutput::from(command.output().unwrap());
    assert_eq!(ended.code, Some(0), "{ended:?}");

    let ((width, height), points) = picture(&path);
    assert_eq!((width, height), (1024, 768));
    for (place, colour) in points.as_chunks::<3>().0.iter().enumerate() {
        let (x, y) = (place % 1024, place / 1024);
        // Skip the rest of the first text row, which shows the kernel's final message.
        if x >= 16 && y < 16 {
            continue;
        }
        let expected = if y < 16 { [0xaa, 0, 0] } else { [0; 3] };
        assert_eq!(*colour, expected, "{x}, {y}");
    }
}

/// Reads a PNG file, and returns its size and RGB pixels.
pub(crate) fn picture(path: &Path) -> ((u32, u32), Vec<u8>) {
    let decoder = png::Decoder::new(BufReader::new(File::open(path).unwrap()));
    let mut picture = decoder.read_info().unwrap();
    let mut points = vec![0; picture.output_buffer_size().unwrap()];
    let frame = picture.next_frame(&mut points).unwrap();
    ((frame.width, frame.height), points)
}

#[test]
#[ignore = "system test"]
fn wav_contains_speaker_tone() {
    require!(program "apt-get");
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("sound.wav");
    let mut command = Command::new(SOFTMETAL);
    let command = command
        .args([
            "run", "--icount", "--guest", "full", "--load", "pcspkr", "--sound",
        ])
        .arg(&path);
    let command = command.args(["--run", r"printf '\a' > /dev/tty1; sleep 0.2"]);
    let ended = RunOutput::from(command.output().unwrap());
    assert_eq!(ended.code, Some(0), "{ended:?}");

    // The console bell is 750 Hz for 125 ms, ended by a 250 Hz timer. Virtual time keeps its length
    // independent of host load.
    let samples: Vec<i8> = hound::WavReader::open(path)
        .unwrap()
        .into_samples()
        .map(Result::unwrap)
        .collect();
    let milliseconds = samples.len() * 1_000 / 22_050;
    assert!((120..=135).contains(&milliseconds), "{milliseconds} ms");
    let rises = samples.windows(2).filter(|pair| pair[0] < pair[1]).count();
    let hertz = rises * 1_000 / milliseconds;
    assert!((735..=760).contains(&hertz), "{hertz} Hz");
}
