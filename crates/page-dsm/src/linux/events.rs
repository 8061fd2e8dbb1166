//! Sources of events: faults, peers, the application's commands, and time.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};
use rustix::event::{EventfdFlags, Timespec, eventfd};
use rustix::io::Errno;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, timerfd_create, timerfd_settime,
};

use crate::{NodeId, NodeSet, Time};

/// All events, for the service thread and for one other thread that waits for a page.
#[derive(Debug)]
pub(super) struct Events {
    all: OwnedFd,
    wakeup: OwnedFd,
    clock: OwnedFd,
    /// Only messages, for threads that serve their own faults.
    messages: Option<Messages>,
}

/// A socket wakes only one thread: one that waits here, or else the service thread. For that, the
/// sockets are registered here first, and exclusively in both sets (`EPOLLEXCLUSIVE`).
#[derive(Debug)]
struct Messages {
    sockets: OwnedFd,
    wakeup: OwnedFd,
}

/// How to wait before the next event-loop iteration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WaitMode {
    /// Skip polling, because work is pending.
    Not,
    /// Check for events without waiting.
    Poll,
    /// Wait for an event.
    Wait,
}

/// The thread that waits.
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
    /// Nodes that have sent something, or accept more data.
    pub(super) nodes: NodeSet,
    /// Nodes whose connections end after the received data.
    pub(super) ends: NodeSet,
}

/// Event names for sources that are not nodes.
const FAULTS: u64 = 64;
const WAKEUP: u64 = 65;
const CLOCK: u64 = 66;

impl Events {
    /// With `threads`, threads other than the service thread can wait, too.
    pub(super) fn new(faults: BorrowedFd<'_>, threads: bool) -> io::Result<Self> {
        let flags = TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK;
        let events = Self {
            all: epoll::create(CreateFlags::CLOEXEC)?,
            wakeup: new_eventfd()?,
            clock: timerfd_create(TimerfdClockId::Monotonic, flags)?,
            messages: threads.then(Messages::new).transpose()?,
        };
        watch(&events.all, faults, FAULTS, EventFlags::IN)?;
        watch(&events.all, events.wakeup.as_fd(), WAKEUP, EventFlags::IN)?;
        watch(&events.all, events.clock.as_fd(), CLOCK, EventFlags::IN)?;
        Ok(events)
    }

    /// Reports when the socket is readable and, if it was full, when it is writable again.
    pub(super) fn add(
        &self,
        node: NodeId,
        socket: BorrowedFd<'_>,
        is_full: bool,
    ) -> io::Result<()> {
        let name = node.0.into();
        let output = if is_full {
            EventFlags::OUT
        } else {
            EventFlags::empty()
        };
        let Some(messages) = &self.messages else {
            let flags = EventFlags::IN | EventFlags::RDHUP | output;
            return watch(&self.all, socket, name, flags);
        };
        let flags = EventFlags::IN | EventFlags::EXCLUSIVE;
        watch(&messages.sockets, socket, name, flags)?;
        watch(&self.all, socket, name, flags | output)
    }

    /// Whether the end of a TCP connection may be reported in the same event as the data before it.
    pub(super) fn hides_ends(&self) -> bool {
        self.messages.is_some()
    }

    /// Removes a socket.
    pub(super) fn remove(&self, socket: BorrowedFd<'_>) -> io::Result<()> {
        if let Some(messages) = &self.messages {
            epoll::delete(&messages.sockets, socket)?;
        }
        Ok(epoll::delete(&self.all, socket)?)
    }

    /// Makes the thread that waits for messages check for events.
    pub(super) fn wake_thread(&self) -> io::Result<()> {
        self.messages
            .as_ref()
            .map_or(Ok(()), |messages| notify(&messages.wakeup))
    }

    /// Announces a command.
    pub(super) fn notify(&self) -> io::Result<()> {
        notify(&self.wakeup)
    }

    /// Wakes the waiting thread at this time.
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
        timerfd_settime(&self.clock, TimerfdTimerFlags::ABSTIME, &time)?;
        Ok(())
    }

    /// Waits for events, as `pause` says, and returns them.
    pub(super) fn wait(&self, waiter: Waiter, pause: WaitMode) -> io::Result<Ready> {
        if pause == WaitMode::Not {
            return Ok(Ready::default());
        }
        let source = match &self.messages {
            Some(messages) if waiter == Waiter::Thread => &messages.sockets,
            _ => &self.all,
        };
        let event = Event {
            flags: EventFlags::empty(),
            data: EventData::new_u64(0),
        };
        let mut happened = [event; 16];
        let now = Timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        let limit = if pause == WaitMode::Wait {
            None
        } else {
            Some(&now)
        };
        let count = match epoll::wait(source, &mut happened[..], limit) {
            Ok(count) => count,
            Err(Errno::INTR) => 0,
            Err(error) => return Err(error.into()),
        };
        let mut ready = Ready::default();
        for event in &happened[..count] {
            let (name, flags) = (event.data.u64(), event.flags);
            match name {
                FAULTS => ready.faults = true,
                WAKEUP => ready.commands = true,
                CLOCK => {}
                _ => {
                    let node = NodeId(u8::try_from(name).unwrap_or(u8::MAX));
                    ready.nodes = ready.nodes.with(node);
                    if flags.intersects(EventFlags::RDHUP | EventFlags::HUP | EventFlags::ERR) {
                        ready.ends = ready.ends.with(node);
                    }
                }
            }
        }
        Ok(ready)
    }
}

impl Messages {
    fn new() -> io::Result<Self> {
        let messages = Self {
            sockets: epoll::create(CreateFlags::CLOEXEC)?,
            wakeup: new_eventfd()?,
        };
        let wakeup = messages.wakeup.as_fd();
        watch(&messages.sockets, wakeup, CLOCK, EventFlags::IN)?;
        Ok(messages)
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
fn watch(by: &OwnedFd, source: BorrowedFd<'_>, name: u64, flags: EventFlags) -> io::Result<()> {
    Ok(epoll::add(
        by,
        source,
        EventData::new_u64(name),
        flags | EventFlags::ET,
    )?)
}
