//! Copies an ioctl's argument to the VM's process, and copies the validated output back to the VMM.
//!
//! The address and length of the output are derived only from the VMM's request, never from the
//! reply.

use std::mem::offset_of;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};

use crate::{Caller, CopiedArgument, codes};
use kvm_bindings::*;
use zerocopy::FromBytes;

use super::call::Call;
use super::eventfds::Eventfds;
use super::vm::Vm;
use crate::server::PAGE;
use crate::server::error::{Error, Result};
use crate::server::protocol::{Request, THE_VM};

/// The direction bits of a request code.
const INPUT: u32 = 1 << 30;
const OUTPUT: u32 = 2 << 30;
/// The maximum number of list entries to copy. The core refuses longer lists without reading them.
const ENTRIES_MAX: u32 = 4096;

/// Reads a field from bytes whose length the broker has chosen or checked.
pub(super) fn read_field_at<T: FromBytes>(bytes: &[u8], offset: usize) -> T {
    T::read_from_prefix(&bytes[offset..])
        .expect("the field is inside the structure")
        .0
}

fn entry_size(code: u32) -> Option<usize> {
    match code {
        codes::GET_MSRS | codes::SET_MSRS => Some(size_of::<kvm_msr_entry>()),
        codes::GET_CPUID2 | codes::SET_CPUID2 | codes::GET_SUPPORTED_HV_CPUID => {
            Some(size_of::<kvm_cpuid_entry2>())
        }
        codes::SET_GSI_ROUTING => Some(size_of::<kvm_irq_routing_entry>()),
        _ => None,
    }
}

#[derive(Debug, Default)]
struct Marshalled {
    bytes: Vec<u8>,
    eventfds: Vec<OwnedFd>,
    /// The part of the reply that the VMM gets, and its destination.
    output: Option<(Range<usize>, u64)>,
    /// The number of pages in a dirty log.
    pages: u64,
}

impl Marshalled {
    fn read(call: &Call<'_>) -> Result<Self> {
        let (code, address) = (call.arguments[1] as u32, call.arguments[2]);
        let (direction, mut length) = match code {
            // The size and direction in these two request codes do not match their arguments.
            codes::REINJECT_CONTROL => (INPUT, 1),
            codes::SET_IRQCHIP => (INPUT, size_of::<kvm_irqchip>()),
            _ if codes::name(code).is_none() => (0, 0),
            _ => (code, (code >> 16 & 0x3fff) as usize),
        };
        if let Some(size) = entry_size(code) {
            length += size * ENTRIES_MAX.min(call.thread.read_word(address)? as u32) as usize;
        }
        let bytes = match direction & INPUT {
            0 => vec![0; length],
            _ => call.thread.read_vec(address, length)?,
        };
        // Discard the output of `KVM_CREATE_DEVICE`. No device is ever created, and the VMM would
        // treat the output as a descriptor.
        let has_output = direction & OUTPUT != 0 && code != codes::CREATE_DEVICE;
        Ok(Self {
            bytes,
            output: has_output.then_some((0..length, address)),
            ..Self::default()
        })
    }

    /// Appends a buffer, and redirects the pointer at `offset` to it.
    fn append(&mut self, offset: usize, buffer: &[u8]) -> Range<usize> {
        let start = self.bytes.len();
        self.bytes[offset..][..8]
            .copy_from_slice(&(CopiedArgument::ADDRESS + start as u64).to_le_bytes());
        self.bytes.extend(buffer);
        start..self.bytes.len()
    }

    /// Attaches the eventfd whose descriptor number is at `offset`, and replaces that number with
    /// the eventfd's index in `self.eventfds`.
    fn attach_eventfd(
        &mut self,
        offset: usize,
        call: &Call<'_>,
        eventfds: &Eventfds,
    ) -> Result<()> {
        let index = self.eventfds.len() as u32;
        self.eventfds
            .push(eventfds.get(call, read_field_at(&self.bytes, offset))?);
        self.bytes[offset..][..4].copy_from_slice(&index.to_le_bytes());
        Ok(())
    }

    /// Attaches the buffers and eventfds that the argument of a VM ioctl refers to.
    fn attach_buffers_and_eventfds(
        &mut self,
        call: &Call<'_>,
        vm: &Vm,
        eventfds: &Eventfds,
    ) -> Result<()> {
        match call.arguments[1] as u32 {
            codes::IOEVENTFD => {
                self.attach_eventfd(offset_of!(kvm_ioeventfd, fd), call, eventfds)?;
            }
            codes::IRQFD => {
                self.attach_eventfd(offset_of!(kvm_irqfd, fd), call, eventfds)?;
                if read_field_at::<u32>(&self.bytes, offset_of!(kvm_irqfd, flags))
                    == KVM_IRQFD_FLAG_RESAMPLE
                {
                    self.attach_eventfd(offset_of!(kvm_irqfd, resamplefd), call, eventfds)?;
                }
            }
            codes::GET_DIRTY_LOG => {
                let pointer = offset_of!(kvm_dirty_log, __bindgen_anon_1);
                let address = read_field_at(&self.bytes, pointer);
                let slot = vm.slots.get(&read_field_at(&self.bytes, 0));
                self.pages = slot.map_or(0, |slot| (slot.end - slot.start) / PAGE);
                let bitmap = vec![0; 8 * self.pages.div_ceil(64) as usize];
                self.output = Some((self.append(pointer, &bitmap), address));
            }
            codes::X86_SET_MSR_FILTER => {
                let ranges = offset_of!(kvm_msr_filter, ranges)..size_of::<kvm_msr_filter>();
                for range in ranges.step_by(size_of::<kvm_msr_filter_range>()) {
                    let count: u32 =
                        read_field_at(&self.bytes, range + offset_of!(kvm_msr_filter_range, nmsrs));
                    let pointer = range + offset_of!(kvm_msr_filter_range, bitmap);
                    if count > 8 * KVM_MSR_FILTER_MAX_BITMAP_SIZE {
                        return Err(libc::EINVAL.into());
                    }
                    let bitmap = call.thread.read_vec(
                        read_field_at(&self.bytes, pointer),
                        count.div_ceil(8) as usize,
                    )?;
                    self.append(pointer, &bitmap);
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Validates a successful reply from the VM's process, by checking each value that a VMM uses
    /// as a length, index or descriptor.
    fn is_valid_reply(&self, code: u32, result: u64, reply: &[u8]) -> bool {
        let count = |bytes| u64::from(read_field_at::<u32>(bytes, 0));
        reply.len() == self.bytes.len()
            && match code {
                codes::GET_MSRS | codes::SET_MSRS => {
                    count(reply) == count(&self.bytes) && result <= count(reply)
                }
                codes::SIGNAL_MSI | codes::GET_TSC_KHZ => true,
                _ if result != 0 => false,
                codes::GET_MSR_INDEX_LIST
                | codes::GET_MSR_FEATURE_INDEX_LIST
                | codes::GET_SUPPORTED_CPUID
                | codes::GET_EMULATED_CPUID => false,
                codes::GET_XCRS => count(reply) <= KVM_MAX_XCRS.into(),
                codes::GET_NESTED_STATE => {
                    read_field_at::<u32>(reply, offset_of!(kvm_nested_state, size)) as usize
                        == reply.len()
                }
                codes::GET_DIRTY_LOG => {
                    self.pages.is_multiple_of(64)
                        || read_field_at::<u64>(reply, reply.len() - 8) >> (self.pages % 64) == 0
                }
                _ if entry_size(code).is_some() => count(reply) <= count(&self.bytes),
                _ => codes::name(code).is_some(),
            }
    }
}

impl Vm {
    /// Lets the VM's process handle an ioctl on `target`.
    pub(super) fn forward(
        &mut self,
        call: &Call<'_>,
        target: u64,
        eventfds: &Eventfds,
    ) -> Result<u64> {
        let code = call.arguments[1] as u32;
        let mut argument = Marshalled::read(call)?;
        if target == THE_VM {
            argument.attach_buffers_and_eventfds(call, self, eventfds)?;
        }
        let value = if argument.bytes.is_empty() {
            call.arguments[2]
        } else {
            CopiedArgument::ADDRESS
        };
        let files: Vec<_> = argument.eventfds.iter().map(AsFd::as_fd).collect();
        let request = Request::Ioctl {
            target,
            code,
            value,
        };
        let (result, reply) = match (target == THE_VM).then(|| {
            self.low_lines
                .cached_reply_if_repeated(code, &argument.bytes)
        }) {
            Some(Some(reply)) => (0, reply),
            _ => self.process.request(request, &argument.bytes, &files)?,
        };
        if !argument.is_valid_reply(code, result, &reply) {
            return Err(Error::invalid_reply());
        }
        self.low_lines.record(code, &argument.bytes, &reply);
        if let Some((part, address)) = argument.output {
            call.thread.write(address, &reply[part])?;
        }
        Ok(result)
    }
}

#[cfg(test)]
mod tests {
    use zerocopy::IntoBytes;

    use super::*;

    #[test]
    fn reply_cannot_exceed_the_vmms_buffers() {
        let sent = Marshalled {
            bytes: [2_u64, 0].as_bytes().into(),
            pages: 3,
            ..Marshalled::default()
        };
        for (code, result, reply, expected) in [
            (codes::GET_MSRS, 2, &[2_u64, 9][..], true),
            (codes::GET_MSRS, 3, &[2, 9], false),
            (codes::GET_MSRS, 2, &[3, 9], false),
            (codes::GET_MSRS, 0, &[], false),
            (codes::GET_CPUID2, 0, &[1, 9], true),
            (codes::GET_CPUID2, 0, &[3, 9], false),
            (codes::GET_XCRS, 0, &[17, 0], false),
            (codes::GET_NESTED_STATE, 0, &[17 << 32, 0], false),
            (codes::GET_DIRTY_LOG, 0, &[2, 0b111], true),
            (codes::GET_DIRTY_LOG, 0, &[2, 0b1000], false),
            (codes::GET_REGS, 5, &[2, 0], false),
            (0xaece, 0, &[2, 0], false),
        ] {
            assert_eq!(
                sent.is_valid_reply(code, result, reply.as_bytes()),
                expected,
                "{code:#x} {result} {reply:?}"
            );
        }
    }
}
