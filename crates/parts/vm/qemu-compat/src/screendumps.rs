//! `screendump`: screenshots of a running guest.

use std::fs::{self, File};
use std::io::BufWriter;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Sender, channel};

use anyhow::{Context, Result};
use machine::Board;
use parking_lot::Mutex;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Ppm,
    Png,
}

/// Screenshot requests from monitor threads. They fail until the VM first polls for them.
#[derive(Debug, Default)]
pub struct Screendumps(Mutex<Option<Vec<PendingDump>>>);

#[derive(Debug)]
struct PendingDump {
    path: PathBuf,
    format: Format,
    done: Sender<Result<(), String>>,
}

impl Format {
    pub(crate) fn from_name(name: &str) -> Option<Self> {
        match name {
            "ppm" => Some(Self::Ppm),
            "png" => Some(Self::Png),
            _ => None,
        }
    }
}

impl Screendumps {
    /// Queues a request, and blocks until the VM's thread has served it.
    pub(crate) fn request(&self, path: &Path, format: Format) -> Result<(), String> {
        let (done, answer) = channel();
        let path = path.to_path_buf();
        let dump = PendingDump { path, format, done };
        match &mut *self.0.lock() {
            Some(all) => all.push(dump),
            None => return Err(NO_SCREEN.to_owned()),
        }
        let answer = answer.recv();
        answer.unwrap_or_else(|_| Err("the VM has stopped".to_owned()))
    }

    /// Serves the pending requests.
    pub fn write(&self, board: &Board) {
        let all = std::mem::take(self.0.lock().get_or_insert_default());
        for dump in all {
            let written = write(board, &dump).map_err(|error| format!("{error:#}"));
            // The requester may have exited.
            let _ = dump.done.send(written);
        }
    }
}

fn write(board: &Board, dump: &PendingDump) -> Result<()> {
    let picture = board.graphics().and_then(|card| card.last_picture());
    let picture = picture.context(NO_SCREEN)?;
    let (width, height) = (picture.width(), picture.height());
    if dump.format == Format::Png {
        return Ok(write_png(&dump.path, (width, height), picture.rgb())?);
    }
    let header = format!("P6\n{width} {height}\n255\n");
    let written = fs::write(&dump.path, [header.as_bytes(), picture.rgb()].concat());
    written.with_context(|| dump.path.display().to_string())
}

/// Writes 8-bit RGB pixels to a PNG file.
pub fn write_png(path: &Path, (width, height): (u32, u32), rgb: &[u8]) -> Result<(), crate::Error> {
    let write = || -> Result<()> {
        let file = BufWriter::new(File::create(path)?);
        let mut picture = png::Encoder::new(file, width, height);
        picture.set_color(png::ColorType::Rgb);
        let mut picture = picture.write_header()?;
        picture.write_image_data(rgb)?;
        Ok(picture.finish()?)
    };
    Ok(write().with_context(|| path.display().to_string())?)
}

/// The error message, in QEMU's wording.
const NO_SCREEN: &str = "There is no console to take a screendump from";

#[cfg(test)]
mod tests {
    use std::thread;

    use machine::{Machine, greeting};

    use super::*;

    #[test]
    fn screendump_fails_without_display() {
        let screendumps = Screendumps::default();
        let request = || screendumps.request(Path::new("/dev/null"), Format::Ppm);
        let nothing = Err(NO_SCREEN.to_owned());
        assert_eq!(request(), nothing, "there is no machine");
        let (_, board) = Machine::builder(greeting("")).build().unwrap().into_parts();
        screendumps.write(&board);
        thread::scope(|scope| {
            let asked = scope.spawn(request);
            while !asked.is_finished() {
                screendumps.write(&board);
                thread::yield_now();
            }
            assert_eq!(asked.join().unwrap(), nothing);
        });
    }
}
