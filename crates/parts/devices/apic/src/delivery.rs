//! The number of exits per interrupt for different designs of interrupt delivery, computed from a
//! guest's history.
//!
//! A history contains the events of a [`LocalApic`](crate::LocalApic). A [`DeliveryModel`] replays
//! it with another design, including a [`VirtualApic`] page if the design has one, and counts the
//! exits by cause.

use crate::virtual_apic::{ApicExit, VirtualApic, VirtualApicControls};

/// How interrupts are delivered to a guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Design {
    /// The 8259A pair; accesses to its ports cause exits.
    Pic,
    /// Every access to the page of registers is trapped and emulated.
    XApic,
    /// Registers are MSRs, whose accesses cause exits.
    X2Apic,
    /// The processor has a virtual-APIC page: only EOIs that an I/O APIC waits for cause exits.
    VirtualPage,
    /// Like `VirtualPage`, and another processor handles the device's interrupt and posts the
    /// request.
    Posted,
    /// Like `Posted`, and the IOMMU posts the interrupts of devices.
    RemappedPosted,
}

/// The source of an interrupt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Source {
    /// A device, by MSI or an interrupt pin.
    Device,
    /// The local APIC's timer, which the VMM implements with its own timer.
    Timer,
    /// A self-IPI, sent by the preceding register write.
    Itself,
}

/// An event in a guest's history with its local APIC.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ApicEvent {
    /// The guest reads a register. Its number is the xAPIC offset / 16, or the MSR index - 0x800.
    Read {
        /// The register's number.
        register: u8,
    },
    /// The guest writes a register.
    Write {
        /// The register's number.
        register: u8,
        /// The written value.
        value: u64,
    },
    /// The guest accesses a port of the 8259A pair.
    Port {
        /// Whether the access is an EOI.
        end: bool,
    },
    /// A vector is requested.
    Request {
        /// The vector; [`EXTERNAL`](Self::EXTERNAL) for any interrupt of an 8259A pair.
        vector: u8,
        /// Whether an I/O APIC waits for the interrupt's EOI.
        level: bool,
        /// The source of the interrupt.
        source: Source,
        /// Whether the guest is running; otherwise it is halted.
        running: bool,
    },
    /// The guest accepts an interrupt.
    Take {
        /// The vector, as in the request.
        vector: u8,
        /// Whether delivery had to wait until the guest could accept the interrupt.
        waited: bool,
    },
}

impl ApicEvent {
    /// A placeholder vector for any interrupt from the 8259A pair, whether it arrives through
    /// `ExtINT` or without a local APIC. The VMM injects these interrupts in every design, because
    /// they bypass the virtual-APIC page.
    pub const EXTERNAL: u8 = 0;
}

/// Number of exits by cause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeliveryCounters {
    /// Interrupts accepted by the guest.
    pub interrupts: u64,
    /// Exits because the guest was running when the VMM had to inject an interrupt.
    pub interrupted: u64,
    /// Interrupt-window exits: the guest became ready for a pending interrupt.
    pub window: u64,
    /// Exits for EOIs.
    pub end_of_interrupt: u64,
    /// Exits for the task priority.
    pub task_priority: u64,
    /// Exits for the timer's registers.
    pub timer: u64,
    /// Exits for interprocessor interrupts.
    pub interprocessor: u64,
    /// Exits for other registers.
    pub other: u64,
    /// Interrupts handled by the host, on any processor.
    pub host_interrupts: u64,
    /// The number of requests and deliveries for which the virtual-APIC page gave a different
    /// result than the recorded history. It should be 0.
    pub disagreements: u64,
}

impl DeliveryCounters {
    /// Total number of exits.
    #[must_use]
    pub fn exits(&self) -> u64 {
        self.interrupted
            + self.window
            + self.end_of_interrupt
            + self.task_priority
            + self.timer
            + self.interprocessor
            + self.other
    }
}

/// Replays a guest's history under one [`Design`].
#[derive(Clone, Debug)]
pub struct DeliveryModel {
    design: Design,
    page: Option<VirtualApic>,
    counters: DeliveryCounters,
}

impl DeliveryModel {
    /// Creates a model without any events.
    #[must_use]
    pub fn new(design: Design) -> Self {
        let controls = VirtualApicControls::TPR_SHADOW
            | VirtualApicControls::REGISTERS
            | VirtualApicControls::DELIVERY;
        let has_page = !matches!(design, Design::Pic | Design::XApic | Design::X2Apic);
        Self {
            design,
            page: has_page.then(|| VirtualApic::new(controls)),
            counters: DeliveryCounters::default(),
        }
    }

    /// The modelled interrupt delivery design.
    #[must_use]
    pub fn design(&self) -> Design {
        self.design
    }

    /// The exit counts so far.
    #[must_use]
    pub fn counters(&self) -> DeliveryCounters {
        self.counters
    }

    /// Processes the next event of the history.
    pub fn step(&mut self, event: ApicEvent) {
        match event {
            ApicEvent::Read { register } => self.read(register),
            ApicEvent::Write { register, value } => self.write(register, value),
            ApicEvent::Port { end } => {
                self.counters.end_of_interrupt += u64::from(end);
                self.counters.other += u64::from(!end);
            }
            ApicEvent::Request {
                vector,
                level,
                source,
                running,
            } => self.request(vector, level, source, running),
            ApicEvent::Take { vector, waited } => self.accept_interrupt(vector, waited),
        }
    }

    fn read(&mut self, register: u8) {
        let answer = self.page.as_ref().map(|page| page.read(register));
        if !matches!(answer, Some(Ok(_))) {
            self.count_register_exit(register);
        }
    }

    fn write(&mut self, register: u8, value: u64) {
        match self.page.as_mut().map(|page| page.write(register, value)) {
            Some(Ok(())) => {}
            Some(Err(ApicExit::EoiInduced { .. })) => self.counters.end_of_interrupt += 1,
            Some(Err(ApicExit::TprBelowThreshold)) => self.counters.task_priority += 1,
            // Count an exit for each access that the processor cannot virtualize.
            Some(Err(ApicExit::Access { .. } | ApicExit::Written { .. })) | None => {
                self.count_register_exit(register);
            }
        }
    }

    fn count_register_exit(&mut self, register: u8) {
        use crate::lapic::registers::*;
        let c = &mut self.counters;
        let counter = match register {
            EOI => &mut c.end_of_interrupt,
            TPR | PPR => &mut c.task_priority,
            INITIAL_COUNT | CURRENT_COUNT | DIVIDE | LVT => &mut c.timer,
            // x2APIC mode writes both ICR halves with one MSR access, so the high half causes no
            // exit.
            ICR_HIGH if self.design == Design::X2Apic => return,
            ICR_LOW | ICR_HIGH | SELF_IPI => &mut c.interprocessor,
            _ => &mut c.other,
        };
        *counter += 1;
    }

    fn request(&mut self, vector: u8, level: bool, source: Source, running: bool) {
        if let Some(page) = &mut self.page {
            page.set_eoi_exit(vector, level);
            page.request(vector);
        }
        if source == Source::Itself {
            return;
        }
        let posts = source == Source::Device && vector != ApicEvent::EXTERNAL;
        let posted = posts && matches!(self.design, Design::Posted | Design::RemappedPosted);
        self.counters.interrupted += u64::from(running && !posted);
        let by_iommu = posts && self.design == Design::RemappedPosted;
        // The host must wake a halted guest for every posted interrupt.
        self.counters.host_interrupts += u64::from(!(by_iommu && running));
    }

    fn accept_interrupt(&mut self, vector: u8, waited: bool) {
        self.counters.interrupts += 1;
        match &mut self.page {
            Some(page) if vector != ApicEvent::EXTERNAL => {
                let delivered = page.deliver();
                self.counters.disagreements += u64::from(delivered != Some(vector));
            }
            _ => self.counters.window += u64::from(waited),
        }
    }
}
