//! An asynchronous vhost-user disk on rust-vmm's `vhost-user-backend`, with `io_uring`.

mod disk;

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::{io, mem::ManuallyDrop, thread, time::Duration};

use anyhow::{Context, Result, anyhow, ensure};
use clap::Parser;
use vhost::vhost_user::Error::{Disconnected, PartialMessage};
use vhost::vhost_user::message::{VhostTransferStateDirection, VhostTransferStatePhase};
use vhost::vhost_user::{Listener, VhostUserProtocolFeatures, VhostUserVirtioFeatures};
use vhost_user_backend::{Error::HandleRequest, VhostUserBackendMut, VhostUserDaemon};
use virtqueue::features::{EVENT_IDX, IN_ORDER, INDIRECT_DESC, RING_PACKED, VERSION_1};
use virtqueue::vring::{DirtyLog, Memory, Vring};
use vmm_sys_util::epoll::EventSet;

use disk::Disk;

/// The event for `io_uring`'s completions. The queue has event 0, and the framework reserves 1.
const COMPLETION_EVENT: u64 = 2;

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
}

fn main() -> Result<()> {
    let mut logger = env_logger::builder();
    logger.parse_filters("warn").parse_default_env().init();
    let options = Options::parse();
    let image = File::options().read(true).write(true).open(&options.image);
    let image = image.with_context(|| format!("cannot open {}", options.image.display()))?;
    let disk = Disk::new(image, Duration::from_millis(options.max_delay.into()))?;
    let (uring, disk) = (disk.uring.as_raw_fd(), Arc::new(Mutex::new(disk)));
    let (socket, name) = (&options.socket, options.socket.display());
    let is_free = (socket.metadata().ok()).is_none_or(|old| old.file_type().is_socket());
    ensure!(
        is_free,
        "{name} exists and is not a socket: choose another path"
    );
    let daemon = VhostUserDaemon::new("disk".into(), disk.clone(), Memory::new(Default::default()));
    // The worker thread is never ended, because `io_uring` would fail the operations it submitted.
    let mut daemon = ManuallyDrop::new(daemon.map_err(|error| anyhow!("{error}"))?);
    daemon.get_epoll_handlers()[0].register_listener(uring, EventSet::IN, COMPLETION_EVENT)?;
    let served = serve(&mut daemon, socket);
    // No I/O may outlast the daemon, because the next one repeats the unfinished requests.
    let mut disk = ManuallyDrop::new(disk.lock().map_err(|error| anyhow!("{error}"))?);
    disk.finish()?;
    served.with_context(|| name.to_string())
}

/// Serves one front end. Unlike the framework's `serve`, this lets no second one wait for ever, and
/// does not delete the socket of a successor that has taken the path in the meantime.
fn serve(daemon: &mut VhostUserDaemon<Arc<Mutex<Disk>>>, socket: &Path) -> Result<()> {
    let inode = || socket.metadata().map(|file| file.ino()).ok();
    if inode().is_some() {
        fs::remove_file(socket)?;
    }
    let listener = UnixListener::bind(socket)?;
    let own_inode = inode();
    let started = daemon.start(&mut Listener::from(listener.try_clone()?));
    thread::spawn(move || {
        while listener.accept().is_ok() {
            log::warn!("a second front end was refused: start another daemon for it");
        }
    });
    let served = started.and_then(|()| daemon.wait());
    if inode() == own_inode {
        _ = fs::remove_file(socket);
    }
    match served {
        Ok(()) | Err(HandleRequest(Disconnected | PartialMessage)) => Ok(()),
        Err(error) => Err(anyhow!("{error}")),
    }
}

// Pauses, reboots and restarts of the daemon need no code here: `Vring` follows them.
impl VhostUserBackendMut for Disk {
    type Bitmap = DirtyLog;
    type Vring = Vring<DirtyLog>;

    fn num_queues(&self) -> usize {
        1
    }

    fn max_queue_size(&self) -> usize {
        disk::QUEUE_SIZE.into()
    }

    fn features(&self) -> u64 {
        let ring = VERSION_1 | INDIRECT_DESC | EVENT_IDX | RING_PACKED | IN_ORDER;
        let vhost = VhostUserVirtioFeatures::PROTOCOL_FEATURES | VhostUserVirtioFeatures::LOG_ALL;
        disk::FEATURES | ring | vhost.bits()
    }

    fn protocol_features(&self) -> VhostUserProtocolFeatures {
        // Cloud Hypervisor stops the ring before a snapshot or a migration only with DEVICE_STATE.
        let migration =
            VhostUserProtocolFeatures::LOG_SHMFD | VhostUserProtocolFeatures::DEVICE_STATE;
        VhostUserProtocolFeatures::CONFIG | migration
    }

    /// The disk has no state outside its image and its ring, so it only closes the channel.
    fn set_device_state_fd(
        &mut self,
        _: VhostTransferStateDirection,
        _: VhostTransferStatePhase,
        _: File,
    ) -> io::Result<Option<File>> {
        Ok(None)
    }

    fn check_device_state(&self) -> io::Result<()> {
        Ok(())
    }

    fn acked_features(&mut self, features: u64) {
        self.features = features;
    }

    fn get_config(&self, offset: u32, size: u32) -> Vec<u8> {
        let config = self.config().into_iter().chain(std::iter::repeat(0));
        config.skip(offset as usize).take(size as usize).collect()
    }

    fn set_event_idx(&mut self, _: bool) {}

    fn update_memory(&mut self, _: Memory<DirtyLog>) -> io::Result<()> {
        // The worker thread cannot complete requests while this call holds the disk's lock.
        self.finish()?;
        self.vring.iter().for_each(Vring::drain_removed_memory);
        Ok(())
    }

    fn handle_event(
        &mut self,
        _: u16,
        _: EventSet,
        vrings: &[Self::Vring],
        _: usize,
    ) -> io::Result<()> {
        let vring = &vrings[0];
        self.vring.get_or_insert_with(|| vring.clone());
        if vring.is_stopping() {
            return self.submit_and_complete(0);
        }
        vring.set_features(self.features);
        vring.batch(|| {
            while let Some(request) = vring.pop() {
                self.start(request)?;
            }
            self.submit_and_complete(0)
        })
    }
}
