//! The daemon, as its user sees it.

use std::fmt;
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use vhost::vhost_user::BackendReqHandler;
use virtqueue::{Device, Runner};
use vm_memory::bitmap::NewBitmap;

use crate::events::Events;
use crate::memory::Table;
use crate::session::{LOG_ALL, Session, Transfer};
use crate::{Counters, DirtyLog, Error, Memory};

/// Serves the device `D`, with its backend `B`, to one front end. It starts no thread.
///
/// `L` is the bitmap of the guest's [`Memory`].
pub struct Daemon<D: Device<B>, B = (), L: NewBitmap = ()> {
    /// `vhost` shares its handler in this way, although only one thread uses it.
    session: Arc<Mutex<Session<D, B, L>>>,
    /// This is `None` once the session has ended.
    connection: Option<BackendReqHandler<Mutex<Session<D, B, L>>>>,
}

impl<D: Device<B>, B> Daemon<D, B> {
    /// Creates a daemon for the front end that is connected to `socket`.
    ///
    /// # Errors
    ///
    /// Fails if the process has no free file descriptors.
    pub fn new(socket: UnixStream, device: D, backend: B) -> Result<Self, Error> {
        Self::with_memory(socket, |_| device, backend)
    }

    /// Like [`new`](Self::new), for a device that needs the guest's memory to keep requests.
    ///
    /// # Errors
    ///
    /// As `new`.
    pub fn with_memory(
        socket: UnixStream,
        device: impl FnOnce(&Memory) -> D,
        backend: B,
    ) -> Result<Self, Error> {
        Self::create(socket, Table::new(None), device, backend)
    }
}

impl<D: Device<B>, B> Daemon<D, B, DirtyLog> {
    /// Like [`with_memory`](Daemon::with_memory), and lets the front end migrate the VM. The
    /// destination's daemon gets the features and the rings, so the device must need no other
    /// state.
    ///
    /// # Errors
    ///
    /// As [`new`](Daemon::new).
    pub fn migratable(
        socket: UnixStream,
        device: impl FnOnce(&Memory<DirtyLog>) -> D,
        backend: B,
    ) -> Result<Self, Error> {
        Self::create(socket, Table::new(Some(DirtyLog::connect)), device, backend)
    }
}

impl<D: Device<B>, B, L: NewBitmap> Daemon<D, B, L> {
    fn create(
        socket: UnixStream,
        table: Table<L>,
        device: impl FnOnce(&Memory<L>) -> D,
        backend: B,
    ) -> Result<Self, Error> {
        let runner = Runner::new(device(&table.handle), backend);
        let events = Events::new(socket.try_clone()?)?;
        let session = Arc::new(Mutex::new(Session::new(runner, events, table)));
        let connection = Some(BackendReqHandler::from_stream(socket, Arc::clone(&session)));
        Ok(Self {
            session,
            connection,
        })
    }

    /// Gives each queue a round when `source` is readable, so that the device can
    /// [fetch its input](Device::begin_round), which must not block. Input that the device leaves
    /// unread does not keep the daemon busy.
    ///
    /// # Errors
    ///
    /// Fails for a file that `epoll` does not support, such as a regular one.
    pub fn watch(&mut self, source: impl AsFd) -> Result<(), Error> {
        let source = source.as_fd().try_clone_to_owned()?;
        Ok(self.session().events.add_source(source)?)
    }

    /// Makes the daemon poll the rings that start from now on. That saves the driver its kicks, and
    /// keeps a processor busy.
    pub fn set_polled(&mut self) {
        self.session().is_polled = true;
    }

    /// Serves the front end until it disconnects.
    ///
    /// # Errors
    ///
    /// As [`step`](Self::step).
    pub fn run(&mut self) -> Result<(), Error> {
        while self.step()? {}
        Ok(())
    }

    /// Waits for an event. It then either handles one message, or serves the rings. Returns `false`
    /// once the front end has disconnected.
    ///
    /// When the session ends, the device's requests are cancelled, and this waits until the device
    /// has dropped them.
    ///
    /// # Errors
    ///
    /// Fails if the front end violates the protocol, which also ends the session.
    pub fn step(&mut self) -> Result<bool, Error> {
        let Some(connection) = &mut self.connection else {
            return Ok(false);
        };
        let Err(error) = handle_event(&self.session, connection) else {
            return Ok(true);
        };
        self.connection = None;
        let mut session = self.session();
        // The front end may start another daemon once it sees the disconnection.
        session.cancel()?;
        _ = session.events.socket.shutdown(Shutdown::Both);
        if error.is_disconnection() {
            Ok(false)
        } else {
            Err(error)
        }
    }

    /// Calls `access` with the device and its backend. If that makes the device ready, the next
    /// step serves it.
    pub fn with<T>(&mut self, access: impl FnOnce(&mut D, &mut B) -> T) -> T {
        let session = &mut *self.session();
        let result = access(&mut session.runner.device, &mut session.runner.backend);
        session.due |= session.runner.wants();
        result
    }

    /// Returns whether the next step may give the device requests. A disk needs its lock then.
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.session().is_active()
    }

    /// Returns whether the front end is copying the VM. If the daemon is not
    /// [active](Self::is_active), the destination's daemon may be about to take over.
    #[must_use]
    pub fn is_migrating(&self) -> bool {
        let session = self.session();
        session.features & LOG_ALL != 0 || session.transfer == Transfer::Saved
    }

    /// Returns the counters of all rings together.
    #[must_use]
    pub fn counters(&self) -> Counters {
        let mut sum = Counters::default();
        for ring in &self.session().rings {
            sum.kicks += ring.counters.kicks;
            sum.interrupts += ring.counters.interrupts;
            sum.failures += ring.counters.failures;
        }
        sum
    }

    fn session(&self) -> MutexGuard<'_, Session<D, B, L>> {
        self.session.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Messages come first, since one may withdraw a ring, or show that the daemon has been replaced.
fn handle_event<D: Device<B>, B, L: NewBitmap>(
    session: &Mutex<Session<D, B, L>>,
    connection: &mut BackendReqHandler<Mutex<Session<D, B, L>>>,
) -> Result<(), Error> {
    let mut session = session.lock().unwrap_or_else(PoisonError::into_inner);
    let ready = session.wait()?;
    if !ready.socket {
        return Ok(session.run_rounds(ready.source)?);
    }
    if session.handle_early_enable()? {
        return Ok(());
    }
    drop(session);
    Ok(connection.handle_request()?)
}

impl<D: Device<B>, B, L: NewBitmap> fmt::Debug for Daemon<D, B, L> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counters = self.counters();
        f.debug_struct("Daemon")
            .field("counters", &counters)
            .finish_non_exhaustive()
    }
}
