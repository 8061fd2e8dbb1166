//! `--screen`: a screenshot at the end of the run.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use machine::Board;
use machine::devices::virtio_gpu;
use machine::kernel::{Ram, Screen};
use parking_lot::Mutex;
use qemu_compat::write_png;

use crate::description::DeviceSet;
use crate::streams::GuestStatus;

/// A pending screenshot.
#[derive(Debug)]
pub(crate) struct Screenshot {
    path: PathBuf,
    /// The framebuffer in guest RAM; `None` with a GPU.
    screen: Option<(Screen, Ram)>,
    /// The GPU's image at the moment that the command exited. After that, background processes are
    /// killed and the kernel console takes over the display.
    at_end: Arc<Mutex<Option<virtio_gpu::Picture>>>,
}

impl Screenshot {
    /// Fails early if the file is not writable.
    pub(crate) fn new(
        devices: &DeviceSet,
        ram: &Ram,
        board: &mut Board,
        status: &GuestStatus,
    ) -> Result<Option<Self>> {
        let Some(path) = devices.screenshot.clone() else {
            return Ok(None);
        };
        let screen = devices.framebuffer.map(|screen| (screen, ram.clone()));
        linux_guests::output::can_write(Some(&path))?;
        let at_end = Arc::new(Mutex::new(None));
        let (kept, status) = (Arc::clone(&at_end), status.clone());
        board.watch_graphics(move |card| {
            if status.exit_code().is_some() {
                let mut kept = kept.lock();
                *kept = kept.take().or_else(|| card.last_picture());
            }
        });
        Ok(Some(Self {
            path,
            screen,
            at_end,
        }))
    }

    pub(crate) fn write(&self, board: &Board) -> Result<()> {
        let Some((screen, ram)) = &self.screen else {
            let picture = self.at_end.lock().take();
            let now = || board.graphics()?.last_picture();
            let picture = picture.or_else(now);
            let picture = picture.context(
                "the guest has shown nothing on its graphics card: it needs the driver virtio-gpu, which Debian's full kernel has",
            )?;
            let size = (picture.width(), picture.height());
            return Ok(write_png(&self.path, size, picture.rgb())?);
        };
        let pixels = screen.read(ram)?;
        ensure!(
            pixels.iter().any(|&colour| colour != 0),
            "the guest has drawn nothing on its screen: Linux needs CONFIG_FB_EFI and CONFIG_FRAMEBUFFER_CONSOLE"
        );
        let (width, height) = screen.size();
        Ok(write_png(
            &self.path,
            (width.into(), height.into()),
            &pixels,
        )?)
    }
}
