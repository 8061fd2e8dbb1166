//! Changes to a running guest's code that its own vCPU does not make.

use arbitrary::{Result, Unstructured};
use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use x86_dbt::Cpu;

use super::Devices;
use super::vcpu::RAM_BYTES;
use crate::Reached;
use crate::image::low_bytes;

/// The address of the second vCPU's code.
const PROGRAM: u64 = RAM_BYTES as u64 - 0x100;

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Writer {
    /// A device that reports the range that it has written.
    Dma,
    /// A device of a VMM under KVM, which does not. The vCPU then walks page tables speculatively.
    UnreportedDma,
    SecondVcpu,
}

pub(crate) struct Rewrite {
    /// The instruction count at which the code changes.
    pub(super) ticks: u64,
    pub(super) writer: Writer,
    address: u64,
    bytes: Vec<u8>,
}

impl Rewrite {
    /// Up to three rewrites, in order of time. `change` returns an address and at most 15 bytes.
    ///
    /// They are read backwards from the end of `data`, since a program may use up all of it.
    pub(crate) fn list(
        data: &[u8],
        writers: &[Writer],
        change: impl Fn(&mut Unstructured<'_>) -> Result<(u64, Vec<u8>)>,
    ) -> Result<Vec<Self>> {
        let reversed: Vec<_> = data.iter().rev().copied().collect();
        let (u, mut ticks) = (&mut Unstructured::new(&reversed), 0);
        (0..u.int_in_range(0..=3_u8)?)
            .map(|_| {
                ticks += u.int_in_range(1..=100)?;
                let (writer, (address, bytes)) = (*u.choose(writers)?, change(u)?);
                Ok(Self {
                    ticks,
                    writer,
                    address,
                    bytes,
                })
            })
            .collect()
    }

    /// Counts the rewrites that a run of `ticks` instructions has seen.
    pub(crate) fn count(all: &[Self], ticks: u64, reached: &mut Reached) {
        for rewrite in all {
            let goal = match rewrite.writer {
                Writer::Dma | Writer::UnreportedDma => "rewritten by DMA",
                Writer::SecondVcpu => "rewritten by a second vCPU",
            };
            reached.add(goal, rewrite.ticks < ticks);
        }
    }

    /// `second` shares the RAM of `cpu`, and is in real-address mode.
    pub(super) fn apply(&self, cpu: &mut Cpu, second: &mut Cpu, memory: &GuestMemoryMmap) {
        let write = |bytes, at| {
            memory
                .write_slice(bytes, GuestAddress(at))
                .expect("inside RAM");
        };
        match self.writer {
            Writer::Dma => {
                write(&self.bytes, self.address);
                cpu.memory_written(self.address, self.bytes.len() as u64);
            }
            Writer::UnreportedDma => {
                write(&self.bytes, self.address);
                cpu.mmu_mut().revalidate_code();
            }
            Writer::SecondVcpu => {
                let program = self.program();
                write(&program, PROGRAM);
                cpu.memory_written(PROGRAM, program.len() as u64);
                second.memory_written(PROGRAM, program.len() as u64);
                let mut state = second.state();
                (state.segments[1].base, state.registers.rip) = (PROGRAM, 0);
                second.set_state(&state);
                while second.state().registers.rip < program.len() as u64 - 2 {
                    second.resume(&mut Devices::default(), 20);
                }
            }
        }
    }

    /// `mov byte [address], value` for each byte, then an endless loop.
    fn program(&self) -> Vec<u8> {
        let stores = (self.address..).zip(&self.bytes).flat_map(|(at, &byte)| {
            let [low, high] = low_bytes(at);
            [0xc6, 0x06, low, high, byte]
        });
        stores.chain([0xeb, 0xfe]).collect()
    }
}
