//! Connects to a node, which may not have started yet.

use std::io::{self, ErrorKind, Write};
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(20);

/// Repeats `attempt` until it succeeds, or until `gives_up` returns true after a failure. The error
/// is that of the last attempt, with `TimedOut` in place of `WouldBlock`.
///
/// The pauses grow with the time waited, so that a long wait does not flood another program.
pub fn retry<T>(
    gives_up: impl Fn() -> bool,
    mut attempt: impl FnMut() -> io::Result<T>,
) -> io::Result<T> {
    let start = Instant::now();
    loop {
        let pause = (start.elapsed() / 16).clamp(PAUSE_MIN, PAUSE_MAX);
        match attempt() {
            Err(_) if !gives_up() => thread::sleep(pause),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                return Err(ErrorKind::TimedOut.into());
            }
            result => return result,
        }
    }
}

/// Returns a blocking stream with `TCP_NODELAY`.
pub(crate) fn connect(address: SocketAddr, timeout: Duration) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect_timeout(&address, timeout)?;
    // If nothing listens on a local port, the kernel may choose that port as the source. The
    // socket is then connected to itself.
    if stream.local_addr()? == address {
        // An orderly close would block the port for a minute in TIME_WAIT, and the node that owns
        // it could not start. A socket that is closed with unread data is reset instead.
        stream.write_all(&[0])?;
        stream.peek(&mut [0])?;
        return Err(ErrorKind::ConnectionRefused.into());
    }
    stream.set_nodelay(true)?;
    Ok(stream)
}
