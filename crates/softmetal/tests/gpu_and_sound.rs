//! `--gpu` and `--ac97` with Linux's drivers: the files must match each pixel and sample. Skipped
//! without apt.

use std::path::Path;

use hound::{SampleFormat, WavReader, WavSpec, WavWriter};
use test_support::require;

use crate::common::{RunOutput, boot};
use crate::screen::picture;

/// Virtual time keeps the result independent of host load.
fn run(arguments: &[&str]) -> RunOutput {
    let mut command = boot(&[&["--icount"], arguments].concat());
    let ended = RunOutput::from(command.output().unwrap());
    assert_eq!(ended.code, Some(0), "{ended:?}");
    ended
}

fn path_as_str(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[test]
#[ignore = "system test"]
fn wav_matches_aplay_input() {
    require!(program "apt-get");
    let dir = tempfile::tempdir().unwrap();
    let (given, heard) = (dir.path().join("given.wav"), dir.path().join("heard.wav"));
    let format = WavSpec {
        channels: 2,
        sample_rate: 44_100,
        bits_per_sample: 16,
        sample_format: SampleFormat::Int,
    };
    // A fifth of a second of noise.
    let noise = |number: i32| i16::try_from(number * 7919 % 60_000 - 30_000).unwrap();
    let samples: Vec<i16> = (0..2 * 8820).map(noise).collect();
    let mut file = WavWriter::create(&given, format).unwrap();
    for sample in &samples {
        file.write_sample(*sample).unwrap();
    }
    file.finalize().unwrap();

    let commands = "aplay -q -D hw:0 given.wav";
    run(&[
        "--ac97",
        "--sound",
        path_as_str(&heard),
        "--install",
        "alsa-utils",
        "--share",
        path_as_str(dir.path()),
        "--run",
        commands,
    ]);
    let mut recording = WavReader::open(heard).unwrap();
    assert_eq!(recording.spec(), format);
    let recorded: Vec<i16> = recording.samples().map(Result::unwrap).collect();
    let (played, rest) = recorded.split_at(samples.len());
    assert!(
        played == samples,
        "some of {} samples differ",
        samples.len()
    );
    // The remaining samples must be silence, which pads the last audio period.
    assert!(rest.iter().all(|&sample| sample == 0));
}

#[test]
#[ignore = "system test"]
fn screenshot_matches_modetest_pattern() {
    require!(program "apt-get");
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("screen.png");
    // modetest draws until a key is pressed. It selects the connector by ID.
    let commands = "card='modetest -M virtio_gpu'; monitor=$($card -c | awk '$3 == \"connected\" { print $1 }'); \
                    sleep 9 | $card -s $monitor:640x480 & sleep 1";
    run(&[
        "--gpu=640x480",
        "--screen",
        path_as_str(&path),
        "--install",
        "libdrm-tests",
        "--run",
        commands,
    ]);
    let ((width, height), points) = picture(&path);
    assert_eq!((width, height), (640, 480));
    for (place, colour) in (0..).zip(points.as_chunks::<3>().0) {
        let (x, y) = (place % 640, place / 640);
        assert_eq!(*colour, test_card(x, y), "{x}, {y}");
    }
}

/// The SMPTE EG 1 colour bars, as libdrm draws them at 640x480.
fn test_card(x: usize, y: usize) -> [u8; 3] {
    const ON: u8 = 192;
    const BLACK: [u8; 3] = [19; 3];
    let (grey, blue) = ([ON; 3], [0, 0, ON]);
    let (cyan, magenta) = ([0, ON, ON], [ON, 0, ON]);
    let bars = [
        grey,
        [ON, ON, 0],
        cyan,
        [0, ON, 0],
        magenta,
        [ON, 0, 0],
        blue,
    ];
    let below = [blue, BLACK, magenta, BLACK, cyan, BLACK, grey];
    let lowest = [
        [0, 33, 76],
        [255; 3],
        [50, 0, 106],
        BLACK,
        [9; 3],
        BLACK,
        [29; 3],
        BLACK,
    ];
    match y {
        0..320 => bars[x * 7 / 640],
        320..373 => below[x * 7 / 640],
        _ => match x {
            0..457 => lowest[x * 4 / 457],
            457..548 => lowest[4 + (x - 457) * 3 / 91],
            _ => lowest[7],
        },
    }
}
