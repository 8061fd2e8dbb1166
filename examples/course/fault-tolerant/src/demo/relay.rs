//! A connection between two hosts that can be cut: data is dropped, and neither end is notified.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

#[derive(Debug)]
pub(crate) struct Relay {
    address: SocketAddr,
    cut: Arc<AtomicBool>,
}

impl Relay {
    /// Creates a relay to `host`; connections to its [`address`](Self::address) are forwarded
    /// there.
    pub(crate) fn to(host: String) -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let address = listener.local_addr()?;
        let cut = Arc::new(AtomicBool::new(false));
        let is_cut = Arc::clone(&cut);
        thread::spawn(move || {
            for near in listener.incoming().map_while(Result::ok) {
                // If the host cannot be reached, the connection ends.
                let _ = connect(near, &host, &is_cut);
            }
        });
        Ok(Self { address, cut })
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    pub(crate) fn cut(&self) {
        self.cut.store(true, Ordering::SeqCst);
    }

    /// Lets new connections through. Connections that have lost data end.
    pub(crate) fn mend(&self) {
        self.cut.store(false, Ordering::SeqCst);
    }
}

fn connect(near: TcpStream, host: &str, is_cut: &Arc<AtomicBool>) -> io::Result<()> {
    let far = TcpStream::connect(host)?;
    for stream in [&near, &far] {
        stream.set_nodelay(true)?;
    }
    for (from, to) in [(near.try_clone()?, far.try_clone()?), (far, near)] {
        let cut = Arc::clone(is_cut);
        thread::spawn(move || pass(from, to, &cut));
    }
    Ok(())
}

/// Forwards bytes, or drops them while the connection is cut.
fn pass(mut from: TcpStream, mut to: TcpStream, cut: &AtomicBool) {
    let mut bytes = vec![0; 1 << 16];
    let mut lacks_some = false;
    while let Ok(length @ 1..) = from.read(&mut bytes) {
        if cut.load(Ordering::SeqCst) {
            lacks_some = true;
        } else if lacks_some || to.write_all(&bytes[..length]).is_err() {
            break;
        }
    }
    if cut.load(Ordering::SeqCst) {
        // Keeps the socket open, so that the other end does not notice.
        std::mem::forget(to);
    } else {
        for stream in [from, to] {
            // The connection may have ended already.
            let _ = stream.shutdown(std::net::Shutdown::Both);
        }
    }
}
