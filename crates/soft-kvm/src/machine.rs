//! A virtual machine: its memory, its chips, and its processors, each of which the VMM runs on a
//! thread of its own.
//!
//! Locks are taken in this order: host memory's, the vCPUs' by rising id, the machine's, that of
//! the irqfds, and that of the chips.

use std::collections::BTreeMap;
use std::ffi::c_int;
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use kvm_bindings::*;
use parking_lot::{Mutex, MutexGuard};

use crate::argument::Argument;
use crate::chips::{Chips, Source};
use crate::clock::{now, wall};
pub(crate) use crate::guest::Guest;
use crate::ioeventfd::IoEvents;
use crate::irqfd::Irqfds;
use crate::msr_exits::MsrRules;
use crate::objects::{self, Object};
use crate::processor::{CommonCounter, Processor};
use crate::routes::{GSIS_MAX, Routes};
use crate::run_page::RunPage;
use crate::seat::Seat;
use crate::slots::Slots;
use crate::system::{CLOCK_FLAGS, X2APIC_API_FLAGS, extension};
use crate::zones::Zones;
use crate::{Answer, allocator, host_memory, request, require};

pub(crate) const PROCESSORS_MAX: u32 = 32;

#[derive(Debug, Default)]
pub(crate) struct Machine {
    state: Mutex<State>,
    chips: OnceLock<Arc<Mutex<Chips>>>,
    irqfds: OnceLock<Irqfds>,
    /// Changes with the machine's memory and rules: processors look before each run.
    version: Arc<AtomicU64>,
}

#[derive(Debug, Default)]
pub(crate) struct State {
    pub(crate) slots: Slots,
    /// All processors that there ever were. They end with the machine, as KVM's do: freeing one
    /// takes long, while the VMM waits for the threads of all.
    seats: BTreeMap<u32, Arc<Seat>>,
    version: Arc<AtomicU64>,
    /// Numbers of processors stay below, if the VMM has said so.
    ids_limit: Option<u32>,
    events: IoEvents,
    zones: Zones,
    /// What the guest's counters are ahead of the machine's time.
    pub(crate) counter: Option<CommonCounter>,
    /// What kvmclock is ahead of it.
    pub(crate) clock: u64,
    /// The flags of `KVM_CAP_X2APIC_API`, which may be enabled before the chips exist.
    x2apic_api: u32,
    pub(crate) msr_rules: Arc<MsrRules>,
}

impl State {
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::SeqCst)
    }

    fn seats(&self) -> Vec<Arc<Seat>> {
        self.seats.values().cloned().collect()
    }

    /// Refuses processors from this number on. That can be said once, before there are any.
    fn limit_ids(&mut self, limit: u64) -> Answer {
        let limit = u32::try_from(limit)
            .ok()
            .filter(|limit| *limit <= PROCESSORS_MAX);
        if self.ids_limit.is_some() || !self.seats.is_empty() || limit.is_none() {
            return Err(libc::EINVAL);
        }
        self.ids_limit = limit;
        Ok(0)
    }

    fn clock_data(&self) -> kvm_clock_data {
        let now = now();
        kvm_clock_data {
            clock: now.wrapping_add(self.clock),
            flags: CLOCK_FLAGS,
            realtime: wall(),
            host_tsc: now,
            ..kvm_clock_data::default()
        }
    }
}

impl Machine {
    pub(crate) fn new() -> Arc<Self> {
        allocator::prepare();
        let machine = Self::default();
        machine.lock().version = Arc::clone(&machine.version);
        Arc::new(machine)
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::SeqCst)
    }

    /// The interrupt controllers, if they are here.
    pub(crate) fn chips(&self) -> Result<MutexGuard<'_, Chips>, c_int> {
        Ok(self.chips.get().ok_or(libc::ENXIO)?.lock())
    }

    /// The same for code that takes the lock by itself.
    pub(crate) fn shared_chips(&self) -> Option<&Mutex<Chips>> {
        self.chips.get().map(Arc::as_ref)
    }

    /// The chips, after all signalled irqfds have reached them.
    pub(crate) fn flushed_chips(&self) -> Result<MutexGuard<'_, Chips>, c_int> {
        self.irqfds.get().inspect(|irqfds| irqfds.flush());
        self.chips()
    }

    /// Changes the machine while no vCPU is in a run. Each is [arranged](Guest::arrange) anew
    /// before it touches memory again, so none uses an old mapping or marks an old dirty bitmap.
    pub(crate) fn change<T>(
        &self,
        change: impl FnOnce(&mut State, &mut [MutexGuard<'_, Guest>]) -> T,
    ) -> T {
        loop {
            let seats = self.lock().seats();
            let mut guests: Vec<_> = seats.iter().map(|seat| seat.guest()).collect();
            let mut state = self.lock();
            // Another thread may have created a vCPU meanwhile.
            if state.seats.len() == seats.len() {
                self.version.fetch_add(1, Ordering::SeqCst);
                return change(&mut state, &mut guests);
            }
        }
    }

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
            request::CHECK_EXTENSION => Ok(extension(argument.number() as u32)),
            request::ENABLE_CAP => self.enable(&argument.read()?),
            request::CREATE_VCPU => {
                self.change(|state, _| self.create_processor(state, argument.number()))
            }
            request::SET_USER_MEMORY_REGION => host_memory::set_slot(self, &argument.read()?),
            request::GET_DIRTY_LOG => self.dirty_log(&argument.read()?),
            // These three grant KVM memory that it needs on some hardware only.
            request::SET_IDENTITY_MAP_ADDR => require(self.lock().seats.is_empty()),
            request::SET_TSS_ADDR => require(argument.number() <= 0xffff_d000),
            request::SET_NR_MMU_PAGES => require(argument.number() >= 64),
            request::REGISTER_COALESCED_MMIO => self.lock().zones.change(&argument.read()?, true),
            request::UNREGISTER_COALESCED_MMIO => {
                self.lock().zones.change(&argument.read()?, false)
            }
            request::X86_SET_MSR_FILTER => {
                let filter = argument.read()?;
                self.change(|state, _| Arc::make_mut(&mut state.msr_rules).set_filter(&filter))
            }
            request::CREATE_IRQCHIP => self.create_chips(false),
            request::IRQ_LINE | request::IRQ_LINE_STATUS => {
                let [gsi, level] = argument.read::<[u32; 2]>()?;
                let status = self.chips()?.set_gsi(gsi, Source::Vmm, level != 0);
                if number == request::IRQ_LINE {
                    Ok(0)
                } else {
                    argument.write(status)
                }
            }
            request::GET_IRQCHIP => {
                argument.write(self.flushed_chips()?.irqchip(argument.read()?)?)
            }
            request::SET_IRQCHIP => self.flushed_chips()?.set_irqchip(&argument.read()?),
            request::SET_GSI_ROUTING => self.set_routes(argument),
            request::CREATE_PIT2 => self
                .chips()
                .map_err(|_| libc::ENOENT)?
                .create_pit(&argument.read()?),
            request::GET_PIT2 => argument.write(self.chips()?.pit_state()?),
            request::SET_PIT2 => self.chips()?.set_pit_state(argument.read()?),
            request::REINJECT_CONTROL => self.chips()?.set_reinjection(argument.read::<u8>()? != 0),
            request::SIGNAL_MSI => self.signal_msi(&argument.read()?),
            request::IRQFD => self.change_irqfd(&argument.read()?),
            request::IOEVENTFD => self.lock().events.change(&argument.read()?),
            request::SET_CLOCK => self.set_clock(&argument.read()?),
            request::GET_CLOCK => argument.write(self.lock().clock_data()),
            request::CREATE_DEVICE => {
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
