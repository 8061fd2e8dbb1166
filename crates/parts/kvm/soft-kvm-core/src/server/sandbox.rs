//! The process of one VM. It confines itself before it gets any guest data.

mod confine;
mod memory;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::mem::offset_of;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{io, panic, process, thread};

use crate::{Argument, CopiedArgument, IoctlResult, RunPage, VcpuFile, Vm};
use kvm_bindings::{KVM_EXIT_IO, kvm_run};
use memory::Memory;
use zerocopy::IntoBytes;

use crate::server::error::{Result, check_libc_result};
use crate::server::protocol::{PIO, RUN_STATE, Request, THE_VM, receive_request, send_reply};

/// Serves one VM for the broker that has started this process, and then exits.
pub fn serve_vm() -> ! {
    panic::set_hook(Box::new(|panic| {
        eprintln!("{panic}");
        process::exit(101)
    }));
    let result = serve().inspect_err(|error| eprintln!("cannot set up the sandbox: {error}"));
    process::exit(result.is_err().into())
}

fn serve() -> Result<()> {
    let requests = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    // SAFETY: this closes the library's file, which was passed as standard output, but the
    // descriptor stays open as a copy of standard error.
    check_libc_result(unsafe { libc::dup2(2, 1) })?;
    rustix::thread::set_name(c"soft-kvm vm")?;
    let Some((Request::Confine { uid, gid }, _, files)) = receive_request(&requests) else {
        return Err(libc::EPROTO.into());
    };
    let [replies, signals] = into_two_sockets(files)?;
    confine::drop_privileges(uid, gid)?;
    // Open the translation store without write access by default. A guest that has compromised this
    // process must not be able to supply code to other VMs.
    crate::translations::open(false);
    confine::enter_sandbox(vmm_sandbox::Landlock::of_host(), signals.into())?;
    send_reply(&replies, &Ok(0), &[]);
    let vm = Vm::new();
    let mut server = Server {
        memory: Memory::new(Arc::clone(&vm)),
        vm,
        vcpus: BTreeMap::new(),
    };
    while let Some((request, mut payload, files)) = receive_request(&requests) {
        let result = server.handle(request, &mut payload, files);
        send_reply(&replies, &result, &payload);
    }
    Ok(())
}

struct Server {
    vm: Arc<Vm>,
    memory: Memory,
    vcpus: BTreeMap<u64, Arc<Vcpu>>,
}

struct Vcpu {
    file: VcpuFile,
    page: Arc<RunPage>,
    /// The sequence number of the last cancelled run.
    cancelled: AtomicU64,
}

fn into_two_sockets(files: Vec<OwnedFd>) -> Result<[UnixStream; 2]> {
    Ok(<[_; 2]>::try_from(files)
        .map_err(|_| libc::EPROTO)?
        .map(UnixStream::from))
}

fn to_syscall_result(result: IoctlResult) -> Result<u64> {
    Ok(result?.cast_unsigned().into())
}

impl Server {
    fn handle(
        &mut self,
        request: Request,
        payload: &mut Vec<u8>,
        mut files: Vec<OwnedFd>,
    ) -> Result<u64> {
        let bytes = std::mem::take(payload);
        let region = |bytes| CopiedArgument::new(bytes, Vec::new()).argument().region();
        match request {
            Request::Ioctl {
                target,
                code,
                value,
            } => {
                let copy = CopiedArgument::new(bytes, files);
                let result = match target {
                    THE_VM => self.vm.ioctl(code, Argument::new(&copy, value)),
                    id => self.vcpus[&id]
                        .file
                        .ioctl(code, Argument::new(&copy, value)),
                };
                *payload = copy.into_bytes();
                return to_syscall_result(result);
            }
            Request::CreateVcpu { id } => {
                let ([requests, replies], page) = (into_two_sockets(files)?, RunPage::anonymous()?);
                let file = self.vm.create_vcpu(id, Arc::clone(&page))?;
                let vcpu = Arc::new(Vcpu {
                    file,
                    page,
                    cancelled: AtomicU64::new(0),
                });
                self.vcpus.insert(id, Arc::clone(&vcpu));
                thread::Builder::new()
                    .name(format!("vcpu {id}"))
                    .spawn(move || vcpu.serve(&requests, &replies))?;
            }
            Request::CheckSlot => self.memory.check_slot(region(bytes)?)?,
            Request::SetSlot => self.memory.set_slot(region(bytes)?)?,
            Request::Map {
                start,
                end,
                offset,
                is_writable,
            } => self
                .memory
                .map(start..end, files.pop(), offset, is_writable)?,
            Request::Cancel { id, sequence } => {
                self.vcpus[&id].cancelled.store(sequence, Ordering::SeqCst);
                self.vcpus[&id].file.kick();
            }
            Request::Confine { .. } | Request::Run { .. } => return Err(libc::EPROTO.into()),
        }
        Ok(0)
    }
}

impl Vcpu {
    fn serve(&self, requests: &UnixStream, replies: &UnixStream) {
        // The offset of the `kvm_run` padding, which holds the vCPU's futex and must not be
        // overwritten.
        const PADDING: usize = offset_of!(kvm_run, padding1);
        const REASON: usize = offset_of!(kvm_run, exit_reason);
        while let Some((
            Request::Run {
                sequence,
                is_cancelled,
            },
            mut message,
            _,
        )) = receive_request(requests)
        {
            self.page.write_bytes(0, &message[..PADDING]);
            self.page.write_bytes(REASON, &message[REASON..RUN_STATE]);
            self.page.write_bytes(PIO, &message[RUN_STATE..]);
            let result = self
                .file
                .run_until(&|| is_cancelled || self.cancelled.load(Ordering::SeqCst) == sequence);
            self.page.read_bytes(0, &mut message[..RUN_STATE]);
            let is_io = result.is_ok() && message[REASON..].starts_with(KVM_EXIT_IO.as_bytes());
            message.resize(RUN_STATE + if is_io { self.pio_length() } else { 0 }, 0);
            self.page.read_bytes(PIO, &mut message[RUN_STATE..]);
            send_reply(replies, &to_syscall_result(result), &message);
        }
    }

    fn pio_length(&self) -> usize {
        let (mut size, mut count) = (0_u8, 0_u32);
        self.page.read_bytes(
            offset_of!(kvm_run, __bindgen_anon_1.io.size),
            size.as_mut_bytes(),
        );
        self.page.read_bytes(
            offset_of!(kvm_run, __bindgen_anon_1.io.count),
            count.as_mut_bytes(),
        );
        usize::from(size) * count as usize
    }
}
