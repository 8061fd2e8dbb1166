//! Waits for the front end, the driver and the device.

use std::fs::File;
use std::io;
use std::mem::{self, MaybeUninit};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::task::{Wake, Waker};
use std::time::Duration;

use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::event::{EventfdFlags, Timespec, eventfd};
use rustix::io::{Errno, read, write};

/// A kick's event has the index of its ring.
const SOCKET: u64 = 1 << 16;
const WAKER: u64 = SOCKET + 1;
const SOURCE: u64 = SOCKET + 2;
const EDGE: EventFlags = EventFlags::IN.union(EventFlags::ET);

/// What has happened, apart from kicks.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Ready {
    /// A message has arrived, or the front end has disconnected.
    pub(crate) socket: bool,
    pub(crate) waker: bool,
    pub(crate) source: bool,
}

#[derive(Debug)]
pub(crate) struct Events {
    pub(crate) socket: UnixStream,
    epoll: Epoll,
    waker: Arc<EventWaker>,
    /// The files from which the device gets its input.
    sources: Vec<OwnedFd>,
    /// Whether a source reports only new input, because the device has left some unread.
    are_sources_muted: bool,
}

impl Events {
    pub(crate) fn new(socket: UnixStream) -> io::Result<Self> {
        let epoll = Epoll::new()?;
        let waker = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        epoll.add(&socket, SOCKET, EventFlags::IN)?;
        epoll.add(&waker, WAKER, EDGE)?;
        Ok(Self {
            socket,
            epoll,
            waker: Arc::new(EventWaker(waker)),
            sources: Vec::new(),
            are_sources_muted: false,
        })
    }

    pub(crate) fn waker(&self) -> Waker {
        Arc::clone(&self.waker).into()
    }

    pub(crate) fn add_source(&mut self, source: OwnedFd) -> io::Result<()> {
        self.mute_sources(false)?;
        self.epoll.add(&source, SOURCE, EventFlags::IN)?;
        self.sources.push(source);
        Ok(())
    }

    pub(crate) fn mute_sources(&mut self, is_muted: bool) -> io::Result<()> {
        if mem::replace(&mut self.are_sources_muted, is_muted) != is_muted {
            let flags = if is_muted { EDGE } else { EventFlags::IN };
            for source in &self.sources {
                epoll::modify(&self.epoll.0, source, EventData::new_u64(SOURCE), flags)?;
            }
        }
        Ok(())
    }

    /// Replaces the file in `kick`, through which the driver kicks ring `index`.
    pub(crate) fn set_kick(
        &self,
        index: u16,
        kick: &mut Option<File>,
        new: Option<File>,
    ) -> io::Result<()> {
        // The front end keeps the old file open, so closing it would not end its events.
        if let Some(old) = kick.take() {
            epoll::delete(&self.epoll.0, old)?;
        }
        if let Some(new) = &new {
            self.epoll.add(new, index.into(), EDGE)?;
        }
        *kick = new;
        Ok(())
    }

    /// Waits for events, and passes each ring that has been kicked to `kicked`.
    pub(crate) fn wait(
        &self,
        timeout: Option<Duration>,
        kicked: impl FnMut(u16),
    ) -> io::Result<Ready> {
        self.epoll.wait(timeout, kicked)
    }

    /// Returns a set of only the device's events and, if it is watched, of a disconnection.
    pub(crate) fn of_device(&self, watches_socket: bool) -> io::Result<Epoll> {
        let epoll = Epoll::new()?;
        if watches_socket {
            epoll.add(&self.socket, SOCKET, EventFlags::RDHUP)?;
        }
        epoll.add(&self.waker.0, WAKER, EDGE)?;
        for source in &self.sources {
            epoll.add(source, SOURCE, EDGE)?;
        }
        Ok(epoll)
    }
}

#[derive(Debug)]
pub(crate) struct Epoll(OwnedFd);

impl Epoll {
    fn new() -> io::Result<Self> {
        Ok(Self(epoll::create(CreateFlags::CLOEXEC)?))
    }

    fn add(&self, file: impl AsFd, event: u64, flags: EventFlags) -> io::Result<()> {
        Ok(epoll::add(&self.0, file, EventData::new_u64(event), flags)?)
    }

    pub(crate) fn wait(
        &self,
        timeout: Option<Duration>,
        mut kicked: impl FnMut(u16),
    ) -> io::Result<Ready> {
        // Older kernels take the timeout in 31 bits of milliseconds.
        let timeout = timeout.map(|timeout| timeout.min(Duration::from_hours(1)));
        let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
        let mut buffer = [MaybeUninit::uninit(); 64];
        let mut ready = Ready::default();
        let events = match epoll::wait(&self.0, &mut buffer, timeout.as_ref()) {
            Err(Errno::INTR) => return Ok(ready),
            result => result?.0,
        };
        for event in events.iter().map(|event| event.data.u64()) {
            ready.socket |= event == SOCKET;
            ready.waker |= event == WAKER;
            ready.source |= event == SOURCE;
            if let Ok(ring) = event.try_into() {
                kicked(ring);
            }
        }
        Ok(ready)
    }
}

/// An eventfd that is never read, since each write is an edge.
#[derive(Debug)]
struct EventWaker(OwnedFd);

impl Wake for EventWaker {
    fn wake(self: Arc<Self>) {
        signal(&self.0);
    }
}

/// Signals an eventfd. That fails only if it is signalled already, or if its reader is gone.
pub(crate) fn signal(file: impl AsFd) {
    _ = write(file, &1_u64.to_ne_bytes());
}

/// Clears a signalled eventfd. That fails only if the front end has cleared it first.
pub(crate) fn clear(file: impl AsFd) {
    _ = read(file, &mut [0; 8]);
}
