//! Finds the target of a KVM ioctl, and dispatches it.

use std::fs::File;

use crate::{Argument, codes, log_rejection, system_ioctl};
use rustix::fs::{AtFlags, Stat, statat};

use super::State;
use super::call::{Call, Outcome};
use super::eventfds::Eventfds;
use super::memory::Vmm;
use super::vm::{OBJECT_LENGTH, SYSTEM_LENGTH, Vm};
use crate::server::error::{Error, Result};
use crate::server::protocol::THE_VM;

impl State {
    pub(super) fn ioctl(&mut self, call: &mut Call<'_>) -> Result<Outcome> {
        let Some(file) = self.status(call).filter(|file| file.st_nlink == 0) else {
            return Ok(Outcome::Pass);
        };
        let (kind, result) = match file.st_size.cast_unsigned() {
            SYSTEM_LENGTH => ("system", self.system_ioctl(call).map(Outcome::Return)),
            OBJECT_LENGTH => {
                let vmm = self.vmms.get_mut(&call.process);
                let result = vmm.and_then(|vmm| vmm.ioctl(call, file.st_ino, &self.eventfds));
                result.unwrap_or_else(|| ("another process's", Err(libc::EIO.into())))
            }
            _ => return Ok(Outcome::Pass),
        };
        result.inspect_err(|error| log_rejection(kind, call.arguments[1] as u32, error.errno()))
    }

    /// Returns the status of the caller's descriptor. It is looked up on each call, so that `close`
    /// and `dup2` need no interception.
    fn status(&mut self, call: &Call<'_>) -> Option<Stat> {
        let directory = match &mut self.threads.get_mut(&call.thread)?.descriptors {
            Some(directory) => directory,
            none => none.insert(File::open(call.thread.path("fd")).ok()?),
        };
        statat(
            directory,
            (call.arguments[0] as i32).to_string(),
            AtFlags::empty(),
        )
        .ok()
    }

    fn system_ioctl(&mut self, call: &mut Call<'_>) -> Result<u64> {
        // Only the default VM type, 0, is supported.
        if (call.arguments[1] as u32, call.arguments[2]) != (codes::CREATE_VM, 0) {
            return serve_system_query(call);
        }
        refuse_gvisor(call)?;
        let vmm = self.vmms.entry(call.process).or_default();
        vmm.free_closed_vms();
        let (vm, number) = Vm::create(call, &self.library)?;
        vmm.vms.push(vm);
        Ok(number)
    }
}

/// Fails with an explanation if the caller is gVisor. Without this check, gVisor would fail later,
/// because of a seccomp filter that its users cannot change.
fn refuse_gvisor(call: &Call<'_>) -> Result<()> {
    let command = std::fs::read(call.thread.path("cmdline")).unwrap_or_default();
    if !command.starts_with(b"runsc-sandbox\0") {
        return Ok(());
    }
    Err(Error::Refused(
        "gVisor's KVM platform is not supported, because it makes its whole address space guest \
         memory and traps mmap: use runsc --platform=systrap"
            .into(),
    ))
}

/// Serves a request that does not depend on a VM. VMMs size buffers by some of these results.
fn serve_system_query(call: &Call<'_>) -> Result<u64> {
    let argument = Argument::new(&call.thread, call.arguments[2]);
    Ok(system_ioctl(call.arguments[1] as u32, argument)?
        .cast_unsigned()
        .into())
}

impl Vmm {
    /// Serves an ioctl on the VM or vCPU whose file has the given `inode`. Returns the kind of
    /// descriptor, for logging, and the result. Returns `None` if this VMM does not own the file.
    fn ioctl(
        &mut self,
        call: &mut Call<'_>,
        inode: u64,
        eventfds: &Eventfds,
    ) -> Option<(&'static str, Result<Outcome>)> {
        let code = call.arguments[1] as u32;
        for vm in &mut self.vms {
            if vm.handle.inode == inode {
                let result = match code {
                    codes::CHECK_EXTENSION => serve_system_query(call),
                    codes::CREATE_VCPU => vm.create_vcpu(call),
                    codes::SET_USER_MEMORY_REGION => vm.set_slot(call, &mut self.moved),
                    codes::REGISTER_COALESCED_MMIO => vm.change_zone(call, true),
                    codes::UNREGISTER_COALESCED_MMIO => vm.change_zone(call, false),
                    _ => vm.forward(call, THE_VM, eventfds),
                };
                return Some(("VM", result.map(Outcome::Return)));
            }
            if let Some(vcpu) = vm.vcpus.iter_mut().find(|vcpu| vcpu.handle.inode == inode) {
                let id = vcpu.id;
                let result = match code {
                    codes::RUN => vcpu.start_run(call).map(|()| Outcome::Running),
                    codes::SET_SIGNAL_MASK => {
                        vcpu.set_signal_mask(call).map(|()| Outcome::Return(0))
                    }
                    _ => vm.forward(call, id, eventfds).map(Outcome::Return),
                };
                return Some(("vCPU", result));
            }
        }
        None
    }
}
