//! The ioctls of a vCPU descriptor.

mod events;
mod exits;
mod fpu;
mod mp_state;
mod msrs;
mod registers;
mod run;

use std::ffi::c_int;
use std::os::fd::OwnedFd;
use std::sync::{Arc, OnceLock};

use kvm_bindings::*;
use kvm_state::processor::general;
use parking_lot::Mutex;
pub(crate) use registers::SYNCED_REGISTERS;
use x86_dbt::Kicker;

use crate::devices::irqchip::WakeVcpu;
use crate::requests::argument::Argument;
use crate::requests::codes;
use crate::requests::system;
use crate::vm::Vm;
use crate::vm::context::VcpuContext;
use crate::vm::cpuid;
use crate::vm::debug;
use crate::vm::platform::VcpuPlatform;
use crate::vm::run_page::RunPage;
use crate::vm::vcpu::Vcpu;
use crate::vm::vcpu_handle::VcpuHandle;
use crate::{IoctlResult, require};

/// A vCPU. It keeps its VM alive.
#[derive(Debug)]
pub struct VcpuFile {
    vm: Arc<Vm>,
    id: u32,
    handle: Arc<VcpuHandle>,
    page: Arc<RunPage>,
    /// The CPU's kicker, cached after the first run, when the CPU can no longer be replaced.
    kicker: OnceLock<Kicker>,
    /// The entries from `KVM_SET_CPUID2`.
    cpuid: Mutex<Vec<kvm_cpuid_entry2>>,
}

impl VcpuFile {
    pub(crate) fn new(vm: Arc<Vm>, id: u32, handle: Arc<VcpuHandle>, page: Arc<RunPage>) -> Self {
        Self {
            vm,
            id,
            handle,
            page,
            kicker: OnceLock::new(),
            cpuid: Mutex::default(),
        }
    }

    fn index(&self) -> usize {
        self.id as usize
    }

    fn platform<'a>(&'a self, context: &'a mut VcpuContext) -> VcpuPlatform<'a> {
        VcpuPlatform {
            context,
            irqchip: self.vm.shared_irqchip(),
            id: self.index(),
        }
    }

    /// Applies any changes of the VM to this vCPU. Call this before the vCPU touches guest memory.
    fn sync_if_outdated(&self, vcpu: &mut Vcpu) -> Result<(), c_int> {
        if vcpu.is_outdated(self.vm.version()) {
            vcpu.sync_with_vm(&mut self.vm.lock())?;
        }
        Ok(())
    }

    /// `KVM_RUN`, which fails with `EINTR` once `is_cancelled` returns true. Call
    /// [`kick`](Self::kick) after changing that condition.
    pub fn run_until(&self, is_cancelled: &dyn Fn() -> bool) -> IoctlResult {
        let mut vcpu = self.handle.lock();
        self.sync_if_outdated(&mut vcpu)?;
        self.run(&mut vcpu, is_cancelled)
    }

    /// Makes [`run_until`](Self::run_until) check its condition.
    pub fn kick(&self) {
        self.page.futex().wake();
        self.handle.kick();
    }

    /// The file with the VM's ring, at [`RING_OFFSET`](crate::RING_OFFSET).
    #[must_use]
    pub fn ring_file(&self) -> Option<&OwnedFd> {
        self.vm.ring_file.get()
    }

    /// Handles an ioctl.
    pub fn ioctl(&self, number: u32, argument: Argument) -> IoctlResult {
        if number == codes::RUN {
            return self.run_until(&|| false);
        }
        let mut vcpu = self.handle.lock();
        self.sync_if_outdated(&mut vcpu)?;
        let result = self.handle_state_ioctl(&mut vcpu, number, argument);
        // Wake any thread that is sleeping in `KVM_RUN`, so that it sees the new state.
        self.handle.notify();
        result
    }

    fn handle_state_ioctl(&self, vcpu: &mut Vcpu, number: u32, argument: Argument) -> IoctlResult {
        let irqchip = || self.vm.flushed_irqchip().map_err(|_| libc::EINVAL);
        match number {
            codes::GET_REGS => argument.write(general(&vcpu.cpu.registers())),
            codes::SET_REGS => registers::set_general(vcpu, &argument.read()?),
            codes::GET_SREGS => argument.write(self.get_sregs(vcpu)),
            codes::SET_SREGS => self.set_sregs(vcpu, &argument.read()?),
            codes::GET_DEBUGREGS => argument.write(registers::debug_registers(vcpu)),
            codes::SET_DEBUGREGS => registers::set_debug_registers(vcpu, &argument.read()?),
            codes::GET_MSRS => self.read_msrs(vcpu, argument),
            codes::SET_MSRS => self.write_msrs(vcpu, argument),
            codes::GET_FPU => argument.write(fpu::fpu(&vcpu.cpu.state().fx)),
            codes::SET_FPU => fpu::set_fpu(&mut vcpu.cpu, &argument.read()?),
            codes::GET_XSAVE => argument.write(fpu::xsave(&vcpu.cpu)),
            codes::SET_XSAVE => fpu::set_xsave(&mut vcpu.cpu, &argument.read()?),
            codes::GET_XCRS => argument.write(fpu::xcrs(&vcpu.cpu)),
            codes::SET_XCRS => fpu::set_xcrs(&mut vcpu.cpu, &argument.read()?),
            codes::GET_LAPIC => argument.write(irqchip()?.lapic_state(self.index())?),
            codes::SET_LAPIC => irqchip()?.set_lapic_state(self.index(), &argument.read()?),
            codes::GET_CPUID2 => argument.fill(8, &self.cpuid.lock()),
            codes::SET_CPUID2 => self.set_cpuid(vcpu, argument.list()?),
            codes::GET_MP_STATE => argument.write(self.mp_state(vcpu)),
            codes::SET_MP_STATE => self.set_mp_state(vcpu, argument.read()?),
            codes::GET_VCPU_EVENTS => argument.write(self.vcpu_events(vcpu)),
            codes::SET_VCPU_EVENTS => self.set_events(vcpu, &argument.read()?),
            codes::INTERRUPT => self.interrupt(vcpu, argument.read()?),
            codes::NMI => {
                events::queue_nmis(vcpu, 1);
                Ok(0)
            }
            codes::X86_SETUP_MCE => vcpu.context.emulated.machine_check.set_up(argument.read()?),
            codes::X86_SET_MCE => events::machine_check(vcpu, &argument.read()?),
            codes::TRANSLATE => argument.write(translate(vcpu, argument.read()?)),
            codes::SET_GUEST_DEBUG => debug::set(vcpu, &argument.read()?),
            codes::SET_SIGNAL_MASK => set_signal_mask(vcpu, argument),
            codes::KVMCLOCK_CTRL => vcpu.context.emulated.paravirt.set_guest_stopped(),
            codes::GET_SUPPORTED_HV_CPUID => system::ioctl(number, argument),
            codes::GET_TSC_KHZ => Ok(vcpu.context.tsc_rate.khz.cast_signed()),
            codes::SET_TSC_KHZ => self.set_tsc_khz(vcpu, argument.number() as u32),
            // TPR access reporting and the vAPIC are unsupported, so accept only requests that
            // disable them.
            codes::TPR_ACCESS_REPORTING | codes::SET_VAPIC_ADDR => {
                require(argument.read::<u64>()? == 0)
            }
            codes::GET_NESTED_STATE => argument.write(empty_nested_state()),
            codes::SET_NESTED_STATE => {
                let [flags, format] = argument.read::<[u16; 2]>()?.map(u32::from);
                require(
                    flags & !KVM_STATE_NESTED_GIF_SET == 0 && format == KVM_STATE_NESTED_FORMAT_SVM,
                )
            }
            _ => Err(libc::EINVAL),
        }
    }

    /// `KVM_SET_CPUID2`. The entries cannot change after the first run.
    fn set_cpuid(&self, vcpu: &mut Vcpu, entries: Vec<kvm_cpuid_entry2>) -> IoctlResult {
        let mut known = self.cpuid.lock();
        if vcpu.has_run {
            return require(entries == *known);
        }
        self.set_model(vcpu, cpuid::from_entries(&entries, vcpu.context.tsc_rate)?)?;
        *known = entries;
        Ok(0)
    }

    /// Replaces the CPU model. This is allowed only before the first run.
    fn set_model(&self, vcpu: &mut Vcpu, cpuid: x86_dbt::Cpuid) -> IoctlResult {
        if cpuid != vcpu.cpuid {
            vcpu.replace_model(cpuid)?;
            self.handle.update_kicker(vcpu);
        }
        Ok(0)
    }
}

fn set_signal_mask(vcpu: &mut Vcpu, argument: Argument) -> IoctlResult {
    vcpu.signal_mask = if argument.number() == 0 {
        None
    } else {
        require(argument.read::<u32>()? == 8)?;
        let [_length, low, high] = argument.read::<[u32; 3]>()?.map(u64::from);
        Some(high << 32 | low)
    };
    Ok(0)
}

fn translate(vcpu: &Vcpu, linear_address: u64) -> kvm_translation {
    let found = match vcpu.cpu.state().cr0 & registers::CR0_PG {
        0 => (linear_address != u64::MAX).then_some(linear_address),
        _ => vcpu.cpu.physical_address(linear_address),
    };
    kvm_translation {
        linear_address,
        physical_address: found.unwrap_or(u64::MAX),
        valid: found.is_some().into(),
        writeable: 1,
        ..kvm_translation::default()
    }
}

/// A `kvm_nested_state` with only a header, since nested guests are unsupported.
fn empty_nested_state() -> [u8; 128] {
    const FORMAT_SVM: u8 = 1;
    let mut header = [0; 128];
    (header[2], header[4]) = (FORMAT_SVM, 128);
    header
}
