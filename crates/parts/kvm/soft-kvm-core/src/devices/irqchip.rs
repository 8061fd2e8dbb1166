//! The irqchip (PIC, I/O APIC and local APICs) and the PIT, with their PIO and MMIO dispatch.

mod gsi;
mod pit;
mod state;

use std::sync::Arc;

use apic::{
    DeliveryMode, IoApic, IoApicVersion, LocalApic, LocalApicConfig, Output, Pending, deliver,
};
pub(crate) use gsi::IrqSource;
use pc_devices::I8259Pair;

use crate::devices::gsi_routes::GsiRoutes;
use crate::devices::nmi_queue::NmiQueue;
use crate::sys::clock::{HZ, now};
use crate::sys::eventfd::EventFd;
use crate::{IoctlResult, VCPU_IDS_MAX};

/// Lets the irqchip interrupt a vCPU's thread.
pub(crate) trait WakeVcpu: std::fmt::Debug + Send + Sync {
    /// Kicks the vCPU for a new event, unless a notification is already pending.
    fn notify(&self);

    /// Makes a running or sleeping vCPU thread recheck its events and timers.
    fn kick(&self);
}

/// The `IA32_APIC_BASE` MSR.
pub(crate) const APIC_BASE: u32 = 0x1b;
/// The offset of the local APIC's EOI register, and the MSR indices of EOI and ICR in x2APIC mode.
const EOI: u64 = 0xb0;
const X2APIC_EOI: u32 = 0x80b;
const X2APIC_ICR: u32 = 0x830;

#[derive(Debug)]
pub(crate) struct Irqchip {
    pic: I8259Pair,
    written_pic: [Option<state::WrittenPic>; 2],
    ioapic: IoApic,
    ioapic_base: u64,
    /// Indexed by vCPU ID.
    pub(crate) lapics: Vec<LocalApic>,
    pub(crate) nmis: NmiQueue,
    pit: Option<pit::Pit>,
    pub(crate) routes: GsiRoutes,
    levels: gsi::Levels,
    /// The GSIs of resampling irqfds, each with the eventfd for acknowledgements.
    resamplers: Vec<(u32, Arc<EventFd>)>,
    /// The flags of `KVM_CAP_X2APIC_API`.
    pub(crate) x2apic_api: u32,
    /// With a split irqchip, each vCPU's pending vector from the VMM's PIC.
    external: [Option<u8>; VCPU_IDS_MAX as usize],
    /// A bitmap of the vCPUs with a pending `KVM_HC_KICK_CPU`.
    kicked: u128,
    /// Split irqchip: the VMM emulates everything except the local APICs.
    pub(crate) is_split: bool,
    /// For notifying vCPUs of events; indexed by vCPU ID.
    handles: Vec<Option<Arc<dyn WakeVcpu>>>,
    /// With a split irqchip, an EOI that must be forwarded to the VMM's I/O APIC.
    eoi_vector: Option<u8>,
}

/// A read or a write of a device's register.
#[derive(Debug)]
pub(crate) enum Access<'a> {
    Read(&'a mut [u8]),
    Write(&'a [u8]),
}

fn lapic_config(id: u32) -> LocalApicConfig {
    LocalApicConfig {
        id,
        bootstrap: id == 0,
        x2apic: true,
        virtual_wire: false,
        timer_hz: HZ.into(),
        tsc_hz: HZ.into(),
        // Allow the maximum width here, because the vCPU validates the APIC base against its own
        // CPUID.
        physical_address_bits: 52,
    }
}

impl Irqchip {
    pub(crate) fn new(is_split: bool) -> Self {
        Self {
            pic: I8259Pair::new(),
            written_pic: [None; 2],
            ioapic: IoApic::new(0, IoApicVersion::V11),
            lapics: Vec::new(),
            nmis: NmiQueue::default(),
            pit: None,
            routes: if is_split {
                GsiRoutes::default()
            } else {
                GsiRoutes::pc_default()
            },
            ioapic_base: 0xfec0_0000,
            levels: gsi::Levels::default(),
            resamplers: Vec::new(),
            x2apic_api: 0,
            external: [None; VCPU_IDS_MAX as usize],
            kicked: 0,
            is_split,
            handles: Vec::new(),
            eoi_vector: None,
        }
    }

    /// Registers vCPU `id` and creates its local APIC.
    pub(crate) fn add_vcpu(&mut self, id: u32, handle: Arc<dyn WakeVcpu>) {
        self.add_lapics(id);
        self.handles.resize(self.lapics.len(), None);
        self.handles[id as usize] = Some(handle);
    }

    /// Creates the missing local APICs with IDs up to and including `id`.
    pub(crate) fn add_lapics(&mut self, id: u32) {
        for id in u32::try_from(self.lapics.len()).unwrap_or(id)..=id {
            let mut lapic = LocalApic::new(lapic_config(id));
            lapic.advance(now());
            self.lapics.push(lapic);
            self.after_reset(id as usize);
        }
    }

    /// Sets the rate at which the TSC-deadline timer of vCPU `id` counts.
    pub(crate) fn set_tsc_hz(&mut self, id: u32, tsc_hz: u64) {
        let mut lapic = LocalApic::new(LocalApicConfig {
            tsc_hz,
            ..lapic_config(id)
        });
        lapic.load(self.lapics[id as usize].state());
        self.lapics[id as usize] = lapic;
    }

    /// Applies `KVM_X86_QUIRK_LINT0_REENABLED` after a reset, so that the bootstrap vCPU receives
    /// the 8259A's interrupts.
    pub(crate) fn after_reset(&mut self, id: usize) {
        const LINT0: usize = 3;
        const EXTINT: u32 = 0x700;
        if id == 0 {
            self.change_lapic(id, |state| state.lvt[LINT0] = EXTINT);
        }
    }

    /// `KVM_INTERRUPT`: queues a vector from the VMM's PIC.
    pub(crate) fn raise_external(&mut self, id: usize, vector: u8) -> IoctlResult {
        if !self.is_split {
            return Err(libc::ENXIO);
        }
        if self.external[id].is_some() {
            return Err(libc::EEXIST);
        }
        self.external[id] = Some(vector);
        self.change_lapic(id, |state| state.lint[0] = true);
        Ok(0)
    }

    /// Whether a vector of `KVM_INTERRUPT` would reach the vCPU.
    pub(crate) fn accepts_external(&self, id: usize) -> bool {
        self.is_split && self.external[id].is_none() && self.lapics[id].accepts_external()
    }

    /// WRMSR to a local APIC; `false` for #GP.
    pub(crate) fn write_lapic_msr(&mut self, id: usize, index: u32, mut value: u64) -> bool {
        self.lapics[id].advance(now());
        match index {
            // Clear the delivery status bit, which KVM ignores although hardware would raise #GP.
            X2APIC_ICR => value &= !(1 << 12),
            X2APIC_EOI => self.before_eoi(id),
            _ => {}
        }
        let output = self.lapics[id].write_msr(index, value);
        output
            .map(|output| self.route_lapic_output(output, id))
            .is_ok()
    }

    /// Advances the PIT and the APIC timer of vCPU `id` to the current time.
    pub(crate) fn advance(&mut self, id: usize) {
        self.lapics[id].advance(now());
        self.advance_pit();
    }

    /// Fires expired timers, and returns whether halted vCPU `id` has a reason to wake.
    pub(crate) fn has_event(&mut self, id: usize, takes_interrupts: bool) -> bool {
        self.advance_pit();
        let lapic = &mut self.lapics[id];
        if lapic.next_deadline().is_some_and(|due| due <= now()) {
            lapic.advance(now());
        }
        let is_kicked = self.kicked >> id & 1 != 0;
        let has_unmaskable_event = has_unmaskable_event(lapic) || self.nmis.has_accepted(id);
        takes_interrupts && lapic.pending().is_some() || has_unmaskable_event || is_kicked
    }

    /// Dequeues an NMI for vCPU `id`, which must not be blocking NMIs.
    pub(crate) fn take_nmi(&mut self, id: usize) -> bool {
        self.nmis.take(id, &mut self.lapics[id])
    }

    /// `KVM_HC_KICK_CPU`: ends the current or next HLT of vCPU `id`. Ignores unknown IDs.
    pub(crate) fn kick(&mut self, id: u64) {
        if id < self.lapics.len() as u64 {
            self.kicked |= 1 << id;
            self.handle(id as usize)
                .into_iter()
                .for_each(WakeVcpu::notify);
        }
    }

    /// Clears a pending `KVM_HC_KICK_CPU`, and returns whether there was one.
    pub(crate) fn take_kick(&mut self, id: usize) -> bool {
        let is_kicked = self.kicked >> id & 1 != 0;
        self.kicked &= !(1 << id);
        is_kicked
    }

    /// Kicks all vCPUs, since a timer may now expire before their current deadline.
    fn deadline_changed(&self) {
        (self.handles.iter().flatten()).for_each(|handle| handle.kick());
    }

    /// The next expiry of the PIT or of the APIC timer of vCPU `id`.
    pub(crate) fn deadline(&self, id: usize) -> Option<u64> {
        let pit = self.pit.as_ref().and_then(pit::Pit::deadline);
        let own = self.lapics[id].next_deadline();
        [own, pit].into_iter().flatten().min()
    }

    /// Delivers pending interrupts from the I/O APIC and the PIC to the local APICs.
    pub(crate) fn deliver_pending(&mut self) {
        let lapics = &mut self.lapics;
        self.ioapic
            .send_pending(|message| deliver(message, lapics, None) > 0);
        if let Some(first) = self.lapics.first_mut().filter(|_| !self.is_split) {
            first.set_lint(0, self.pic.intr());
        }
        self.wake();
    }

    fn handle(&self, id: usize) -> Option<&dyn WakeVcpu> {
        self.handles.get(id)?.as_deref()
    }

    /// Notifies each vCPU that has a pending event.
    fn wake(&self) {
        for (id, lapic) in self.lapics.iter().enumerate() {
            if (lapic.pending().is_some() || has_unmaskable_event(lapic))
                && let Some(handle) = self.handle(id)
            {
                handle.notify();
            }
        }
    }

    /// Routes an EOI broadcast or an IPI from the local APIC of `sender`.
    fn route_lapic_output(&mut self, output: Option<Output>, sender: usize) {
        match output {
            Some(Output::EndOfInterrupt(vector)) if self.is_split => self.eoi_vector = Some(vector),
            Some(Output::EndOfInterrupt(vector)) => self.ioapic.end_of_interrupt(vector),
            Some(Output::Message(message)) => {
                if message.delivery == DeliveryMode::Nmi {
                    self.nmis.queue_latched_nmis(&mut self.lapics);
                }
                deliver(&message, &mut self.lapics, Some(sender));
            }
            None => {}
        }
        self.deliver_pending();
    }

    pub(crate) fn take_eoi_vector(&mut self) -> Option<u8> {
        self.eoi_vector.take()
    }

    /// Acknowledges the pending interrupt of vCPU `id`, and returns its vector.
    pub(crate) fn acknowledge(&mut self, id: usize) -> Option<u8> {
        let vector = match self.lapics[id].acknowledge()? {
            Pending::Vector(vector) => vector,
            Pending::External if self.is_split => {
                self.lapics[id].set_lint(0, false);
                self.external[id].take()?
            }
            Pending::External => self.with_pic(I8259Pair::acknowledge),
        };
        self.deliver_pending();
        Some(vector)
    }

    /// Whether `port` belongs to our PIC or PIT.
    pub(crate) fn has_port(&self, port: u16) -> bool {
        !self.is_split && (is_port_in_ranges(I8259Pair::PORTS, port) || self.has_timer_at(port))
    }

    fn has_timer_at(&self, port: u16) -> bool {
        self.pit.as_ref().is_some_and(|pit| pit.has_port(port))
    }

    /// Emulates a port access; `false` if the port belongs to the VMM.
    pub(crate) fn access_port(&mut self, port: u16, access: Access<'_>) -> bool {
        if !self.has_port(port) {
            return false;
        }
        if self.has_timer_at(port) {
            self.access_pit(port, access);
            return true;
        }
        self.with_pic(|pic| match access {
            Access::Read(data) => pic.read(port, data),
            Access::Write(data) => pic.write(port, data),
        });
        self.deliver_pending();
        true
    }

    /// Emulates an MMIO access by vCPU `id`; `false` if the address belongs to the VMM.
    pub(crate) fn access_mmio(&mut self, gpa: u64, id: usize, access: Access<'_>) -> bool {
        let within = |base: u64, length: u64| {
            let offset = gpa.checked_sub(base);
            offset.filter(|&offset| offset < length)
        };
        let own = self.lapics[id].mmio_base();
        if let Some(offset) = own.and_then(|base| within(base, LocalApic::LENGTH)) {
            self.lapics[id].advance(now());
            match access {
                Access::Read(data) => self.lapics[id].read(offset, data),
                Access::Write(data) => {
                    if offset == EOI {
                        self.before_eoi(id);
                    }
                    let output = self.lapics[id].write(offset, data);
                    self.route_lapic_output(output, id);
                }
            }
            return true;
        }
        // Like KVM, claim the page even if the APIC is disabled or in x2APIC mode. QEMU would treat
        // a write to it as an MSI.
        let base = self.lapics[id].read_msr(APIC_BASE);
        if base.is_ok_and(|base| within(base & !0xfff, LocalApic::LENGTH).is_some()) {
            if let Access::Read(data) = access {
                data.fill(0xff);
            }
            return true;
        }
        let Some(offset) = within(self.ioapic_base, IoApic::LENGTH).filter(|_| !self.is_split)
        else {
            return false;
        };
        match access {
            Access::Read(data) => self.ioapic.read(offset, data),
            Access::Write(data) => self.ioapic.write(offset, data),
        }
        self.deliver_pending();
        true
    }
}

/// Whether an NMI, INIT or SIPI is pending; RFLAGS.IF masks none of them.
fn has_unmaskable_event(lapic: &LocalApic) -> bool {
    lapic.has_nmi() || lapic.has_init() || lapic.has_start_up()
}

fn is_port_in_ranges(ports: &[(u16, u16)], port: u16) -> bool {
    let has = |&(first, count): &(u16, u16)| (first..first + count).contains(&port);
    ports.iter().any(has)
}
