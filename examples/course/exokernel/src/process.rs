//! An application as a process: native code that can access only the pages that it is given, and
//! whose system calls are handled by our kernel.

use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use anyhow::{Context as _, Result};
use native_programs::stubs::{Context, Exit, Rights, Stub};
use rustix::fs::{MemfdFlags, ftruncate, memfd_create};

use crate::kernel::{App, BLOCK, Call, CallResult, Kernel, RefusalReason};

/// The address of the code, and of the writable pages.
pub(crate) const CODE: u64 = 0x40_0000;
pub(crate) const DATA: u64 = 0x50_0000;
const PAGES: u64 = 8;

/// System calls, by the number in RAX. Arguments are in RDI and RSI, and the result is in RAX: 0 or
/// a length, or -1 if the call is rejected.
pub(crate) const END: u64 = 0;
pub(crate) const OWN: u64 = 1;
/// Arguments: a block, and the address of its data in the application's memory.
pub(crate) const READ: u64 = 2;
pub(crate) const WRITE: u64 = 3;
/// Arguments: the address of a program, and its length.
pub(crate) const FILTER: u64 = 4;
/// Argument: the address for the packet.
pub(crate) const RECEIVE: u64 = 5;
pub(crate) const SEND: u64 = 6;

const SYSCALL_BYTES: u64 = 2;
const SLICE: Duration = Duration::from_secs(10);
/// Larger than any packet.
const PACKET_MAX: u64 = 2048;

/// How an application has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// The process exited with this code.
    Own(u64),
    /// The kernel killed the application: it accessed memory that it does not own.
    Stray(u64),
    /// The kernel killed the application because of another fault, or because it did not stop.
    Fault(String),
}

/// The results of a run.
#[derive(Debug)]
pub(crate) struct Ended {
    pub(crate) end: End,
    pub(crate) calls: u64,
    pub(crate) written: u64,
    pub(crate) packets: u64,
    pub(crate) refusals: Vec<RefusalReason>,
}

/// Runs `code` as `app` until it ends. Blocks are read from and written to `disk` directly.
pub(crate) fn run(kernel: &mut Kernel, app: App, code: &[u8], disk: &File) -> Result<Ended> {
    let memory = memfd_create("application", MemfdFlags::CLOEXEC)?;
    ftruncate(&memory, (1 + PAGES) * BLOCK as u64)?;
    let mut stub = Stub::new(&[memory.as_fd()]).context("a process for the application")?;
    let rights = |write, execute| Rights { write, execute };
    stub.map(CODE, BLOCK as u64, (0, 0), rights(false, true))?;
    stub.map(
        DATA,
        PAGES * BLOCK as u64,
        (0, BLOCK as u64),
        rights(true, false),
    )?;
    let mut process = Process {
        memory: File::from(memory),
        disk,
        ended: Ended {
            end: End::Own(0),
            calls: 0,
            written: 0,
            packets: 0,
            refusals: Vec::new(),
        },
    };
    process.memory.write_all_at(code, 0)?;
    let mut context = Context {
        rip: CODE,
        ..Context::default()
    };
    context.gpr[4] = DATA + PAGES * BLOCK as u64;
    process.ended.end = loop {
        match stub.enter(&mut context, SLICE)? {
            Exit::SystemCall if context.gpr[0] == END => break End::Own(context.gpr[7]),
            Exit::SystemCall => {
                let arguments = [context.gpr[7], context.gpr[6]];
                context.gpr[0] = process.call(kernel, app, context.gpr[0], arguments)?;
                context.rip += SYSCALL_BYTES;
            }
            Exit::PageFault { address, .. } => break End::Stray(address),
            other => break End::Fault(format!("{other:?}")),
        }
    };
    Ok(process.ended)
}

struct Process<'d> {
    memory: File,
    disk: &'d File,
    ended: Ended,
}

const REFUSED: u64 = u64::MAX;

impl Process<'_> {
    /// The offset in the application's memory of `length` bytes of its data.
    fn place(at: u64, length: u64) -> Option<u64> {
        let start = at.checked_sub(DATA)?;
        let end = start.checked_add(length)?;
        (end <= PAGES * BLOCK as u64).then_some(start + BLOCK as u64)
    }

    fn bytes(&self, at: u64, length: u64) -> Result<Option<Vec<u8>>> {
        let Some(place) = Self::place(at, length) else {
            return Ok(None);
        };
        let mut bytes = vec![0; usize::try_from(length)?];
        self.memory.read_exact_at(&mut bytes, place)?;
        Ok(Some(bytes))
    }

    fn call(
        &mut self,
        kernel: &mut Kernel,
        app: App,
        number: u64,
        [one, two]: [u64; 2],
    ) -> Result<u64> {
        self.ended.calls += 1;
        let block = BLOCK as u64;
        let call = match number {
            OWN => Some(Call::Own(one)),
            READ => Self::place(two, block).map(|_| Call::Read(one)),
            WRITE => {
                let bytes = self.bytes(two, block)?;
                let bytes = bytes.and_then(|bytes| bytes.into_boxed_slice().try_into().ok());
                bytes.map(|bytes| Call::Write(one, bytes))
            }
            FILTER => self.bytes(one, two)?.map(Call::Filter),
            RECEIVE => Self::place(one, PACKET_MAX).map(|_| Call::Receive),
            SEND => self.bytes(one, two.min(PACKET_MAX))?.map(Call::Send),
            _ => None,
        };
        // An unknown call number, or memory that the application does not own.
        let Some(call) = call else {
            return Ok(REFUSED);
        };
        Ok(match kernel.call(app, call) {
            CallResult::Done | CallResult::Nothing => 0,
            CallResult::Read(number) => {
                let mut bytes = [0; BLOCK];
                self.disk.read_exact_at(&mut bytes, number * block)?;
                self.store(two, &bytes)?;
                0
            }
            CallResult::Write(number, bytes) => {
                self.disk.write_all_at(&bytes[..], number * block)?;
                self.ended.written += 1;
                0
            }
            CallResult::Packet(packet) => {
                self.ended.packets += 1;
                self.store(one, &packet)?;
                packet.len() as u64
            }
            CallResult::Refused(why) => {
                self.ended.refusals.push(why);
                REFUSED
            }
        })
    }

    /// Copies to memory that was checked when the call was made.
    fn store(&self, at: u64, bytes: &[u8]) -> Result<()> {
        let place = Self::place(at, bytes.len() as u64).context("no room for an answer")?;
        Ok(self.memory.write_all_at(bytes, place)?)
    }
}
