//! The ioctls of a VM descriptor.

use std::ffi::c_int;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use kvm_bindings::*;
use parking_lot::Mutex;

use crate::devices::gsi_routes::{GSIS_MAX, GsiRoutes};
use crate::devices::irqchip::{IrqSource, Irqchip};
use crate::devices::irqfd::Irqfds;
use crate::requests::argument::Argument;
use crate::requests::codes;
use crate::requests::system::extension;
use crate::requests::vcpu::VcpuFile;
use crate::sys::clock::{now, wall};
use crate::vm::run_page::RunPage;
use crate::vm::vcpu::Vcpu;
use crate::vm::vcpu_handle::VcpuHandle;
use crate::vm::{CLOCK_FLAGS, Vm, VmState, X2APIC_API_FLAGS};
use crate::{Caller, IoctlResult, VCPU_IDS_MAX, VCPUS_MAX, require};

impl Vm {
    fn create_irqchip(&self, is_split: bool) -> IoctlResult {
        let state = self.lock();
        if !state.handles.is_empty() && self.irqchip.get().is_none() {
            return Err(if is_split { libc::EEXIST } else { libc::EINVAL });
        }
        let mut irqchip = Irqchip::new(is_split);
        irqchip.x2apic_api = state.x2apic_api;
        self.irqchip
            .set(Arc::new(Mutex::new(irqchip)))
            .map_err(|_| libc::EEXIST)?;
        Ok(0)
    }

    fn set_clock(&self, data: &kvm_clock_data) -> IoctlResult {
        require(data.flags & !CLOCK_FLAGS == 0)?;
        self.change(|state, vcpus| {
            let passed = match data.flags & KVM_CLOCK_REALTIME {
                0 => 0,
                _ => wall().saturating_sub(data.realtime),
            };
            state.clock = data.clock.wrapping_add(passed).wrapping_sub(now());
            vcpus
                .iter_mut()
                .for_each(|vcpu| vcpu.context.emulated.paravirt.clock_changed());
        });
        Ok(0)
    }

    fn change_irqfd(&self, request: &kvm_irqfd, caller: &dyn Caller) -> IoctlResult {
        let irqchip = self.irqchip.get().ok_or(libc::EINVAL)?;
        if let Some(irqfds) = self.irqfds.get() {
            return irqfds.change(request, caller);
        }
        let new = Irqfds::new(Arc::clone(irqchip))?;
        self.irqfds.get_or_init(|| new).change(request, caller)
    }

    fn enable_capability(&self, request: &kvm_enable_cap) -> IoctlResult {
        require(request.flags == 0)?;
        match (request.cap, request.args[0]) {
            (KVM_CAP_SPLIT_IRQCHIP, pins) if pins <= GSIS_MAX.into() => self.create_irqchip(true),
            (KVM_CAP_MAX_VCPU_ID, limit) => self.lock().limit_ids(limit),
            (KVM_CAP_X86_USER_SPACE_MSR, reasons) => {
                self.change(|state, _| Arc::make_mut(&mut state.msr_rules).set_reasons(reasons))
            }
            (KVM_CAP_X2APIC_API, flags) if flags & !u64::from(X2APIC_API_FLAGS) == 0 => {
                let mut state = self.lock();
                state.x2apic_api |= flags as u32;
                if let Ok(mut irqchip) = self.irqchip() {
                    irqchip.x2apic_api = state.x2apic_api;
                }
                Ok(0)
            }
            _ => Err(libc::EINVAL),
        }
    }

    fn get_dirty_log(&self, log: &kvm_dirty_log, caller: &dyn Caller) -> IoctlResult {
        // Force each vCPU out of the guest: it updates the dirty bitmap when its run ends.
        let handles = self.lock().handles();
        handles.iter().for_each(|handle| drop(handle.lock()));
        self.lock().slots.take_dirty_log(log, caller)
    }

    fn set_routes(&self, argument: Argument) -> IoctlResult {
        let [count, flags] = argument.read::<[u32; 2]>()?;
        require(count <= GSIS_MAX && flags == 0)?;
        let mut irqchip = self.flushed_irqchip().map_err(|_| libc::EINVAL)?;
        irqchip.routes = GsiRoutes::from_entries(&argument.list()?, irqchip.is_split)?;
        Ok(0)
    }

    fn signal_msi(&self, message: &kvm_msi) -> IoctlResult {
        require(message.flags & !KVM_MSI_VALID_DEVID == 0)?;
        let address = u64::from(message.address_hi) << 32 | u64::from(message.address_lo);
        let mut irqchip = self.irqchip().map_err(|_| libc::EINVAL)?;
        Ok(irqchip.send_msi(address, message.data))
    }

    /// Handles an ioctl other than `KVM_CREATE_VCPU` and `KVM_SET_USER_MEMORY_REGION`.
    pub fn ioctl(&self, number: u32, argument: Argument) -> IoctlResult {
        match number {
            codes::CHECK_EXTENSION => Ok(extension(argument.number() as u32)),
            codes::ENABLE_CAP => self.enable_capability(&argument.read()?),
            codes::GET_DIRTY_LOG => self.get_dirty_log(&argument.read()?, argument.caller),
            // Validate and ignore the next three requests. They reserve memory for KVM's own use,
            // which only some hardware needs.
            codes::SET_IDENTITY_MAP_ADDR => require(self.lock().handles.is_empty()),
            codes::SET_TSS_ADDR => require(argument.number() <= 0xffff_d000),
            codes::SET_NR_MMU_PAGES => require(argument.number() >= 64),
            codes::REGISTER_COALESCED_MMIO => self.lock().zones.change(&argument.read()?, true),
            codes::UNREGISTER_COALESCED_MMIO => self.lock().zones.change(&argument.read()?, false),
            codes::X86_SET_MSR_FILTER => {
                let filter = argument.read()?;
                self.change(|state, _| {
                    Arc::make_mut(&mut state.msr_rules).set_filter(&filter, argument.caller)
                })
            }
            codes::CREATE_IRQCHIP => self.create_irqchip(false),
            codes::IRQ_LINE | codes::IRQ_LINE_STATUS => {
                let [gsi, level] = argument.read::<[u32; 2]>()?;
                let status = self.irqchip()?.set_gsi(gsi, IrqSource::Vmm, level != 0);
                if number == codes::IRQ_LINE {
                    Ok(0)
                } else {
                    argument.write(status)
                }
            }
            codes::GET_IRQCHIP => {
                argument.write(self.flushed_irqchip()?.chip_state(argument.read()?)?)
            }
            codes::SET_IRQCHIP => self.flushed_irqchip()?.set_irqchip(&argument.read()?),
            codes::SET_GSI_ROUTING => self.set_routes(argument),
            codes::CREATE_PIT2 => self
                .irqchip()
                .map_err(|_| libc::ENOENT)?
                .create_pit(&argument.read()?),
            codes::GET_PIT2 => argument.write(self.irqchip()?.pit_state()?),
            codes::SET_PIT2 => self.irqchip()?.set_pit_state(argument.read()?),
            codes::REINJECT_CONTROL => self.irqchip()?.set_reinjection(argument.read::<u8>()? != 0),
            codes::SIGNAL_MSI => self.signal_msi(&argument.read()?),
            codes::IRQFD => self.change_irqfd(&argument.read()?, argument.caller),
            codes::IOEVENTFD => self
                .lock()
                .events
                .change(&argument.read()?, argument.caller),
            codes::SET_CLOCK => self.set_clock(&argument.read()?),
            codes::GET_CLOCK => argument.write(self.lock().clock_data()),
            codes::CREATE_DEVICE => {
                let device = argument.read::<kvm_create_device>()?;
                // Create no devices, but let a VFIO probe succeed, because VMMs use it to check for
                // device assignment.
                let is_probe = device.flags & KVM_CREATE_DEVICE_TEST != 0;
                let is_vfio = device.type_ == kvm_device_type_KVM_DEV_TYPE_VFIO;
                if is_vfio && is_probe {
                    Ok(0)
                } else {
                    Err(libc::ENODEV)
                }
            }
            _ => Err(libc::ENOTTY),
        }
    }

    /// Puts the coalesced MMIO ring in `file`, which has the layout of a vCPU's. Call before the
    /// first vCPU is created.
    pub fn set_ring_file(&self, file: OwnedFd) -> IoctlResult {
        let page = RunPage::map(file.as_fd())?;
        self.ring_file.set(file).map_err(|_| libc::EEXIST)?;
        self.lock().zones.init_ring(&page);
        Ok(0)
    }

    /// `KVM_CREATE_VCPU`.
    pub fn create_vcpu(self: &Arc<Self>, id: u64, page: Arc<RunPage>) -> Result<VcpuFile, c_int> {
        self.change(|state, _| self.add_vcpu(state, id, page))
    }

    fn add_vcpu(
        self: &Arc<Self>,
        state: &mut VmState,
        id: u64,
        page: Arc<RunPage>,
    ) -> Result<VcpuFile, c_int> {
        let limit = state.ids_limit.unwrap_or(VCPU_IDS_MAX);
        let id = u32::try_from(id).ok().filter(|&id| id < limit);
        let id = id.ok_or(libc::EINVAL)?;
        if state.handles.contains_key(&id) {
            return Err(libc::EEXIST);
        }
        require(state.handles.len() < VCPUS_MAX as usize)?;
        if state.handles.len() == 1 {
            // Switch to shared memory access, because a second vCPU runs concurrently with the
            // first.
            state.slots.enable_parallel_access();
        }
        let mut vcpu = Vcpu::new(id, state.slots.ram()?.0)?;
        vcpu.context.events = state.events.clone();
        vcpu.context.zones = state.zones.clone();
        vcpu.sync_with_vm(state)?;
        if id != 0 && self.irqchip.get().is_some() {
            vcpu.mp_state = KVM_MP_STATE_UNINITIALIZED;
        }
        // A hot-plugged vCPU starts with the TSC of the others.
        vcpu.cpu
            .vmm_mut()
            .set_tsc_offset(state.tsc.map_or(0, |tsc| tsc.offset));
        vcpu.context.emulated.paravirt.clock_changed();

        state.zones.init_ring(&page);
        let handle = Arc::new(VcpuHandle::new(vcpu, Arc::clone(&page)));
        if let Ok(mut irqchip) = self.irqchip() {
            irqchip.add_vcpu(id, handle.clone());
        }
        state.handles.insert(id, Arc::clone(&handle));
        Ok(VcpuFile::new(Arc::clone(self), id, handle, page))
    }
}
