//! An asynchronous vhost-user disk, with `io_uring`.

mod disk;
mod lock;

use std::fs::File;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Parser;
use vhost_user::{Daemon, Listener};

use disk::Disk;
use lock::ImageLock;

/// Serves a raw disk image to one vhost-user front end, and exits when it disconnects.
#[derive(Parser)]
struct Options {
    /// The Unix socket to listen on
    socket: PathBuf,
    /// The disk image or block device
    image: PathBuf,
    /// Simulates a slow disk: delays each request by up to this many milliseconds
    #[arg(long, default_value_t = 0)]
    max_delay: u32,
    /// How many seconds to wait for an image that another process has locked
    #[arg(long, default_value_t = 10)]
    lock_timeout: u32,
}

fn main() -> Result<()> {
    let mut logger = env_logger::builder();
    logger.parse_filters("warn").parse_default_env().init();
    let options = Options::parse();
    let name = options.image.display();
    let image = File::options().read(true).write(true).open(&options.image);
    let image = image.with_context(|| format!("cannot open {name}"))?;
    let timeout = Duration::from_secs(options.lock_timeout.into());
    let mut lock = ImageLock::new(image.try_clone()?, timeout);
    let disk = Disk::new(image, Duration::from_millis(options.max_delay.into()))?;
    // SAFETY: `disk` keeps the descriptor open until it has been duplicated.
    let completions =
        unsafe { BorrowedFd::borrow_raw(disk.uring.as_raw_fd()) }.try_clone_to_owned()?;

    let socket = Listener::bind(&options.socket)?.accept()?;
    let mut daemon = Daemon::migratable(socket, |memory| disk.with_memory(memory), ())?;
    daemon.watch(completions)?;
    while daemon.step()? {
        // Both daemons of a migration have the image open, but only one at a time is active.
        if daemon.is_active() {
            lock.acquire()
                .with_context(|| format!("cannot lock {name}"))?;
        } else if daemon.is_migrating() {
            lock.release()?;
        }
    }
    Ok(())
}
