//! `KVM_IOEVENTFD`: writes of the guest that signal an eventfd instead of causing an exit.

use std::sync::Arc;

use kvm_bindings::{
    kvm_ioeventfd, kvm_ioeventfd_flag_nr_datamatch, kvm_ioeventfd_flag_nr_deassign,
    kvm_ioeventfd_flag_nr_pio,
};
use parking_lot::RwLock;

use crate::sys::eventfd::EventFd;
use crate::{Caller, IoctlResult, require};

const DATAMATCH: u32 = 1 << kvm_ioeventfd_flag_nr_datamatch;
const PIO: u32 = 1 << kvm_ioeventfd_flag_nr_pio;
const DEASSIGN: u32 = 1 << kvm_ioeventfd_flag_nr_deassign;

/// The guest writes that an ioeventfd matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Pattern {
    is_port: bool,
    address: u64,
    /// The length of the write in bytes. 0 matches any length.
    length: usize,
    /// `None` matches any value.
    value: Option<u64>,
}

impl Pattern {
    /// Returns whether a single write could match both patterns.
    fn overlaps(&self, other: &Self) -> bool {
        (self.is_port, self.address) == (other.is_port, other.address)
            && (self.length == 0 || other.length == 0 || self.length == other.length)
            && self.value.zip(other.value).is_none_or(|(a, b)| a == b)
    }
}

/// The ioeventfds of a VM.
#[derive(Clone, Debug, Default)]
pub(crate) struct IoEvents(Arc<RwLock<Vec<(Pattern, EventFd)>>>);

impl IoEvents {
    pub(crate) fn change(&self, request: &kvm_ioeventfd, caller: &dyn Caller) -> IoctlResult {
        let pattern = Pattern {
            is_port: request.flags & PIO != 0,
            address: request.addr,
            length: request.len as usize,
            value: (request.flags & DATAMATCH != 0).then_some(request.datamatch),
        };
        let event = EventFd::duplicate(caller, request.fd)?;
        let mut events = self.0.write();
        if request.flags & DEASSIGN != 0 {
            let index = events
                .iter()
                .position(|old| old.0 == pattern && old.1.is_same(&event));
            events.remove(index.ok_or(libc::ENOENT)?);
            return Ok(0);
        }
        require(request.flags & !(DATAMATCH | PIO) == 0)?;
        require(matches!(
            (request.len, pattern.value),
            (0, None) | (1 | 2 | 4 | 8, _)
        ))?;
        require(request.addr.checked_add(request.len.into()).is_some())?;
        if events.iter().any(|(old, _)| old.overlaps(&pattern)) {
            return Err(libc::EEXIST);
        }
        events.push((pattern, event));
        Ok(0)
    }

    /// Signals the eventfd for a write; `false` if there is none.
    pub(crate) fn trigger(&self, is_port: bool, address: u64, data: &[u8]) -> bool {
        let mut value = [0; 8];
        value[..data.len()].copy_from_slice(data);
        let write = Pattern {
            is_port,
            address,
            length: data.len(),
            value: Some(u64::from_le_bytes(value)),
        };
        let events = self.0.read();
        let found = events.iter().find(|(pattern, _)| pattern.overlaps(&write));
        found.inspect(|(_, event)| event.signal()).is_some()
    }
}
