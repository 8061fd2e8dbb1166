//! The control queue: virtio 1.3, 5.6.6.2. Commands complete synchronously, so there is never a
//! task to abort.

use virtqueue::Chain;
use virtqueue::vm_memory::GuestMemory;

use crate::device::VirtioScsi;

impl VirtioScsi {
    /// Handles one control request, and returns the number of bytes written.
    pub(crate) fn handle_control_request<M: GuestMemory + ?Sized>(
        &mut self,
        chain: &Chain,
        memory: &M,
    ) -> u32 {
        let mut request = [0; TASK_REQUEST];
        let length = chain.read(memory, 0, &mut request).unwrap_or(0);
        let (words, _) = request.as_chunks();
        let word = |at: usize| u32::from_le_bytes(words[at]);
        let response = match word(0) {
            TASK if length == TASK_REQUEST => {
                let result = match word(1) {
                    ABORT_TASK..=QUERY_TASK_SET => self.lun_status(&request[8..16]),
                    _ => FUNCTION_REJECTED,
                };
                vec![result]
            }
            // No asynchronous events are supported.
            QUERY_EVENTS | SUBSCRIBE if length >= EVENTS_REQUEST => {
                vec![0, 0, 0, 0, self.lun_status(&request[4..12])]
            }
            _ => Vec::new(),
        };
        let written = match chain.write(memory, 0, &response) {
            Ok(written) if written == response.len() && written > 0 => written,
            _ => {
                self.counts.malformed += 1;
                0
            }
        };
        u32::try_from(written).unwrap_or(0)
    }

    /// The response code for a LUN address: success if the unit exists.
    fn lun_status(&self, address: &[u8]) -> u8 {
        match *address {
            [1, target, high, low, ..] if usize::from(target) < self.disks.len() => {
                match (high & 0x3f, low) {
                    (0, 0) => FUNCTION_COMPLETE,
                    _ => INCORRECT_LUN,
                }
            }
            _ => BAD_TARGET,
        }
    }
}

const TASK_REQUEST: usize = 24;
const EVENTS_REQUEST: usize = 16;

// Values of the `type` field.
const TASK: u32 = 0;
const QUERY_EVENTS: u32 = 1;
const SUBSCRIBE: u32 = 2;

// Values of the `subtype` field.
const ABORT_TASK: u32 = 0;
const QUERY_TASK_SET: u32 = 7;

// Values of the `response` field.
const FUNCTION_COMPLETE: u8 = 0;
pub(crate) const BAD_TARGET: u8 = 3;
const FUNCTION_REJECTED: u8 = 11;
const INCORRECT_LUN: u8 = 12;
