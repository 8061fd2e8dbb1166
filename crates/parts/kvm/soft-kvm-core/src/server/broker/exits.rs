//! Validates the `kvm_run` of a VM's process. VMMs trust its offsets and lengths, so they never
//! share that page with the process.

use std::mem::offset_of;
use std::ops::Range;

use kvm_bindings::*;
use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::arguments::read_field_at;
use crate::server::error::{Error, Result};
use crate::server::protocol::{PIO, RUN_STATE};

pub(super) const REASON: usize = offset_of!(kvm_run, exit_reason);
pub(super) const DETAILS: Range<usize> =
    offset_of!(kvm_run, __bindgen_anon_1)..offset_of!(kvm_run, kvm_valid_regs);

#[repr(C)]
#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable)]
struct Io {
    is_write: u8,
    size: u8,
    port: u16,
    count: u32,
    data_offset: u64,
}

#[repr(C)]
#[derive(FromBytes)]
struct Mmio {
    address: u64,
    data: [u8; 8],
    length: u32,
    is_write: u8,
}

/// A single write to a device, which may be coalesced.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct DeviceWrite {
    pub(super) is_port: bool,
    pub(super) address: u64,
    pub(super) length: u8,
    pub(super) data: [u8; 8],
}

/// Validates the exit in a run message of at least `RUN_STATE` bytes.
pub(super) fn validate(message: &[u8]) -> Result<Option<DeviceWrite>> {
    let pio = &message[RUN_STATE..];
    let (is_valid, write) = match read_field_at(message, REASON) {
        KVM_EXIT_IO => {
            let io: Io = read_field_at(message, DETAILS.start);
            let is_valid = io.is_write <= 1
                && matches!(io.size, 1 | 2 | 4)
                && io.data_offset == PIO as u64
                && (1..=PIO).contains(&pio.len())
                && pio.len() == usize::from(io.size) * io.count as usize;
            let data = std::array::from_fn(|index| pio.get(index).copied().unwrap_or(0));
            let write = DeviceWrite {
                is_port: true,
                address: io.port.into(),
                length: io.size,
                data,
            };
            (
                is_valid,
                (io.is_write == 1 && io.count == 1).then_some(write),
            )
        }
        KVM_EXIT_MMIO => {
            let Mmio {
                address,
                data,
                length,
                is_write,
            } = read_field_at(message, DETAILS.start);
            let write = DeviceWrite {
                is_port: false,
                address,
                length: length as u8,
                data,
            };
            (
                is_write <= 1 && (1..=8).contains(&length),
                (is_write == 1).then_some(write),
            )
        }
        // The second word is the number of data words.
        KVM_EXIT_INTERNAL_ERROR => (read_field_at::<u32>(message, DETAILS.start + 4) == 0, None),
        KVM_EXIT_HLT
        | KVM_EXIT_INTR
        | KVM_EXIT_DEBUG
        | KVM_EXIT_SHUTDOWN
        | KVM_EXIT_IRQ_WINDOW_OPEN
        | KVM_EXIT_IOAPIC_EOI
        | KVM_EXIT_SET_TPR
        | KVM_EXIT_X86_RDMSR
        | KVM_EXIT_X86_WRMSR => (true, None),
        _ => (false, None),
    };
    is_valid.then_some(write).ok_or_else(Error::invalid_reply)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_valid(reason: u32, details: &[u8], pio: usize) -> bool {
        let mut message = vec![0; RUN_STATE + pio];
        reason.write_to_prefix(&mut message[REASON..]).unwrap();
        details.write_to_prefix(&mut message[DETAILS]).unwrap();
        validate(&message).is_ok()
    }

    #[test]
    fn exit_cannot_point_outside_kvm_run() {
        let io = Io {
            is_write: 0,
            size: 4,
            port: 1,
            count: 1024,
            data_offset: 4096,
        };
        assert!(is_valid(KVM_EXIT_IO, io.as_bytes(), 4096));
        for wrong in [
            Io { count: 1025, ..io },
            Io {
                data_offset: 1 << 20,
                ..io
            },
            Io {
                size: 8,
                count: 512,
                ..io
            },
        ] {
            assert!(!is_valid(KVM_EXIT_IO, wrong.as_bytes(), 4096));
        }
        assert!(is_valid(KVM_EXIT_MMIO, [0, 0, 8_u64].as_bytes(), 0));
        assert!(!is_valid(KVM_EXIT_MMIO, [0, 0, 9_u64].as_bytes(), 0));
        assert!(!is_valid(
            KVM_EXIT_INTERNAL_ERROR,
            [1, 17_u32].as_bytes(),
            0
        ));
        assert!(!is_valid(KVM_EXIT_SYSTEM_EVENT, &[], 0));
    }
}
