//! The thread that does one device's DMA. A device that blocks therefore delays no other.

use std::io::ErrorKind;
use std::os::fd::AsRawFd;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::Result;
use vmm_sys_util::epoll::{ControlOperation, Epoll, EpollEvent, EventSet};
use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

/// A thread that owns a backend `B`.
pub(crate) struct IoThread<B> {
    thread: JoinHandle<Result<B>>,
    stop: EventFd,
}

impl<B: Send + 'static> IoThread<B> {
    /// Calls `poll` whenever `eventfd` is readable, and when the timeout that it returned expires.
    pub(crate) fn start(
        name: &str,
        eventfd: &EventFd,
        mut backend: B,
        poll: impl Fn(&mut B) -> Result<Option<Duration>> + Send + 'static,
    ) -> Result<Self> {
        let stop = EventFd::new(EFD_NONBLOCK)?;
        let stopped = stop.try_clone()?;
        let epoll = Epoll::new()?;
        for eventfd in [eventfd, &stopped] {
            let event = EpollEvent::new(EventSet::IN, 0);
            epoll.ctl(ControlOperation::Add, eventfd.as_raw_fd(), event)?;
        }
        let thread = thread::Builder::new().name(name.into()).spawn(move || {
            while stopped.read().is_err() {
                wait(&epoll, poll(&mut backend)?)?;
            }
            Ok(backend)
        })?;
        Ok(Self { thread, stop })
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.thread.is_finished()
    }

    pub(crate) fn stop(self) -> Result<B> {
        self.stop.write(1)?;
        self.thread.join().expect("an I/O thread panicked")
    }
}

fn wait(epoll: &Epoll, timeout: Option<Duration>) -> Result<()> {
    let timeout_ms = match timeout {
        Some(timeout) => timeout.as_nanos().div_ceil(1_000_000).try_into()?,
        None => -1,
    };
    match epoll.wait(timeout_ms, &mut [EpollEvent::default()]) {
        Err(error) if error.kind() != ErrorKind::Interrupted => Err(error.into()),
        _ => Ok(()),
    }
}
