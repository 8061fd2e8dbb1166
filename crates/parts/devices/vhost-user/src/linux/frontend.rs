//! The request sequences with which a front end sets up a back end.

use std::os::fd::BorrowedFd;

use virtqueue::{Config, Layout};

use super::ConnectionError;
use super::socket::Socket;
use crate::{ProtocolFeatures, Reply, Request, VHOST_USER_F_PROTOCOL_FEATURES, VringAddresses};

/// Takes ownership of the back end, and enables the `required` virtio features and those of
/// `optional` that it offers. Returns the enabled features.
///
/// # Errors
///
/// If the back end lacks a required feature, or the connection fails.
pub fn negotiate(
    socket: &mut Socket,
    required: u64,
    optional: u64,
) -> Result<u64, ConnectionError> {
    socket.ask(&Request::SetOwner, &[])?;
    let offered = feature_bits(socket, &Request::Features)?;
    if offered & required != required {
        let features = required & !offered;
        return Err(ConnectionError::Features { features });
    }
    let protocol = offered & VHOST_USER_F_PROTOCOL_FEATURES;
    if protocol != 0 {
        let chosen = feature_bits(socket, &Request::ProtocolFeatures)? & ProtocolFeatures::MQ.0;
        socket.ask(&Request::SetProtocolFeatures(chosen), &[])?;
    }
    let features = required | protocol | offered & optional;
    socket.ask(&Request::SetFeatures(features), &[])?;
    Ok(features)
}

fn feature_bits(socket: &mut Socket, request: &Request) -> Result<u64, ConnectionError> {
    match socket.ask(request, &[])? {
        Reply::Number(bits) => Ok(bits),
        _ => unreachable!("the request determines how its reply is decoded"),
    }
}

/// Starts an empty ring, after the memory table was sent. `user_offset` is the user address of the
/// ring's memory region minus its guest address. `kick` and `call` are eventfds.
///
/// # Errors
///
/// If the connection fails.
pub fn start_ring(
    socket: &mut Socket,
    index: u8,
    config: &Config,
    user_offset: u64,
    kick: BorrowedFd<'_>,
    call: BorrowedFd<'_>,
) -> Result<(), ConnectionError> {
    let (ring, size) = (index.into(), config.size.into());
    let base = match config.layout {
        Layout::Split => 0,
        // Both indices are 0, with wrap counter 1.
        Layout::Packed => 0x8000_8000,
    };
    socket.ask(&Request::SetVringSize { ring, size }, &[])?;
    socket.ask(&Request::SetVringBase { ring, base }, &[])?;
    let addresses = VringAddresses {
        ring,
        flags: 0,
        descriptors: config.descriptors.wrapping_add(user_offset),
        device: config.device.wrapping_add(user_offset),
        driver: config.driver.wrapping_add(user_offset),
        log: 0,
    };
    socket.ask(&Request::SetVringAddresses(addresses), &[])?;
    let (ring, has_fd) = (index, true);
    socket.ask(&Request::SetVringCall { ring, has_fd }, &[call])?;
    socket.ask(&Request::SetVringKick { ring, has_fd }, &[kick])?;
    Ok(())
}

/// Enables or disables a ring, and waits until the change has taken effect.
///
/// # Errors
///
/// If the connection fails.
pub fn enable_ring(socket: &mut Socket, ring: u32, enabled: bool) -> Result<(), ConnectionError> {
    socket.ask(&Request::SetVringEnable { ring, enabled }, &[])?;
    // `SET_VRING_ENABLE` has no reply, so send a request that has one. Requests are handled in
    // order, so its reply confirms the change.
    socket.ask(&Request::Features, &[]).map(drop)
}
