//! The thread that runs the connections of all clients in the process, and the timers of waits.

use std::{future, io, thread};

use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle};
use tokio::task::AbortHandle;

use crate::Error;

/// Runs a request on that thread. A connection on a caller's runtime would stand still
/// whenever that caller does.
pub(crate) async fn in_background<T: Send + 'static>(
    request: impl Future<Output = Result<T, Error>> + Send + 'static,
) -> Result<T, Error> {
    struct AbortOnDrop(AbortHandle);

    impl Drop for AbortOnDrop {
        fn drop(&mut self) {
            self.0.abort();
        }
    }

    let cannot_start = |error| Error::Unavailable(format!("cannot start the client: {error}"));
    let task = background_runtime().map_err(cannot_start)?.spawn(request);
    let _guard = AbortOnDrop(task.abort_handle());
    task.await
        .map_err(|panic| Error::Unknown(panic.to_string()))?
}

fn background_runtime() -> io::Result<Handle> {
    static RUNTIME: Mutex<Option<Handle>> = Mutex::new(None);
    let mut started = RUNTIME.lock();
    if let Some(handle) = &*started {
        return Ok(handle.clone());
    }
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();
    let thread = thread::Builder::new().name("raft-client".to_owned());
    thread.spawn(move || runtime.block_on(future::pending::<()>()))?;
    Ok(started.insert(handle).clone())
}
