//! A network backend that uses a host TAP device.
#![expect(
    unsafe_code,
    reason = "a tap device gets its name by an ioctl; this module holds the one call"
)]

use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;

use crate::devices::Wire;

/// A TAP device that carries plain Ethernet frames, without extra headers or segmentation offload.
#[derive(Debug)]
pub struct Tap {
    device: File,
    next_poll_ns: u64,
    lost: u64,
    /// The receive buffer.
    frame: Box<[u8]>,
}

/// Why a TAP device cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum TapError {
    /// The name is empty, too long, or contains a NUL byte.
    #[error("{name:?} is not a valid interface name")]
    Name {
        /// The name.
        name: String,
    },
    /// The host lacks the TUN driver or denies access to it.
    #[error("/dev/net/tun cannot be opened")]
    Open(#[source] io::Error),
    /// The interface is in use, is not a TAP device, or must first be created by a privileged user:
    /// `ip tuntap add dev NAME mode tap user USER`.
    #[error(
        "cannot use the tap device {name}: it needs CAP_NET_ADMIN, or root runs `ip tuntap add dev {name} mode tap user $USER` once"
    )]
    Attach {
        /// The name.
        name: String,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
}

impl Tap {
    /// Attaches to the TAP device `name`, creating it if necessary and permitted.
    ///
    /// # Errors
    ///
    /// If the name is invalid or the host denies access.
    pub fn open(name: &str) -> Result<Self, TapError> {
        let request = build_ifreq(name).ok_or_else(|| TapError::Name { name: name.into() })?;
        let device = OpenOptions::new()
            .read(true)
            .write(true)
            .custom_flags(libc::O_NONBLOCK)
            .open("/dev/net/tun")
            .map_err(TapError::Open)?;
        // SAFETY: `device` is open for the call, and TUNSETIFF reads and writes one `ifreq`, which
        // `request` is.
        let answer = unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, &request) };
        if answer < 0 {
            return Err(TapError::Attach {
                name: name.into(),
                source: io::Error::last_os_error(),
            });
        }
        Ok(Self {
            device,
            next_poll_ns: 0,
            lost: 0,
            frame: vec![0; FRAME_MAX].into_boxed_slice(),
        })
    }

    /// The number of frames dropped on transmit.
    #[must_use]
    pub fn lost(&self) -> u64 {
        self.lost
    }
}

impl Wire for Tap {
    fn send(&mut self, frame: &[u8], _: u64) {
        // A full queue loses frames, as does an interface that is down.
        self.lost += u64::from(self.device.write(frame).is_err());
    }

    fn advance(&mut self, now: u64, frames: &mut VecDeque<Vec<u8>>) {
        self.next_poll_ns = now.saturating_add(POLL_INTERVAL_NS);
        for _ in 0..FRAMES_PER_POLL {
            match self.device.read(&mut self.frame) {
                Ok(length) => frames.push_back(self.frame[..length].to_vec()),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(_) => break,
            }
        }
    }

    fn next_deadline(&self) -> Option<u64> {
        Some(self.next_poll_ns)
    }

    fn resume(&mut self, now: u64) {
        self.next_poll_ns = now;
    }
}

fn build_ifreq(name: &str) -> Option<libc::ifreq> {
    let fits = !name.is_empty() && name.len() < libc::IFNAMSIZ && !name.contains('\0');
    let flags = i16::try_from(libc::IFF_TAP | libc::IFF_NO_PI).ok()?;
    let mut request = libc::ifreq {
        ifr_name: [0; libc::IFNAMSIZ],
        ifr_ifru: libc::__c_anonymous_ifr_ifru { ifru_flags: flags },
    };
    for (place, byte) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *place = byte.cast_signed();
    }
    fits.then_some(request)
}

/// The polling interval.
const POLL_INTERVAL_NS: u64 = 500_000;
/// Maximum number of frames read per poll.
const FRAMES_PER_POLL: usize = 64;
/// The size of the receive buffer.
const FRAME_MAX: usize = 65_553;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_interface_names_are_rejected() {
        for name in ["", "sixteen-letters-", "a\0b"] {
            assert!(matches!(Tap::open(name), Err(TapError::Name { .. })));
        }
    }

    #[test]
    fn attach_error_names_interface() {
        // `lo` exists and is not a TAP device, so this fails with or without privileges.
        match Tap::open("lo") {
            Err(TapError::Attach { name, .. }) => assert_eq!(name, "lo"),
            Err(TapError::Open(error)) => test_support::skip("tun", error),
            other => panic!("{other:?}"),
        }
    }
}
