//! The deprecated interface of named jobs, on the same gateway, scheduler and executors as the
//! command. Their tasks run in the executor's own process, which builds the job from its name.

pub(crate) mod cluster;
pub(crate) mod error;
pub(crate) mod registry;
pub(crate) mod serve;
mod work;

use std::{io, thread};

use futures::channel::oneshot;
use rdd::internal::cluster_protocol::CredentialsDirectory;

/// This interface has no way to name credentials.
const NO_CREDENTIALS: CredentialsDirectory = CredentialsDirectory {
    path: None,
    requires_tls: false,
};

/// Runs `work`, which may block. Unlike `spawn_blocking`, it does not keep the caller's runtime
/// from shutting down.
async fn on_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    let (sender, result) = oneshot::channel();
    thread::Builder::new().spawn(move || drop(sender.send(work())))?;
    result.await.map_err(io::Error::other)
}
