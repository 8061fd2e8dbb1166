//! An asynchronous vhost-user disk on rust-vmm's `vhost-user-backend`, with `io_uring`.

mod disk;

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use clap::Parser;
use vhost::vhost_user::{VhostUserProtocolFeatures, VhostUserVirtioFeatures};
use vhost_user_backend::{VhostUserBackendMut, VhostUserDaemon};
use virtqueue::features::{EVENT_IDX, IN_ORDER, INDIRECT_DESC, RING_PACKED, VERSION_1};
use virtqueue::vring::{DirtyLog, Memory, Vring};
use vmm_sys_util::epoll::EventSet;
use vmm_sys_util::event::{self, EventConsumer, EventFlag, EventNotifier};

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
    env_log::init();
    let options = Options::parse();
    let image = File::options().read(true).write(true).open(&options.image);
    let image = image.with_context(|| format!("cannot open {}", options.image.display()))?;
    let disk = Disk::new(image, Duration::from_millis(options.max_delay.into()))?;
    let uring = disk.uring.as_raw_fd();
    let memory = Memory::new(Default::default());
    let daemon = VhostUserDaemon::new("disk".into(), Arc::new(Mutex::new(disk)), memory);
    let mut daemon = daemon.map_err(|error| anyhow!("{error}"))?;
    daemon.get_epoll_handlers()[0].register_listener(uring, EventSet::IN, COMPLETION_EVENT)?;
    let served = daemon.serve(&options.socket);
    served.map_err(|error| anyhow!("{}: {error}", options.socket.display()))
}

// Pausing, rebooting, hot-plugging and migrating need no code here: `Vring` follows them.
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
        VhostUserProtocolFeatures::CONFIG | VhostUserProtocolFeatures::LOG_SHMFD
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
        Ok(())
    }

    fn exit_event(&self, _: usize) -> Option<(EventConsumer, EventNotifier)> {
        event::new_event_consumer_and_notifier(EventFlag::NONBLOCK).ok()
    }

    fn handle_event(
        &mut self,
        _: u16,
        _: EventSet,
        vrings: &[Self::Vring],
        _: usize,
    ) -> io::Result<()> {
        let vring = &vrings[0];
        vring.set_features(self.features);
        vring.batch(|| {
            while let Some(request) = vring.pop() {
                self.start(request)?;
            }
            self.submit_and_complete(0)
        })
    }
}
