//! Opens the sockets, pipes and files behind character devices.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::net::{TcpListener, TcpStream, ToSocketAddrs};
use std::os::fd::{AsFd, OwnedFd, RawFd};
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::thread;

use anyhow::{Context, Result, ensure};
use rustix::net::{SocketFlags, accept_with};
use rustix::process::{PidfdFlags, PidfdGetfdFlags};

use super::chardev_config::{Address, Socket};

/// Connects or listens, then serves one connection at a time on a new thread.
pub(crate) fn serve_connections(
    socket: &Socket,
    mut serve: impl FnMut(File) + Send + 'static,
) -> Result<Option<SocketFile>> {
    if !socket.is_server {
        let peer = connect(&socket.address)?;
        thread::spawn(move || serve(peer));
        return Ok(None);
    }
    let (listener, file) = Listener::bind(socket)?;
    let first = socket.waits.then(|| listener.accept()).transpose();
    let mut first = first.context("cannot wait for a connection")?;
    thread::spawn(move || {
        while let Some(peer) = first.take().or_else(|| listener.accept().ok()) {
            serve(peer);
        }
    });
    Ok(file)
}

enum Listener {
    Unix(UnixListener),
    Tcp(TcpListener),
    Inherited(File),
}

/// Unlinks a Unix socket on drop.
#[derive(Debug)]
pub(crate) struct SocketFile(PathBuf);

impl Listener {
    fn bind(server: &Socket) -> Result<(Self, Option<SocketFile>)> {
        match &server.address {
            Address::Unix(path) => {
                // Remove a stale socket, but no other kind of file.
                let old = fs::symlink_metadata(path);
                if old.is_ok_and(|old| old.file_type().is_socket()) {
                    let _ = fs::remove_file(path);
                }
                let listener = UnixListener::bind(path);
                let named = || format!("cannot listen at {}", path.display());
                let file = SocketFile(path.clone());
                Ok((Self::Unix(listener.with_context(named)?), Some(file)))
            }
            Address::Tcp(address) => {
                let named = || format!("cannot listen at {address}");
                let resolved: Vec<_> = address.to_socket_addrs().with_context(named)?.collect();
                let is_loopback = resolved
                    .iter()
                    .all(|at| at.ip().to_canonical().is_loopback());
                ensure!(
                    is_loopback || server.is_insecure,
                    "anyone who reaches {address} would control the guest: listen at 127.0.0.1 or on a Unix socket, or add insecure=on"
                );
                let listener = TcpListener::bind(&resolved[..]);
                Ok((Self::Tcp(listener.with_context(named)?), None))
            }
            Address::Inherited(number) => Ok((Self::Inherited(socket(*number)?), None)),
        }
    }

    fn accept(&self) -> io::Result<File> {
        Ok(match self {
            Self::Unix(listener) => OwnedFd::from(listener.accept()?.0).into(),
            Self::Tcp(listener) => OwnedFd::from(listener.accept()?.0).into(),
            Self::Inherited(listener) => accept_with(listener, SocketFlags::CLOEXEC)?.into(),
        })
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

/// Duplicates an inherited socket, and makes it blocking.
fn socket(number: RawFd) -> Result<File> {
    let named = || format!("cannot use the socket {number} (system call pidfd_getfd)");
    let socket = duplicate(number).with_context(named)?;
    rustix::net::sockopt::socket_type(&socket).with_context(named)?;
    rustix::io::ioctl_fionbio(&socket, false).with_context(named)?;
    Ok(socket)
}

pub(crate) fn connect(address: &Address) -> Result<File> {
    Ok(match address {
        Address::Inherited(number) => socket(*number)?,
        Address::Unix(path) => {
            let connected = UnixStream::connect(path);
            let named = || format!("cannot connect to {}", path.display());
            OwnedFd::from(connected.with_context(named)?).into()
        }
        Address::Tcp(address) => {
            let connected = TcpStream::connect(address);
            let named = || format!("cannot connect to {address}");
            OwnedFd::from(connected.with_context(named)?).into()
        }
    })
}

pub(crate) fn standard_input() -> io::Result<File> {
    Ok(io::stdin().as_fd().try_clone_to_owned()?.into())
}

/// Opens `PATH.in` for reading and `PATH.out` for writing, or else `PATH` for both.
pub(crate) fn pipe(path: &Path) -> Result<(File, File)> {
    let with = |end: &str| {
        let mut name = path.as_os_str().to_owned();
        name.push(end);
        PathBuf::from(name)
    };
    let (from, to) = (with(".in"), with(".out"));
    let named = || format!("cannot open {}", path.display());
    if from.exists() && to.exists() {
        // Opening a FIFO read-write does not block.
        let open = |path: &Path| OpenOptions::new().read(true).write(true).open(path);
        return Ok((
            open(&from).with_context(named)?,
            open(&to).with_context(named)?,
        ));
    }
    let both = match duplicate_inherited_fd(path) {
        Some(file) => file,
        None => OpenOptions::new().read(true).write(true).open(path),
    };
    let both = both.with_context(named)?;
    let other = both.try_clone().with_context(named)?;
    Ok((both, other))
}

/// Creates or truncates a file. An inherited descriptor is not truncated.
pub(crate) fn open_output(path: &Path) -> Result<File> {
    let file = match duplicate_inherited_fd(path) {
        Some(file) => file,
        None => File::create(path),
    };
    file.with_context(|| format!("cannot write {}", path.display()))
}

/// Duplicates the descriptor behind a path such as `/dev/fd/3`. Reopening would lose the file
/// offset, and fails for sockets.
fn duplicate_inherited_fd(path: &Path) -> Option<io::Result<File>> {
    let path = path.to_str()?;
    let number = match path {
        "/dev/stdin" => 0,
        "/dev/stdout" => 1,
        "/dev/stderr" => 2,
        _ => ["/proc/self/fd/", "/dev/fd/"]
            .iter()
            .find_map(|dir| path.strip_prefix(dir)?.parse().ok())?,
    };
    Some(duplicate(number))
}

fn duplicate(number: RawFd) -> io::Result<File> {
    let own = match number {
        0 => return standard_input(),
        1 => io::stdout().as_fd().try_clone_to_owned()?,
        2 => io::stderr().as_fd().try_clone_to_owned()?,
        _ => {
            let own = rustix::process::getpid();
            let own = rustix::process::pidfd_open(own, PidfdFlags::empty())?;
            let copied = rustix::process::pidfd_getfd(own, number, PidfdGetfdFlags::empty());
            // If `pidfd_getfd` fails, reopen the descriptor through `/proc`. This works for
            // everything except sockets.
            return copied.map(File::from).or_else(|_| {
                let path = format!("/proc/self/fd/{number}");
                OpenOptions::new().read(true).append(true).open(&path)
            });
        }
    };
    Ok(own.into())
}
