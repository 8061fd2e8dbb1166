//! The request queue: virtio 1.3, 5.6.6.1.

use disk_image::Disk;
use virtqueue::Chain;
use virtqueue::vm_memory::GuestMemory;

use crate::command::{COMMAND_LENGTH, Command, Query};
use crate::control::BAD_TARGET;
use crate::data::{CommandBuffers, CommandError, REQUEST, RESPONSE};
use crate::device::VirtioScsi;
use crate::inquiry::missing_lun_inquiry_data;
use crate::queries::report_luns;
use crate::sense::{SENSE_LENGTH, Sense};
use crate::unit::LogicalUnit;

impl VirtioScsi {
    /// Handles one request from the request queue, and returns the length to report in the used
    /// ring.
    pub(crate) fn handle_command_request<M: GuestMemory + ?Sized>(
        &mut self,
        chain: &Chain,
        memory: &M,
        disks: &mut [impl Disk],
    ) -> u32 {
        let written = CommandBuffers::new(chain, memory, self.lengths).and_then(|data| {
            let request = data.request().ok()?;
            let done = self.execute(&request, &data, disks);
            let moved = *done.as_ref().unwrap_or(&0);
            let residual = (data.data_out_len + data.data_in_len).saturating_sub(moved);
            let response = self.build_response(done, residual);
            data.respond(&response).ok()?;
            u32::try_from(response.len() as u64 + data.data_in_length()).ok()
        });
        if written.is_none() {
            self.counts.malformed += 1;
        }
        written.unwrap_or(0)
    }

    /// Executes a command, and returns the number of data bytes transferred.
    fn execute<M: GuestMemory + ?Sized>(
        &mut self,
        request: &[u8; REQUEST + COMMAND_LENGTH],
        data: &CommandBuffers<'_, M>,
        disks: &mut [impl Disk],
    ) -> Result<u64, CommandError> {
        let (header, command) = request.split_at(REQUEST);
        let target = usize::from(header[1]);
        // 5.6.6.1: "first byte set to 1, second byte set to target, third and fourth byte
        // representing a single level LUN structure".
        let there = (header[0] == 1).then(|| self.disks.get_mut(target).zip(disks.get_mut(target)));
        let (config, disk) = there.flatten().ok_or(CommandError::Device(BAD_TARGET))?;
        let command = command.try_into().map(Command::decode);
        let command = command.map_err(|_| Sense::UNKNOWN_COMMAND)?;
        if (header[2] & 0x3f, header[3]) != (0, 0) {
            return match command {
                Ok(Command::Query(Query::Inquiry(None), length)) => {
                    data.write_payload(length, &missing_lun_inquiry_data())
                }
                Ok(Command::Query(Query::ReportLuns { well_known }, length)) => {
                    data.write_payload(length, &report_luns(well_known))
                }
                _ => Err(Sense::NO_SUCH_UNIT.into()),
            };
        }
        let mut unit = LogicalUnit {
            config,
            disk,
            buffer: &mut self.buffer,
            counts: &mut self.counts,
        };
        unit.execute(command?, data)
    }

    /// Builds the response header, with `residual` untransferred bytes.
    fn build_response(&mut self, done: Result<u64, CommandError>, residual: u64) -> Vec<u8> {
        let sense_length = usize::from(self.lengths.sense);
        let mut response = vec![0; RESPONSE + sense_length];
        let residual = u32::try_from(residual).unwrap_or(u32::MAX);
        response[4..8].copy_from_slice(&residual.to_le_bytes());
        let Err(failure) = done else {
            return response;
        };
        self.counts.refused += 1;
        let sense = match failure {
            CommandError::Device(code) => {
                response[11] = code;
                return response;
            }
            CommandError::Host(sense, error) => {
                self.counts.disk_errors += 1;
                self.error = Some(error);
                sense
            }
            CommandError::Disk(sense) => sense,
        };
        let length = sense_length.min(SENSE_LENGTH);
        response[0] = u8::try_from(length).unwrap_or(0);
        response[10] = CHECK_CONDITION;
        response[RESPONSE..RESPONSE + length].copy_from_slice(&sense.to_bytes()[..length]);
        response
    }
}

const CHECK_CONDITION: u8 = 2;
