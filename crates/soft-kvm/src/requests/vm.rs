//! The ioctls of a VM descriptor.

use std::os::fd::AsRawFd;
use std::sync::Arc;

use kvm_bindings::*;
use parking_lot::Mutex;

use crate::devices::gsi_routes::{GSIS_MAX, Routes};
use crate::devices::irqchip::{Chips, Source};
use crate::devices::irqfd::Irqfds;
use crate::requests::argument::Argument;
use crate::requests::codes;
use crate::requests::objects::{self, Object};
use crate::requests::system::extension;
use crate::requests::vcpu::Processor;
use crate::sys::clock::{now, wall};
use crate::vm::run_page::RunPage;
use crate::vm::vcpu::Guest;
use crate::vm::vcpu_handle::Seat;
use crate::vm::{CLOCK_FLAGS, Machine, State, X2APIC_API_FLAGS, host_memory};
use crate::{Answer, PROCESSORS_MAX, require};

impl Machine {
    fn create_chips(&self, is_split: bool) -> Answer {
        let state = self.lock();
        if !state.seats.is_empty() && self.chips.get().is_none() {
            return Err(if is_split { libc::EEXIST } else { libc::EINVAL });
        }
        let mut chips = Chips::new(is_split);
        chips.x2apic_api = state.x2apic_api;
        self.chips
            .set(Arc::new(Mutex::new(chips)))
            .map_err(|_| libc::EEXIST)?;
        Ok(0)
    }

    fn set_clock(&self, data: &kvm_clock_data) -> Answer {
        require(data.flags & !CLOCK_FLAGS == 0)?;
        self.change(|state, guests| {
            let passed = match data.flags & KVM_CLOCK_REALTIME {
                0 => 0,
                _ => wall().saturating_sub(data.realtime),
            };
            state.clock = data.clock.wrapping_add(passed).wrapping_sub(now());
            guests
                .iter_mut()
                .for_each(|guest| guest.pending.emulated.paravirt.clock_changed());
        });
        Ok(0)
    }

    fn change_irqfd(&self, request: &kvm_irqfd) -> Answer {
        let chips = self.chips.get().ok_or(libc::EINVAL)?;
        if let Some(irqfds) = self.irqfds.get() {
            return irqfds.change(request);
        }
        let new = Irqfds::new(Arc::clone(chips))?;
        self.irqfds.get_or_init(|| new).change(request)
    }

    fn enable(&self, request: &kvm_enable_cap) -> Answer {
        require(request.flags == 0)?;
        match (request.cap, request.args[0]) {
            (KVM_CAP_SPLIT_IRQCHIP, pins) if pins <= GSIS_MAX.into() => self.create_chips(true),
            (KVM_CAP_MAX_VCPU_ID, limit) => self.lock().limit_ids(limit),
            (KVM_CAP_X86_USER_SPACE_MSR, reasons) => {
                self.change(|state, _| Arc::make_mut(&mut state.msr_rules).set_reasons(reasons))
            }
            (KVM_CAP_X2APIC_API, flags) if flags & !u64::from(X2APIC_API_FLAGS) == 0 => {
                let mut state = self.lock();
                state.x2apic_api |= flags as u32;
                if let Ok(mut chips) = self.chips() {
                    chips.x2apic_api = state.x2apic_api;
                }
                Ok(0)
            }
            _ => Err(libc::EINVAL),
        }
    }

    fn dirty_log(&self, log: &kvm_dirty_log) -> Answer {
        // A vCPU marks the pages that it has written when its run ends.
        let seats = self.lock().seats();
        seats.iter().for_each(|seat| drop(seat.guest()));
        self.lock().slots.take_log(log)
    }

    fn set_routes(&self, argument: Argument) -> Answer {
        let [count, flags] = argument.read::<[u32; 2]>()?;
        require(count <= GSIS_MAX && flags == 0)?;
        let mut chips = self.flushed_chips().map_err(|_| libc::EINVAL)?;
        chips.routes = Routes::of_entries(&argument.list()?, chips.is_split)?;
        Ok(0)
    }

    fn signal_msi(&self, message: &kvm_msi) -> Answer {
        require(message.flags & !KVM_MSI_VALID_DEVID == 0)?;
        let address = u64::from(message.address_hi) << 32 | u64::from(message.address_lo);
        let mut chips = self.chips().map_err(|_| libc::EINVAL)?;
        Ok(chips.send_message(address, message.data))
    }

    pub(crate) fn ioctl(self: &Arc<Self>, number: u32, argument: Argument) -> Answer {
        match number {
            codes::CHECK_EXTENSION => Ok(extension(argument.number() as u32)),
            codes::ENABLE_CAP => self.enable(&argument.read()?),
            codes::CREATE_VCPU => {
                self.change(|state, _| self.create_processor(state, argument.number()))
            }
            codes::SET_USER_MEMORY_REGION => host_memory::set_slot(self, &argument.read()?),
            codes::GET_DIRTY_LOG => self.dirty_log(&argument.read()?),
            // These three grant KVM memory that it needs on some hardware only.
            codes::SET_IDENTITY_MAP_ADDR => require(self.lock().seats.is_empty()),
            codes::SET_TSS_ADDR => require(argument.number() <= 0xffff_d000),
            codes::SET_NR_MMU_PAGES => require(argument.number() >= 64),
            codes::REGISTER_COALESCED_MMIO => self.lock().zones.change(&argument.read()?, true),
            codes::UNREGISTER_COALESCED_MMIO => self.lock().zones.change(&argument.read()?, false),
            codes::X86_SET_MSR_FILTER => {
                let filter = argument.read()?;
                self.change(|state, _| Arc::make_mut(&mut state.msr_rules).set_filter(&filter))
            }
            codes::CREATE_IRQCHIP => self.create_chips(false),
            codes::IRQ_LINE | codes::IRQ_LINE_STATUS => {
                let [gsi, level] = argument.read::<[u32; 2]>()?;
                let status = self.chips()?.set_gsi(gsi, Source::Vmm, level != 0);
                if number == codes::IRQ_LINE {
                    Ok(0)
                } else {
                    argument.write(status)
                }
            }
            codes::GET_IRQCHIP => argument.write(self.flushed_chips()?.irqchip(argument.read()?)?),
            codes::SET_IRQCHIP => self.flushed_chips()?.set_irqchip(&argument.read()?),
            codes::SET_GSI_ROUTING => self.set_routes(argument),
            codes::CREATE_PIT2 => self
                .chips()
                .map_err(|_| libc::ENOENT)?
                .create_pit(&argument.read()?),
            codes::GET_PIT2 => argument.write(self.chips()?.pit_state()?),
            codes::SET_PIT2 => self.chips()?.set_pit_state(argument.read()?),
            codes::REINJECT_CONTROL => self.chips()?.set_reinjection(argument.read::<u8>()? != 0),
            codes::SIGNAL_MSI => self.signal_msi(&argument.read()?),
            codes::IRQFD => self.change_irqfd(&argument.read()?),
            codes::IOEVENTFD => self.lock().events.change(&argument.read()?),
            codes::SET_CLOCK => self.set_clock(&argument.read()?),
            codes::GET_CLOCK => argument.write(self.lock().clock_data()),
            codes::CREATE_DEVICE => {
                let device = argument.read::<kvm_create_device>()?;
                // VMMs ask whether devices of the host's could be assigned.
                let asks = device.flags & KVM_CREATE_DEVICE_TEST != 0;
                let is_vfio = device.type_ == kvm_device_type_KVM_DEV_TYPE_VFIO;
                if is_vfio && asks {
                    Ok(0)
                } else {
                    Err(libc::ENODEV)
                }
            }
            _ => Err(libc::ENOTTY),
        }
    }

    fn create_processor(self: &Arc<Self>, state: &mut State, id: u64) -> Answer {
        let limit = state.ids_limit.unwrap_or(PROCESSORS_MAX);
        let id = u32::try_from(id).ok().filter(|&id| id < limit);
        let id = id.ok_or(libc::EINVAL)?;
        if state.seats.contains_key(&id) {
            return Err(libc::EEXIST);
        }
        if state.seats.len() == 1 {
            // From now on the first one runs at the same time as others.
            state.slots.share();
        }
        let mut guest = Guest::new(id, state.slots.ram()?.0)?;
        guest.pending.events = state.events.clone();
        guest.pending.zones = state.zones.clone();
        guest.arrange(state)?;
        if id != 0 && self.chips.get().is_some() {
            guest.mp_state = KVM_MP_STATE_UNINITIALIZED;
        }
        // A vCPU that is plugged in later has the time of the others.
        guest
            .cpu
            .set_tsc_offset(state.counter.map_or(0, |counter| counter.offset));
        guest.pending.emulated.paravirt.clock_changed();
        let file = objects::create_file()?;
        let page = Arc::new(RunPage::map(file.as_raw_fd())?);
        state.zones.offer(page.ring());
        let seat = Arc::new(Seat::new(guest, Arc::clone(&page)));
        if let Ok(mut chips) = self.chips() {
            chips.add_processor(id, Arc::clone(&seat));
        }
        state.seats.insert(id, Arc::clone(&seat));
        let processor = Processor::new(Arc::clone(self), id, seat, page);
        objects::register(file, Object::Processor(Arc::new(processor)))
    }
}
