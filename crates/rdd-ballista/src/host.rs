//! What the servers need from their host: ports, processors, directories and random numbers.

use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU16;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Context, Result};
use tokio::net::{TcpListener, TcpSocket};

/// Binds a listener and sets the socket options that accepted connections inherit. tonic does not
/// set these options on a listener that is passed to it.
pub(crate) fn listen(address: SocketAddr) -> Result<TcpListener> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()
    } else {
        TcpSocket::new_v6()
    }?;
    socket.set_reuseaddr(true)?;
    socket.set_nodelay(true)?;
    socket.set_keepalive(true)?;
    let listener = socket.bind(address).and_then(|()| socket.listen(1024));
    listener.with_context(|| format!("cannot listen on {address}"))
}

pub(crate) fn slots_per_executor(chosen: Option<NonZeroU16>, executors: u16) -> usize {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    chosen.map_or(processors.div_ceil(executors.into()), |slots| {
        slots.get().into()
    })
}

pub(crate) fn private_directory(parent: &Path) -> Result<tempfile::TempDir> {
    let directory = tempfile::Builder::new()
        .prefix("rdd-ballista-")
        .permissions(PermissionsExt::from_mode(0o700))
        .tempdir_in(parent);
    directory.with_context(|| format!("cannot create a directory in {}", parent.display()))
}

/// Returns a random ID for a session or file, so that IDs do not repeat after a restart.
pub(crate) fn random_number() -> u64 {
    uuid::Uuid::new_v4().as_u64_pair().1
}

pub(crate) fn url_host(ip: IpAddr) -> String {
    match ip {
        IpAddr::V4(ip) => ip.to_string(),
        IpAddr::V6(ip) => format!("[{ip}]"),
    }
}
