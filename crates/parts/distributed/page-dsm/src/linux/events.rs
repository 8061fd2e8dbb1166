//! Polling for page faults, peer messages, application commands and timers.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};
use rustix::event::{EventfdFlags, Timespec, eventfd};
use rustix::io::Errno;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, timerfd_create, timerfd_settime,
};

use crate::{NodeId, NodeSet, Time};

/// The epoll instances of the service thread and of faulting threads.
#[derive(Debug)]
pub(super) struct Events {
    epoll_fd: OwnedFd,
    wakeup: OwnedFd,
    timer: OwnedFd,
    /// A second poller that watches only for peer messages. It is used by threads that handle their
    /// own faults.
    fault_poller: Option<FaultPoller>,
}

/// The epoll instance of faulting threads. Sockets are registered here first, and with
/// `EPOLLEXCLUSIVE` in both instances, so that a message wakes a faulting thread in preference to
/// the service thread.
#[derive(Debug)]
struct FaultPoller {
    sockets: OwnedFd,
    wakeup: OwnedFd,
}

/// How to wait before the next event-loop iteration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WaitMode {
    /// Skip polling, because work is pending.
    Skip,
    /// Check for events without waiting.
    Poll,
    /// Wait for an event.
    Wait,
}

/// The kind of thread that is waiting for events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Waiter {
    /// The service thread, which waits for all events.
    Service,
    /// A faulting thread, which waits only for messages.
    Thread,
}

/// Events that have occurred.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Ready {
    pub(super) faults: bool,
    pub(super) commands: bool,
    /// Peers whose sockets are readable or writable.
    pub(super) nodes: NodeSet,
    /// Peers whose sockets have reported a hang-up or an error.
    pub(super) hung_up: NodeSet,
}

/// Epoll tokens below 64 are node IDs; these identify the other event sources.
const FAULT_TOKEN: u64 = 64;
const WAKEUP_TOKEN: u64 = 65;
const TIMER_TOKEN: u64 = 66;

impl Events {
    /// Creates the service thread's poller. If `threads` is set, also creates a poller for faulting
    /// threads.
    pub(super) fn new(faults: BorrowedFd<'_>, threads: bool) -> io::Result<Self> {
        let flags = TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK;
        let events = Self {
            epoll_fd: epoll::create(CreateFlags::CLOEXEC)?,
            wakeup: new_eventfd()?,
            timer: timerfd_create(TimerfdClockId::Monotonic, flags)?,
            fault_poller: threads.then(FaultPoller::new).transpose()?,
        };
        register(&events.epoll_fd, faults, FAULT_TOKEN, EventFlags::IN)?;
        register(
            &events.epoll_fd,
            events.wakeup.as_fd(),
            WAKEUP_TOKEN,
            EventFlags::IN,
        )?;
        register(
            &events.epoll_fd,
            events.timer.as_fd(),
            TIMER_TOKEN,
            EventFlags::IN,
        )?;
        Ok(events)
    }

    /// Registers a peer's socket for readability. If `is_full` is set, the socket is also watched
    /// for writability.
    pub(super) fn add(
        &self,
        node: NodeId,
        socket: BorrowedFd<'_>,
        is_full: bool,
    ) -> io::Result<()> {
        let token = node.0.into();
        let output = if is_full {
            EventFlags::OUT
        } else {
            EventFlags::empty()
        };
        let Some(fault_poller) = &self.fault_poller else {
            let flags = EventFlags::IN | EventFlags::RDHUP | output;
            return register(&self.epoll_fd, socket, token, flags);
        };
        let flags = EventFlags::IN | EventFlags::EXCLUSIVE;
        register(&fault_poller.sockets, socket, token, flags)?;
        register(&self.epoll_fd, socket, token, flags | output)
    }

    /// Returns whether a TCP hang-up can go unnoticed when it arrives together with data. This is
    /// the case if sockets are registered with `EPOLLEXCLUSIVE`, and thus without `EPOLLRDHUP`.
    pub(super) fn may_miss_hangup(&self) -> bool {
        self.fault_poller.is_some()
    }

    /// Removes a socket.
    pub(super) fn remove(&self, socket: BorrowedFd<'_>) -> io::Result<()> {
        if let Some(fault_poller) = &self.fault_poller {
            epoll::delete(&fault_poller.sockets, socket)?;
        }
        Ok(epoll::delete(&self.epoll_fd, socket)?)
    }

    /// Wakes the faulting thread that is polling the sockets.
    pub(super) fn wake_thread(&self) -> io::Result<()> {
        self.fault_poller
            .as_ref()
            .map_or(Ok(()), |fault_poller| notify(&fault_poller.wakeup))
    }

    /// Wakes the service thread to process commands.
    pub(super) fn notify(&self) -> io::Result<()> {
        notify(&self.wakeup)
    }

    /// Arms the timer to wake the service thread at `time`.
    pub(super) fn wake_at(&self, time: Time) -> io::Result<()> {
        let zero = Timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        let value = Timespec {
            tv_sec: i64::try_from(time / 1_000_000_000).unwrap_or(i64::MAX),
            tv_nsec: i64::try_from(time % 1_000_000_000).unwrap_or(0),
        };
        let time = Itimerspec {
            it_interval: zero,
            it_value: value,
        };
        timerfd_settime(&self.timer, TimerfdTimerFlags::ABSTIME, &time)?;
        Ok(())
    }

    /// Waits for events, as `mode` says, and returns them.
    pub(super) fn wait(&self, waiter: Waiter, mode: WaitMode) -> io::Result<Ready> {
        if mode == WaitMode::Skip {
            return Ok(Ready::default());
        }
        let source = match &self.fault_poller {
            Some(fault_poller) if waiter == Waiter::Thread => &fault_poller.sockets,
            _ => &self.epoll_fd,
        };
        let event = Event {
            flags: EventFlags::empty(),
            data: EventData::new_u64(0),
        };
        let mut buffer = [event; 16];
        let now = Timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        let limit = if mode == WaitMode::Wait {
            None
        } else {
            Some(&now)
        };
        let count = match epoll::wait(source, &mut buffer[..], limit) {
            Ok(count) => count,
            Err(Errno::INTR) => 0,
            Err(error) => return Err(error.into()),
        };
        let mut ready = Ready::default();
        for event in &buffer[..count] {
            let (token, flags) = (event.data.u64(), event.flags);
            match token {
                FAULT_TOKEN => ready.faults = true,
                WAKEUP_TOKEN => ready.commands = true,
                TIMER_TOKEN => {}
                _ => {
                    let node = NodeId(u8::try_from(token).unwrap_or(u8::MAX));
                    ready.nodes = ready.nodes.with(node);
                    if flags.intersects(EventFlags::RDHUP | EventFlags::HUP | EventFlags::ERR) {
                        ready.hung_up = ready.hung_up.with(node);
                    }
                }
            }
        }
        Ok(ready)
    }
}

impl FaultPoller {
    fn new() -> io::Result<Self> {
        let fault_poller = Self {
            sockets: epoll::create(CreateFlags::CLOEXEC)?,
            wakeup: new_eventfd()?,
        };
        // Register the eventfd under the timer's token, because both events only need to wake the
        // polling thread.
        let wakeup = fault_poller.wakeup.as_fd();
        register(&fault_poller.sockets, wakeup, TIMER_TOKEN, EventFlags::IN)?;
        Ok(fault_poller)
    }
}

fn new_eventfd() -> io::Result<OwnedFd> {
    Ok(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?)
}

fn notify(wakeup: &OwnedFd) -> io::Result<()> {
    match rustix::io::write(wakeup, &1u64.to_ne_bytes()) {
        Ok(_) | Err(Errno::AGAIN) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Registers `source` with epoll, edge-triggered.
fn register(
    epoll_fd: &OwnedFd,
    source: BorrowedFd<'_>,
    token: u64,
    flags: EventFlags,
) -> io::Result<()> {
    Ok(epoll::add(
        epoll_fd,
        source,
        EventData::new_u64(token),
        flags | EventFlags::ET,
    )?)
}
