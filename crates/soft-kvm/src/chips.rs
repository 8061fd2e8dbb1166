//! The interrupt controllers and the timer that KVM has beside its processors, and the ways to
//! them.

use std::sync::Arc;

use apic::{
    DeliveryMode, IoApic, IoApicVersion, LocalApic, LocalApicConfig, Output, Pending, deliver,
    msi_message,
};
use pc_devices::{I8254, I8259Pair};

use crate::clock::{HZ, now};
use crate::controllers::GivenPic;
use crate::nmis::Nmis;
use crate::routes::{Route, Routes};
use crate::seat::Seat;

/// Where the I/O APIC is.
pub(crate) const IOAPIC: u64 = 0xfec0_0000;
/// The addresses of interrupt messages begin here.
const MSI_WINDOW: u64 = 0xfee0_0000;
const MSI_ASSERT: u32 = 1 << 14;

#[derive(Debug)]
pub(crate) struct Chips {
    pub(crate) pic: I8259Pair,
    pub(crate) given: [Option<GivenPic>; 2],
    pub(crate) ioapic: IoApic,
    /// By the processors' numbers.
    pub(crate) lapics: Vec<LocalApic>,
    pub(crate) nmis: Nmis,
    pub(crate) pit: Option<I8254>,
    pub(crate) routes: Routes,
    /// Levels of the interrupt lines, as they were last driven.
    pub(crate) lines: u32,
    /// A bit for each processor whose HLT another one has ended, or will end.
    kicked: u32,
    /// Only the local APICs are here; the VMM has the others.
    is_split: bool,
    /// The processors by their numbers, to tell them of events.
    seats: Vec<Option<Arc<Seat>>>,
    /// A vector that has just ended, of which a VMM's own I/O APIC is to hear.
    ended: Option<u8>,
}

/// `IA32_APIC_BASE`.
pub(crate) const APIC_BASE: u32 = 0x1b;

/// A read or a write of a device's register.
#[derive(Debug)]
pub(crate) enum Access<'a> {
    Read(&'a mut [u8]),
    Write(&'a [u8]),
}

pub(crate) fn lapic_config(id: u32) -> LocalApicConfig {
    LocalApicConfig {
        id,
        bootstrap: id == 0,
        x2apic: true,
        // KVM's others begin with LINT0 masked.
        virtual_wire: id == 0,
        timer_hz: HZ.into(),
        tsc_hz: HZ.into(),
        physical_address_bits: 40,
    }
}

impl Chips {
    pub(crate) fn new(is_split: bool) -> Self {
        Self {
            pic: I8259Pair::new(),
            given: [None; 2],
            ioapic: IoApic::new(0, IoApicVersion::V11),
            lapics: Vec::new(),
            nmis: Nmis::default(),
            pit: None,
            routes: if is_split {
                Routes::default()
            } else {
                Routes::of_a_pc()
            },
            lines: 0,
            kicked: 0,
            is_split,
            seats: Vec::new(),
            ended: None,
        }
    }

    /// Makes local APICs up to that of processor `id`.
    pub(crate) fn add_processor(&mut self, id: u32, seat: Arc<Seat>) {
        self.add_lapics(id);
        self.seats.resize(self.lapics.len(), None);
        self.seats[id as usize] = Some(seat);
    }

    /// The same without the processor.
    pub(crate) fn add_lapics(&mut self, id: u32) {
        for id in u32::try_from(self.lapics.len()).unwrap_or(id)..=id {
            let mut lapic = LocalApic::new(lapic_config(id));
            lapic.advance(now());
            self.lapics.push(lapic);
        }
    }

    /// Lets timers come to the present, those of processor `id` among them.
    pub(crate) fn advance(&mut self, id: usize) {
        self.lapics[id].advance(now());
        self.advance_pit();
    }

    /// Lets a halted processor's timer come to the present; whether there is an event for it.
    pub(crate) fn has_event(&mut self, id: usize, takes_interrupts: bool) -> bool {
        self.advance_pit();
        let lapic = &mut self.lapics[id];
        if lapic.next_deadline().is_some_and(|due| due <= now()) {
            lapic.advance(now());
        }
        let is_kicked = self.kicked >> id & 1 != 0;
        let is_called = is_called(lapic) || self.nmis.has_accepted(id);
        takes_interrupts && lapic.pending().is_some() || is_called || is_kicked
    }

    /// Takes the next NMI for a processor that does not block them.
    pub(crate) fn take_nmi(&mut self, id: usize) -> bool {
        self.nmis.take(id, &mut self.lapics[id])
    }

    /// Has a processor's HLT end, the current one or the next; nothing if there is none of this
    /// number.
    pub(crate) fn kick(&mut self, id: u64) {
        if id < self.lapics.len() as u64 {
            self.kicked |= 1 << id;
            self.seat(id as usize).into_iter().for_each(Seat::call);
        }
    }

    /// Whether a HLT of the processor ends at once.
    pub(crate) fn take_kick(&mut self, id: usize) -> bool {
        let is_kicked = self.kicked >> id & 1 != 0;
        self.kicked &= !(1 << id);
        is_kicked
    }

    pub(crate) fn advance_pit(&mut self) {
        let now = now();
        let due = |pit: &Option<I8254>| pit.as_ref()?.next_deadline().filter(|due| *due <= now);
        while let Some(due) = due(&self.pit) {
            let level = self.pit.as_mut().is_some_and(|pit| {
                pit.advance(due);
                pit.irq()
            });
            self.set_line(0, level);
        }
        if let Some(pit) = &mut self.pit {
            pit.advance(now);
        }
    }

    /// When the next timer is due: that of processor `id`, or the machine's.
    pub(crate) fn deadline(&self, id: usize) -> Option<u64> {
        let pit = self.pit.as_ref().and_then(I8254::next_deadline);
        let own = self.lapics[id].next_deadline();
        [own, pit].into_iter().flatten().min()
    }

    /// Drives an interrupt line, by the number that the VMM has for it.
    pub(crate) fn set_line(&mut self, line: u32, level: bool) {
        if line < 24 {
            self.lines = self.lines & !(1 << line) | u32::from(level) << line;
        }
        for route in self.routes.of(line) {
            match route {
                Route::Pic(pin) => self.pic.set_line(pin, level),
                Route::IoApic(pin) => self.ioapic.set_line(pin, level),
                Route::Message(address, data) if level => {
                    self.send_message(address, data);
                }
                Route::Message(..) => {}
            }
        }
        self.settle();
    }

    /// Sends an MSI; how many processors take it.
    pub(crate) fn send_message(&mut self, address: u64, data: u32) -> usize {
        // KVM ignores these bits, and QEMU leaves them out: its devices pass only the offset in the
        // window, and its I/O APIC does not say that a level is asserted.
        let message = msi_message(MSI_WINDOW | address & 0xf_ffff, data | MSI_ASSERT);
        let taken = message.map_or(0, |message| deliver(&message, &mut self.lapics, None));
        self.wake();
        taken
    }

    /// Carries what waits in the I/O APIC and the 8259A pair to the processors.
    pub(crate) fn settle(&mut self) {
        let lapics = &mut self.lapics;
        self.ioapic
            .send_pending(|message| deliver(message, lapics, None) > 0);
        if let Some(first) = self.lapics.first_mut().filter(|_| !self.is_split) {
            first.set_lint(0, self.pic.intr());
        }
        self.wake();
    }

    fn seat(&self, id: usize) -> Option<&Seat> {
        self.seats.get(id)?.as_deref()
    }

    /// Tells the processors that have an event.
    fn wake(&self) {
        for (id, lapic) in self.lapics.iter().enumerate() {
            if (lapic.pending().is_some() || is_called(lapic))
                && let Some(seat) = self.seat(id)
            {
                seat.call();
            }
        }
    }

    /// Does what a processor's local APIC has to say.
    pub(crate) fn route(&mut self, output: Option<Output>, sender: usize) {
        match output {
            Some(Output::EndOfInterrupt(vector)) if self.is_split => self.ended = Some(vector),
            Some(Output::EndOfInterrupt(vector)) => self.ioapic.end_of_interrupt(vector),
            Some(Output::Message(message)) => {
                if message.delivery == DeliveryMode::Nmi {
                    self.nmis.free_latches(&mut self.lapics);
                }
                deliver(&message, &mut self.lapics, Some(sender));
            }
            None => {}
        }
        self.settle();
    }

    pub(crate) fn take_ended(&mut self) -> Option<u8> {
        self.ended.take()
    }

    /// The vector that a processor takes now.
    pub(crate) fn acknowledge(&mut self, id: usize) -> Option<u8> {
        let vector = match self.lapics[id].acknowledge()? {
            Pending::Vector(vector) => vector,
            Pending::External => self.pic.acknowledge(),
        };
        self.settle();
        Some(vector)
    }

    /// Whether a chip here has the port.
    pub(crate) fn has_port(&self, port: u16) -> bool {
        !self.is_split && (is_in(I8259Pair::PORTS, port) || self.has_timer_at(port))
    }

    fn has_timer_at(&self, port: u16) -> bool {
        self.pit.is_some() && is_in(I8254::PORTS, port)
    }

    /// Makes an access to a port; `false` if no chip here has it.
    pub(crate) fn port(&mut self, port: u16, access: Access<'_>) -> bool {
        if !self.has_port(port) {
            return false;
        }
        if !self.has_timer_at(port) {
            match access {
                Access::Read(data) => self.pic.read(port, data),
                Access::Write(data) => self.pic.write(port, data),
            }
            self.settle();
            return true;
        }
        self.advance_pit();
        if let Some(pit) = &mut self.pit {
            match access {
                Access::Read(data) => pit.read(port, data),
                Access::Write(data) => pit.write(port, data),
            }
        }
        // A thread may sleep until the timer is due, which may be sooner now.
        (self.seats.iter().flatten()).for_each(|seat| seat.look_again());
        self.settle();
        true
    }

    /// The same for memory, as processor `id` sees it.
    pub(crate) fn memory(&mut self, gpa: u64, id: usize, access: Access<'_>) -> bool {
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
                    let output = self.lapics[id].write(offset, data);
                    self.route(output, id);
                }
            }
            return true;
        }
        // KVM keeps the page of an APIC that is off or in x2APIC mode, too. QEMU would take a
        // write there for an interrupt message.
        let base = self.lapics[id].read_msr(APIC_BASE);
        if base.is_ok_and(|base| within(base & !0xfff, LocalApic::LENGTH).is_some()) {
            if let Access::Read(data) = access {
                data.fill(0xff);
            }
            return true;
        }
        let Some(offset) = within(IOAPIC, IoApic::LENGTH).filter(|_| !self.is_split) else {
            return false;
        };
        match access {
            Access::Read(data) => self.ioapic.read(offset, data),
            Access::Write(data) => self.ioapic.write(offset, data),
        }
        self.settle();
        true
    }
}

/// Whether there is an event that no flag of the processor's holds back.
fn is_called(lapic: &LocalApic) -> bool {
    lapic.has_nmi() || lapic.has_init() || lapic.has_start_up()
}

fn is_in(ports: &[(u16, u16)], port: u16) -> bool {
    let has = |&(first, count): &(u16, u16)| (first..first + count).contains(&port);
    ports.iter().any(has)
}
