//! The socket at which a daemon waits for its front end.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, fchmod};
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType};

use crate::Error;

/// A socket for one front end, to which only its owner can connect.
#[derive(Debug)]
pub struct Listener {
    socket: UnixListener,
    path: PathBuf,
    inode: u64,
}

impl Listener {
    /// Listens at `path`. This replaces a socket, or an empty file such as `mktemp` makes.
    ///
    /// # Errors
    ///
    /// Fails if another file is at `path`, or if the socket cannot be created.
    pub fn bind(path: impl AsRef<Path>) -> Result<Self, Error> {
        let path = path.as_ref();
        let is_replaceable = |old: Metadata| {
            let is_empty_file = old.is_file() && old.len() == 0;
            old.file_type().is_socket() || is_empty_file
        };
        if !path.metadata().ok().is_none_or(is_replaceable) {
            return Err(Error::NotASocket(path.into()));
        }
        Self::replace(path).map_err(|error| Error::Listen(path.into(), error))
    }

    /// Waits for a front end. The socket is then removed, so that no second one waits for ever.
    ///
    /// # Errors
    ///
    /// Fails if the process has no free file descriptor.
    pub fn accept(self) -> Result<UnixStream, Error> {
        Ok(self.socket.accept()?.0)
    }

    fn replace(path: &Path) -> io::Result<Self> {
        if path.exists() {
            fs::remove_file(path)?;
        }
        let flags = SocketFlags::CLOEXEC;
        let socket = net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
        // Linux gives the file the socket's mode, so it is never open to others.
        fchmod(&socket, Mode::RUSR | Mode::WUSR)?;
        net::bind(&socket, &SocketAddrUnix::new(path)?)?;
        net::listen(&socket, 1)?;
        Ok(Self {
            socket: socket.into(),
            path: path.into(),
            inode: path.metadata()?.ino(),
        })
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        // A successor may have taken the path.
        if self
            .path
            .metadata()
            .is_ok_and(|file| file.ino() == self.inode)
        {
            _ = fs::remove_file(&self.path);
        }
    }
}
