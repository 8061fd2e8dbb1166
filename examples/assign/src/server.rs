//! Serves our network adapter on a vfio-user socket.

use std::fs::Metadata;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use machine::network::Wire;
use vfio_user_protocol::linux::{DmaCounts, Session};

use crate::nic::Nic;

/// Serves one client after the other, each with a new adapter. With `once`, stops after the first
/// client.
///
/// # Errors
///
/// If the socket cannot be created. A protocol error by a client only ends its session; it is
/// printed.
pub fn serve(path: &Path, once: bool, wire: impl Fn() -> Result<Box<dyn Wire>>) -> Result<()> {
    let listener = listen(path)?;
    eprintln!("assign: an 82540EM at {}", path.display());
    loop {
        let (stream, _) = listener.accept()?;
        let mut session = Session::new(stream, Nic::new(wire()?))?;
        let end = session.run();
        eprintln!("assign: {}", summary(&session));
        if let Err(error) = end {
            let error = anyhow::Error::from(error);
            eprintln!("assign: the session ended early: {error:#}");
        }
        if once {
            return Ok(());
        }
    }
}

/// Replaces a socket that no process listens on any more, or an empty file such as `mktemp` makes.
fn listen(path: &Path) -> Result<UnixListener> {
    // Linux also refuses a connection to an ordinary file, so the error does not tell them apart.
    let is_replaceable = |old: Metadata| {
        let is_empty_file = old.is_file() && old.len() == 0;
        old.file_type().is_socket() || is_empty_file
    };
    ensure!(
        path.metadata().ok().is_none_or(is_replaceable),
        "{} exists and is not a socket: choose another path",
        path.display()
    );
    if UnixStream::connect(path)
        .is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionRefused)
    {
        std::fs::remove_file(path).with_context(|| path.display().to_string())?;
    }
    UnixListener::bind(path).with_context(|| format!("no socket at {}", path.display()))
}

fn summary(session: &Session<Nic>) -> String {
    let (sent, received) = session.function.frames();
    let DmaCounts {
        mapped,
        files,
        messages,
        refused,
    } = session.dma();
    format!(
        "the guest sent {sent} frames and received {received}; DMA: {mapped} pieces of mapped memory, {files} of \
         files, {messages} messages, {refused} refused; {} messages turned down",
        session.refused()
    )
}
