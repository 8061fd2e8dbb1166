//! Implements smoltcp's `Device` on the network adapter. Frames that the machine sends to itself
//! are looped back without reaching the adapter.

use alloc::boxed::Box;
use alloc::collections::VecDeque;
use alloc::vec;
use core::net::Ipv4Addr;

use smoltcp::phy::{Device, DeviceCapabilities, Medium, RxToken, TxToken};
use smoltcp::time::Instant;

use crate::virtio::network::{self, Adapter, FRAME_SIZE_MAX};

/// Combines an optional network adapter with a loopback queue.
pub(super) struct Link {
    adapter: Option<Adapter>,
    local: Loopback,
}

/// Frames from this machine to itself.
struct Loopback {
    mac: [u8; 6],
    address: Ipv4Addr,
    frames: VecDeque<Box<[u8]>>,
}

impl Link {
    pub(super) fn new(adapter: Option<Adapter>) -> Self {
        let local = Loopback {
            mac: adapter.as_ref().map_or(MAC, |adapter| adapter.mac),
            address: Ipv4Addr::LOCALHOST,
            frames: VecDeque::new(),
        };
        Self { adapter, local }
    }

    pub(super) fn mac(&self) -> [u8; 6] {
        self.local.mac
    }

    /// Sets this machine's IP address. Loopback addresses always count as local too.
    pub(super) fn set_address(&mut self, address: Ipv4Addr) {
        self.local.address = address;
    }

    /// See [`Adapter::publish`].
    pub(super) fn publish(&mut self) {
        if let Some(adapter) = &mut self.adapter {
            adapter.publish();
        }
    }

    /// See [`Adapter::arm_interrupt`].
    pub(super) fn arm_interrupt(&mut self) -> bool {
        self.local.frames.is_empty() && self.adapter.as_mut().is_none_or(Adapter::arm_interrupt)
    }
}

impl Loopback {
    /// Returns whether a frame is sent to this machine's MAC address, or is an ARP request for one
    /// of its IP addresses.
    fn is_for_us(&self, frame: &[u8]) -> bool {
        let target = frame.get(ARP_TARGET..ARP_TARGET + 4);
        let target = target.and_then(|bytes| <[u8; 4]>::try_from(bytes).ok());
        let is_own = |address: Ipv4Addr| address.is_loopback() || address == self.address;
        frame.starts_with(&self.mac)
            || frame.get(12..14) == Some(&ARP) && target.is_some_and(|target| is_own(target.into()))
    }

    /// Loops a frame back if it is for this machine, and returns whether it was. If the queue is
    /// full, the frame is dropped, as on a real network.
    fn try_loop_back(&mut self, frame: &[u8]) -> bool {
        let is_for_us = self.is_for_us(frame);
        if is_for_us && self.frames.len() < FRAMES_MAX {
            self.frames.push_back(frame.into());
        }
        is_for_us
    }
}

/// A received frame.
pub(super) enum RxFrame<'a> {
    Wire(network::RxFrame<'a>),
    Loopback(Box<[u8]>),
}

/// A buffer for a frame to send.
pub(super) struct TxBuffer<'a> {
    wire: Option<network::TxBuffer<'a>>,
    local: &'a mut Loopback,
}

impl Device for Link {
    type RxToken<'a> = RxFrame<'a>;
    type TxToken<'a> = TxBuffer<'a>;

    fn receive(&mut self, _: Instant) -> Option<(RxFrame<'_>, TxBuffer<'_>)> {
        let Self { adapter, local } = self;
        if local.frames.is_empty() {
            let (frame, wire) = adapter.as_mut()?.receive()?;
            let wire = Some(wire);
            return Some((RxFrame::Wire(frame), TxBuffer { wire, local }));
        }
        let wire = match adapter {
            Some(adapter) => Some(adapter.transmit()?),
            None => None,
        };
        let frame = local.frames.pop_front()?;
        Some((RxFrame::Loopback(frame), TxBuffer { wire, local }))
    }

    fn transmit(&mut self, _: Instant) -> Option<TxBuffer<'_>> {
        let Self { adapter, local } = self;
        let wire = match adapter {
            Some(adapter) => Some(adapter.transmit()?),
            None => None,
        };
        Some(TxBuffer { wire, local })
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.medium = Medium::Ethernet;
        capabilities.max_transmission_unit = FRAME_SIZE_MAX;
        capabilities
    }
}

impl RxToken for RxFrame<'_> {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, read: F) -> R {
        match self {
            Self::Wire(frame) => frame.read(read),
            Self::Loopback(frame) => read(&frame),
        }
    }
}

impl TxToken for TxBuffer<'_> {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, length: usize, write: F) -> R {
        let local = self.local;
        if let Some(wire) = self.wire {
            return wire.send_or_loop_back(length, write, |frame| local.try_loop_back(frame));
        }
        let mut frame = vec![0; length];
        let result = write(&mut frame);
        local.try_loop_back(&frame);
        result
    }
}

/// The MAC address of a machine without an adapter. It is locally administered (IEEE 802, 8.4).
const MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];
const ARP: [u8; 2] = [8, 6];
/// The offset of the requested address in an ARP request. RFC 826.
const ARP_TARGET: usize = 14 + 24;
const FRAMES_MAX: usize = 256;
