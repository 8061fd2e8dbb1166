//! Routes IRQ lines to the vCPUs, through the PIC alone or through the PIC, I/O APIC and local
//! APICs.

mod host;

use apic::{
    Destination, IoApic, IoApicState, IoApicVersion, LapicState, LocalApic, LocalApicConfig,
    Message, Output, Pending, deliver, msi_message,
};
use pc_devices::{I8259Pair, I8259PairState};
use pci_config::{Bdf, MsiMessage};

use serde::{Deserialize, Serialize};

use super::remapping::Remapping;
use super::saved::SaveError;
use super::{APIC_TIMER_HZ, Chipset, TSC_HZ};
use crate::layout::{ASSIGNED_IRQ, IOAPIC, IOAPIC_ID, IOAPIC_SOURCE, NETWORK_IRQ, SCI};

#[derive(Debug)]
pub(super) struct Interrupts {
    pub(super) pic: I8259Pair,
    apics: Option<Apics>,
    lines: u32,
    /// The INTR level of the current vCPU.
    requested: bool,
}

#[derive(Debug)]
struct Apics {
    /// Indexed by vCPU number, which equals the APIC ID. The BSP is first.
    lapics: Vec<LocalApic>,
    /// The vCPU that accesses are attributed to.
    current: usize,
    ioapic: IoApic,
    x2apic: bool,
    /// Interrupt remapping, applied to all messages except IPIs.
    remapping: Option<Remapping>,
    /// MSIs for the hypervisor's local APICs, if those replace `lapics`.
    diverted: Option<Vec<MsiMessage>>,
    /// Whether the I/O APIC's messages are diverted too, because the hypervisor has no I/O APIC.
    is_split: bool,
}

impl Interrupts {
    pub(super) fn new(
        chipset: Chipset,
        processors: u8,
        x2apic: bool,
        remapping: Option<Remapping>,
    ) -> Self {
        let apics = (chipset == Chipset::Acpi).then(|| {
            let lapic = |id: u8| LocalApic::new(lapic_config(id, x2apic));
            Apics {
                x2apic,
                lapics: (0..processors).map(lapic).collect(),
                current: 0,
                ioapic: IoApic::new(IOAPIC_ID, IoApicVersion::V20),
                remapping,
                diverted: None,
                is_split: false,
            }
        });
        Self {
            pic: initial_pic(chipset),
            apics,
            lines: 0,
            requested: false,
        }
    }

    /// Drives the global system interrupts; the first 16 are the ISA lines.
    pub(super) fn set_lines(&mut self, lines: u32) {
        let mut changed = self.lines ^ lines;
        self.lines = lines;
        while let Ok(irq @ 0..24) = u8::try_from(changed.trailing_zeros()) {
            changed &= changed - 1;
            let level = lines & 1 << irq != 0;
            if irq < 16 {
                self.pic.set_line(irq, level);
            }
            if let Some(apics) = &mut self.apics {
                apics.ioapic.set_line(isa_irq_to_ioapic_pin(irq), level);
            }
        }
        self.propagate();
    }

    /// Delivers an MSI. Writes outside the interrupt address range are dropped.
    pub(super) fn send(&mut self, source: Bdf, message: MsiMessage) {
        let Some(apics) = &mut self.apics else { return };
        if let Some(message) = remap(apics.remapping.as_ref(), source.requester_id(), message) {
            deliver_msi(message, &mut apics.lapics, apics.diverted.as_mut());
        }
    }

    pub(super) fn lines(&self) -> u32 {
        self.lines
    }

    /// Delivers pending I/O APIC messages and the PIC's output, then updates INTR.
    pub(super) fn propagate(&mut self) {
        self.requested = match &mut self.apics {
            None => self.pic.intr(),
            Some(apics) => {
                apics.deliver_ioapic_messages();
                // The PIC is wired only to the BSP.
                apics.lapics[0].set_lint(0, self.pic.intr());
                apics.lapic().pending().is_some()
            }
        };
    }

    pub(super) fn requested(&self) -> bool {
        self.requested
    }

    pub(super) fn acknowledge(&mut self) -> Option<u8> {
        let vector = match &mut self.apics {
            None => self.pic.intr().then(|| self.pic.acknowledge()),
            Some(apics) => match apics.lapic_mut().acknowledge() {
                Some(Pending::Vector(vector)) => Some(vector),
                Some(Pending::External) => Some(self.pic.acknowledge()),
                None => None,
            },
        };
        self.propagate();
        vector
    }

    /// Makes `processor` the current vCPU.
    pub(super) fn select(&mut self, processor: usize) {
        if let Some(apics) = &mut self.apics {
            assert!(processor < apics.lapics.len(), "there is no such processor");
            apics.current = processor;
            self.requested = apics.lapic().pending().is_some();
        }
    }

    /// The current vCPU's local APIC.
    pub(super) fn lapic(&self) -> Option<&LocalApic> {
        self.apics.as_ref().map(Apics::lapic)
    }

    pub(super) fn lapic_mut(&mut self) -> Option<&mut LocalApic> {
        self.apics.as_mut().map(Apics::lapic_mut)
    }

    /// All local APICs; empty with the legacy chipset.
    pub(super) fn lapics(&self) -> &[LocalApic] {
        self.apics.as_ref().map_or(&[], |apics| &apics.lapics)
    }

    pub(super) fn lapics_mut(&mut self) -> &mut [LocalApic] {
        self.apics
            .as_mut()
            .map_or(&mut [], |apics| &mut apics.lapics)
    }

    /// The APIC mapped at `gpa`, and the offset into its registers.
    pub(super) fn apic_at(&self, gpa: u64) -> Option<(ApicRegion, u64)> {
        let apics = self.apics.as_ref()?;
        let within =
            |base: u64, length: u64| gpa.checked_sub(base).filter(|&offset| offset < length);
        let lapic = apics
            .lapic()
            .mmio_base()
            .and_then(|base| within(base, LocalApic::LENGTH));
        let ioapic = within(IOAPIC, IoApic::LENGTH);
        lapic
            .map(|offset| (ApicRegion::LocalApic, offset))
            .or_else(|| ioapic.map(|offset| (ApicRegion::IoApic, offset)))
    }

    pub(super) fn read(&mut self, window: ApicRegion, offset: u64, data: &mut [u8]) {
        let Some(apics) = &mut self.apics else { return };
        match window {
            ApicRegion::LocalApic => apics.lapic_mut().read(offset, data),
            ApicRegion::IoApic => apics.ioapic.read(offset, data),
        }
    }

    pub(super) fn write(&mut self, window: ApicRegion, offset: u64, data: &[u8]) {
        let Some(apics) = &mut self.apics else { return };
        match window {
            ApicRegion::LocalApic => {
                let output = apics.lapic_mut().write(offset, data);
                apics.route_lapic_output(output);
            }
            ApicRegion::IoApic => apics.ioapic.write(offset, data),
        }
        self.propagate();
    }

    pub(super) fn read_msr(&mut self, index: u32) -> Option<u64> {
        self.lapic_mut()?.read_msr(index).ok()
    }

    pub(super) fn write_msr(&mut self, index: u32, value: u64) -> bool {
        let Some(apics) = &mut self.apics else {
            return false;
        };
        let Ok(output) = apics.lapic_mut().write_msr(index, value) else {
            return false;
        };
        apics.route_lapic_output(output);
        self.propagate();
        true
    }
}

/// Creates the 8259A pair in the state in which firmware leaves it.
fn initial_pic(chipset: Chipset) -> I8259Pair {
    let mut pic = I8259Pair::new();
    if chipset == Chipset::Acpi {
        // The SCI and PCI's interrupts are level triggered.
        pic.write(0x4d0, &[1 << ASSIGNED_IRQ]);
        pic.write(0x4d1, &[1 << (SCI - 8) | 1 << (NETWORK_IRQ - 8)]);
    }
    pic
}

/// A local APIC as firmware leaves it.
fn lapic_config(id: u8, x2apic: bool) -> LocalApicConfig {
    LocalApicConfig {
        id: id.into(),
        bootstrap: id == 0,
        x2apic,
        virtual_wire: id == 0,
        timer_hz: APIC_TIMER_HZ,
        tsc_hz: TSC_HZ,
        physical_address_bits: 40,
    }
}

/// The saved irqchip state, public so that a VMM can convert it to and from KVM's.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SavedInterrupts {
    /// The 8259A pair.
    pub pic: I8259PairState,
    /// Levels of the interrupt lines, bit `n` for line `n`.
    pub lines: u32,
    /// The APICs, with [`Chipset::Acpi`].
    pub apics: Option<SavedApics>,
}

/// The saved state of the APICs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SavedApics {
    /// One local APIC per vCPU.
    pub lapics: Vec<LapicState>,
    current: usize,
    /// The I/O APIC.
    pub ioapic: IoApicState,
}

impl SavedInterrupts {
    /// The controllers of a new board with one vCPU, as firmware leaves them.
    #[must_use]
    pub fn at_start(chipset: Chipset) -> Self {
        Interrupts::new(chipset, 1, true, None).save()
    }
}

impl Interrupts {
    pub(super) fn save(&self) -> SavedInterrupts {
        SavedInterrupts {
            pic: self.pic.state(),
            lines: self.lines,
            apics: self.apics.as_ref().map(|apics| SavedApics {
                lapics: apics.lapics.iter().map(LocalApic::state).collect(),
                current: apics.current,
                ioapic: apics.ioapic.state(),
            }),
        }
    }

    pub(super) fn restore(&mut self, saved: &SavedInterrupts) -> Result<(), SaveError> {
        let pic = I8259Pair::try_from(saved.pic.clone());
        self.pic = pic.map_err(|error| SaveError::invalid("8259A pair", error))?;
        match (&mut self.apics, &saved.apics) {
            (Some(apics), Some(saved)) => apics.restore(saved)?,
            (None, None) => {}
            _ => return Err(SaveError::Other("their chipsets")),
        }
        self.lines = saved.lines;
        self.propagate();
        Ok(())
    }
}

impl Apics {
    fn restore(&mut self, saved: &SavedApics) -> Result<(), SaveError> {
        let count = self.lapics.len();
        if saved.lapics.len() != count || saved.current >= count {
            return Err(SaveError::Other("how many processors they have"));
        }
        for ((id, lapic), state) in (0..).zip(&mut self.lapics).zip(&saved.lapics) {
            let restored = LocalApic::restore(lapic_config(id, self.x2apic), state.clone());
            *lapic = restored.map_err(|error| SaveError::invalid("local APIC", error))?;
        }
        let ioapic = IoApic::try_from(saved.ioapic.clone());
        self.ioapic = ioapic.map_err(|error| SaveError::invalid("I/O APIC", error))?;
        self.current = saved.current;
        Ok(())
    }
}

/// A memory-mapped interrupt controller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ApicRegion {
    LocalApic,
    IoApic,
}

impl Apics {
    fn lapic(&self) -> &LocalApic {
        &self.lapics[self.current]
    }

    fn lapic_mut(&mut self) -> &mut LocalApic {
        &mut self.lapics[self.current]
    }

    fn route_lapic_output(&mut self, output: Option<Output>) {
        match output {
            Some(Output::EndOfInterrupt(vector)) => self.ioapic.end_of_interrupt(vector),
            Some(Output::Message(message)) => self.deliver(&message, Some(self.current)),
            None => {}
        }
    }

    fn deliver_ioapic_messages(&mut self) {
        let Self {
            lapics,
            ioapic,
            remapping,
            diverted,
            is_split,
            ..
        } = self;
        if remapping.is_none() && !*is_split {
            return ioapic.send_pending(|message| deliver(message, lapics, None) > 0);
        }
        ioapic.send_pending_writes(|address, data| {
            let message = remap(
                remapping.as_ref(),
                IOAPIC_SOURCE,
                MsiMessage { address, data },
            );
            let diverted = diverted.as_mut().filter(|_| *is_split);
            message.is_some_and(|message| deliver_msi(message, lapics, diverted))
        });
        if let Some(remapping) = remapping {
            remapping.propagate(|message| {
                deliver_msi(message, lapics, diverted.as_mut());
            });
        }
    }

    fn deliver(&mut self, message: &Message, sender: Option<usize>) {
        deliver(message, &mut self.lapics, sender);
    }
}

/// The I/O APIC pin of an ISA interrupt, as the MADT tells the guest.
fn isa_irq_to_ioapic_pin(irq: u8) -> u8 {
    if irq == 0 { 2 } else { irq }
}

/// Decodes an MSI from the IOMMU, whose upper address holds destination bits 31:8 (VT-d 11.4.7.2).
fn decode_extended(MsiMessage { address, data }: MsiMessage) -> Option<Message> {
    let mut message = msi_message(address & 0xffff_ffff, data)?;
    let upper = u32::try_from(address >> 32).unwrap_or(0) & !0xff;
    // 255 is the broadcast ID only if there are no upper bits.
    if upper != 0 {
        let id = upper | u32::from((address >> 12).to_le_bytes()[0]);
        message.destination = Destination::from_word(id, address & 1 << 2 != 0);
    }
    Some(message)
}

/// Returns the MSI that reaches the local APICs, if any.
fn remap(remapping: Option<&Remapping>, source: u16, message: MsiMessage) -> Option<MsiMessage> {
    match remapping {
        Some(remapping) => remapping.remap(source, message),
        None => (message.address >> 20 == 0xfee).then_some(message),
    }
}

/// Delivers an MSI, and returns whether a local APIC accepted it. A hypervisor's APICs are assumed
/// to accept it.
fn deliver_msi(
    message: MsiMessage,
    lapics: &mut [LocalApic],
    diverted: Option<&mut Vec<MsiMessage>>,
) -> bool {
    if let Some(diverted) = diverted {
        diverted.push(message);
        return true;
    }
    decode_extended(message).is_some_and(|message| deliver(&message, lapics, None) > 0)
}
