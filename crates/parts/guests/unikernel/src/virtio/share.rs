//! The virtio-9p transport, which carries 9P messages for a directory that the host shares.
//! Messages are sent one at a time, and the CPU sleeps until the reply arrives. See
//! `include/uapi/linux/virtio_9p.h` in Linux.

use super::VirtioError;
use super::queue::{Buffer, Queue};
use super::transport::Transport;
use crate::interrupts;

#[derive(Debug)]
pub(crate) struct Share {
    queue: Queue<2>,
}

impl Share {
    /// Finds and initializes the device with the mount tag `tag`.
    pub(crate) fn find(tag: &[u8]) -> Result<Self, VirtioError> {
        let mut nth = 0;
        let mut transport = loop {
            let transport = Transport::find(DEVICE_TYPE_9P, nth)?;
            let config = transport.config::<{ 2 + TAG_MAX }>();
            let length = usize::from(u16::from_le_bytes([config[0], config[1]]));
            if config[2..].get(..length) == Some(tag) {
                break transport;
            }
            nth += 1;
        };
        transport.negotiate(0, MOUNT_TAG)?;
        transport.enable_interrupts()?;
        let queue = transport.set_up_queue(0)?;
        transport.set_driver_ok();
        Ok(Self { queue })
    }

    /// Sends a message and waits for the reply. Returns the length of the reply.
    #[expect(unsafe_code, reason = "hands buffers to the device")]
    pub(crate) fn request(
        &mut self,
        message: &[u8],
        reply: &mut [u8],
    ) -> Result<usize, VirtioError> {
        let buffers = [
            (message.as_ptr() as u64, message.len(), false),
            (reply.as_mut_ptr() as u64, reply.len(), true),
        ];
        let buffers = buffers.map(|(address, length, is_device_writable)| Buffer {
            address,
            length: u32::try_from(length).unwrap_or(u32::MAX),
            is_device_writable,
        });
        // SAFETY: both buffers are in the kernel's memory, and borrowed by this function, which
        // returns when the device is done.
        unsafe { self.queue.add(0, &buffers) };
        self.queue.publish();
        loop {
            if let Some((_, written)) = self.queue.pop_used() {
                let written = written as usize;
                return (written <= reply.len())
                    .then_some(written)
                    .ok_or(VirtioError::Failed);
            }
            let were_enabled = interrupts::disable();
            if self.queue.arm_interrupt() {
                interrupts::wait(None);
            }
            interrupts::restore(were_enabled);
        }
    }
}

const DEVICE_TYPE_9P: u16 = 9;
const MOUNT_TAG: u64 = 1 << 0;
/// Maximum length of a tag.
const TAG_MAX: usize = 62;
