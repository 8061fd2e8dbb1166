//! Forking machines with copy-on-write memory.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use guest_boot::StartState;
use pc_board::GenerationId;
use rustix::fs::{MemfdFlags, ftruncate, memfd_create};
use vm_memory::{GuestMemoryBackend, GuestMemoryRegion};

use super::{BuildError, Machine, MachineBuilder, MachineStateError};
use crate::memory::{CHUNK, chunk, is_zero};
use crate::snapshot::{ForkPoint, SavedState, SharedMemory, SharedRegion, Snapshot};

impl Machine {
    /// Changes the [VM generation ID](MachineBuilder::generation_id), which makes the guest reseed
    /// its RNG. Call it with a unique ID after a fork, restore or rollback. Returns `false` if the
    /// machine lacks the device.
    pub fn renew_generation(&mut self, id: [u8; 16]) -> bool {
        let renew = |generation: &mut GenerationId| generation.renew(id);
        self.board.with_device(renew).is_some()
    }

    /// Takes a snapshot whose memory any number of [forks](MachineBuilder::fork) can share.
    ///
    /// # Errors
    ///
    /// If a device cannot be saved, or the shared memory cannot be allocated.
    pub fn fork_point(&mut self) -> Result<ForkPoint, MachineStateError> {
        let mut memory = Vec::new();
        for region in self.ram.iter() {
            let length = usize::try_from(region.len()).map_err(|_| MachineStateError::Memory)?;
            let file = memfd_create("forked-ram", MemfdFlags::CLOEXEC).map_err(io::Error::from);
            let file = File::from(file.map_err(MachineStateError::Share)?);
            let sized = ftruncate(&file, region.len()).map_err(io::Error::from);
            sized.map_err(MachineStateError::Share)?;
            for offset in (0..region.len()).step_by(CHUNK) {
                let bytes = chunk(region, offset)?;
                // Leave zero pages as holes.
                for (page, bytes) in (0..).zip(bytes.chunks(PAGE)) {
                    if !is_zero(bytes) {
                        let at = offset + page * PAGE as u64;
                        let written = file.write_all_at(bytes, at);
                        written.map_err(MachineStateError::Share)?;
                    }
                }
            }
            memory.push(SharedRegion {
                start: region.start_addr(),
                length,
                file,
                offset: 0,
            });
        }
        let state = SavedState::of(&mut self.engine, &mut self.board)?;
        let mut point = Snapshot::new(state, SharedMemory(memory));
        self.add_run_state(&mut point);
        Ok(point)
    }
}

impl MachineBuilder {
    /// Builds a machine that resumes from `point`, without loading the kernel. The vCPUs, memory
    /// and devices must match those of the original.
    ///
    /// # Errors
    ///
    /// If the configurations differ, or a host resource is unavailable.
    pub fn fork(self, point: &ForkPoint) -> Result<Machine, BuildError> {
        self.check()?;
        let ram = point.memory.map().map_err(MachineStateError::Share)?;
        let mut machine = self.assemble(ram, &StartState::reset())?;
        point.state.put(&mut machine.engine, &mut machine.board)?;
        machine.output.replace(&point.output);
        (machine.read, machine.ended) = (point.read, point.ended);
        Ok(machine)
    }
}

const PAGE: usize = 4096;
