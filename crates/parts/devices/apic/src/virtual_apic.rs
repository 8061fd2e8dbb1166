//! The virtual-APIC page: the part of a guest's local APIC that a processor virtualizes itself.
//!
//! Reference: Intel SDM (September 2023), volume 3, chapter 30.

use crate::lapic::registers::*;

bitflags::bitflags! {
    /// The relevant VM-execution controls (SDM 25.6.1, 25.6.2).
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
    pub struct VirtualApicControls: u8 {
        /// Use TPR shadow: the task priority is in the page, and CR8 causes no exits.
        const TPR_SHADOW = 1 << 0;
        /// APIC-register virtualization: reads return the page's content, writes cause an exit
        /// after the instruction.
        const REGISTERS = 1 << 1;
        /// Virtual-interrupt delivery: EOIs, self-IPIs and pending interrupts are handled without
        /// exits.
        const DELIVERY = 1 << 2;
        /// Virtualize x2APIC mode: registers are MSRs.
        const X2APIC = 1 << 3;
    }
}

/// The cause of an exit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ApicExit {
    /// An MMIO, RDMSR or WRMSR access to a register that the processor does not virtualize.
    Access {
        /// The register's number: the xAPIC offset / 16, or the MSR index - 0x800.
        register: u8,
        /// Whether it is a write.
        write: bool,
    },
    /// A write that was carried out on the page, with an exit afterwards (SDM 30.4.3.3).
    Written {
        /// Number of the register.
        register: u8,
    },
    /// The task priority fell below the threshold (SDM 30.1.2).
    TprBelowThreshold,
    /// The end of an interrupt whose bit in the EOI-exit bitmap is set (SDM 30.1.4).
    EoiInduced {
        /// The vector that the EOI ended.
        vector: u8,
    },
}

/// A virtual-APIC page with the guest interrupt status and the EOI-exit bitmap of its VMCS.
///
/// Pass the guest's accesses to this model; if it cannot handle one itself, it returns the exit
/// that a VMM would get. Only registers that a processor virtualizes have an effect here; the
/// others are plain words.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct VirtualApic {
    controls: VirtualApicControls,
    /// The registers of the page. Each occupies the first 32 bits of a 16-byte slot.
    registers: [u32; 64],
    /// The guest interrupt status. `requested` is RVI, the highest requested vector, and `serving`
    /// is SVI, the highest vector in service. Each is 0 if there is no such vector.
    requested: u8,
    serving: u8,
    eoi_exit: [u64; 4],
    tpr_threshold: u8,
}

impl VirtualApic {
    /// Creates a zeroed page.
    #[must_use]
    pub fn new(controls: VirtualApicControls) -> Self {
        Self {
            controls,
            registers: [0; 64],
            requested: 0,
            serving: 0,
            eoi_exit: [0; 4],
            tpr_threshold: 0,
        }
    }

    /// Sets whether an EOI for `vector` causes an exit. The exit is required if an I/O APIC waits
    /// for that EOI.
    pub fn set_eoi_exit(&mut self, vector: u8, exits: bool) {
        let word = &mut self.eoi_exit[usize::from(vector / 64)];
        let bit = 1 << (vector % 64);
        *word = *word & !bit | if exits { bit } else { 0 };
    }

    /// Sets the TPR threshold. Without virtual-interrupt delivery, a TPR write below this priority
    /// class causes an exit.
    pub fn set_tpr_threshold(&mut self, class: u8) {
        self.tpr_threshold = class & 0xf;
    }

    /// Returns register `number` of the page.
    #[must_use]
    pub fn register(&self, number: u8) -> u32 {
        self.registers[usize::from(number & 63)]
    }

    /// Sets a register of the page, for the VMM.
    pub fn set_register(&mut self, number: u8, value: u32) {
        self.registers[usize::from(number & 63)] = value;
    }

    /// Returns the requesting virtual interrupt (RVI): the highest requested vector, or 0.
    #[must_use]
    pub fn requested(&self) -> u8 {
        self.requested
    }

    /// Returns the servicing virtual interrupt (SVI): the highest vector in service, or 0.
    #[must_use]
    pub fn serving(&self) -> u8 {
        self.serving
    }

    /// Handles the guest's read of a register (SDM 30.4.2, 30.5).
    ///
    /// # Errors
    ///
    /// The exit, if the processor cannot handle the read itself.
    pub fn read(&self, number: u8) -> Result<u32, ApicExit> {
        let number = number & 63;
        let shadowed = number == TPR && self.has_control(VirtualApicControls::TPR_SHADOW);
        let answered =
            shadowed || self.has_control(VirtualApicControls::REGISTERS) && is_readable(number);
        if answered {
            Ok(self.register(number))
        } else {
            Err(ApicExit::Access {
                register: number,
                write: false,
            })
        }
    }

    /// Handles the guest's write of a register (SDM 30.4.3, 30.5); in xAPIC mode ICR is written in
    /// halves, in x2APIC mode as a whole with the destination in bits 63:32.
    ///
    /// # Errors
    ///
    /// The exit, before or after the instruction.
    pub fn write(&mut self, number: u8, value: u64) -> Result<(), ApicExit> {
        let number = number & 63;
        let delivers = self.has_control(VirtualApicControls::DELIVERY);
        let [low, ..] = value.to_le_bytes();
        let word = u32::try_from(value & 0xffff_ffff).expect("masked");
        match number {
            TPR if self.has_control(VirtualApicControls::TPR_SHADOW) => {
                self.set_register(TPR, u32::from(low));
                self.virtualize_tpr()
            }
            EOI if delivers => {
                self.set_register(EOI, 0);
                self.end_of_interrupt()
            }
            SELF_IPI if delivers && self.has_control(VirtualApicControls::X2APIC) => {
                self.request(low);
                Ok(())
            }
            ICR_LOW
                if delivers
                    && is_self_ipi(word)
                    && !self.has_control(VirtualApicControls::X2APIC) =>
            {
                self.set_register(ICR_LOW, word);
                self.request(low);
                Ok(())
            }
            _ if self.has_control(VirtualApicControls::X2APIC) => Err(write_access_exit(number)),
            ICR_HIGH if self.has_control(VirtualApicControls::REGISTERS) => {
                self.set_register(number, word & 0xff00_0000);
                Ok(())
            }
            _ if self.has_control(VirtualApicControls::REGISTERS) && is_writable(number) => {
                self.set_register(number, word);
                Err(ApicExit::Written { register: number })
            }
            _ => Err(write_access_exit(number)),
        }
    }

    /// Requests an interrupt: for self-IPI virtualization (SDM 30.1.5), or by the VMM. Vectors
    /// below 16 are ignored.
    pub fn request(&mut self, vector: u8) {
        if vector < 16 {
            return;
        }
        self.registers[vector_word_index(IRR, vector)] |= 1 << (vector % 32);
        self.requested = self.requested.max(vector);
    }

    /// Merges the requests of a posted-interrupt descriptor into IRR, and updates RVI (SDM 30.6,
    /// step 4 and later).
    pub fn take_posted(&mut self, requests: [u64; 4]) {
        for (base, mut bits) in (0u8..).step_by(64).zip(requests) {
            while bits != 0 {
                let bit = u8::try_from(bits.trailing_zeros()).expect("below 64");
                self.request(base + bit);
                bits &= bits - 1;
            }
        }
    }

    /// Returns the next virtual interrupt for the guest, if its interrupts are enabled (SDM
    /// 30.2.1).
    #[must_use]
    pub fn recognized(&self) -> Option<u8> {
        let urgent = self.requested >> 4 > self.priority() >> 4;
        (urgent && self.has_control(VirtualApicControls::DELIVERY)).then_some(self.requested)
    }

    /// Delivers the recognized interrupt without an exit (SDM 30.2.2).
    pub fn deliver(&mut self) -> Option<u8> {
        let vector = self.recognized()?;
        self.registers[vector_word_index(ISR, vector)] |= 1 << (vector % 32);
        self.serving = vector;
        self.set_register(PPR, u32::from(vector & 0xf0));
        self.registers[vector_word_index(IRR, vector)] &= !(1 << (vector % 32));
        self.requested = self.highest_set_vector(IRR);
        Some(vector)
    }

    /// The virtual processor-priority register (VPPR).
    #[must_use]
    pub fn priority(&self) -> u8 {
        self.register(PPR).to_le_bytes()[0]
    }

    /// Performs TPR virtualization after a write to TPR (SDM 30.1.2).
    fn virtualize_tpr(&mut self) -> Result<(), ApicExit> {
        if self.has_control(VirtualApicControls::DELIVERY) {
            self.virtualize_ppr();
            return Ok(());
        }
        let [tpr, ..] = self.register(TPR).to_le_bytes();
        if tpr >> 4 < self.tpr_threshold {
            return Err(ApicExit::TprBelowThreshold);
        }
        Ok(())
    }

    /// PPR virtualization (SDM 30.1.3).
    fn virtualize_ppr(&mut self) {
        let [tpr, ..] = self.register(TPR).to_le_bytes();
        let priority = if tpr >> 4 >= self.serving >> 4 {
            tpr
        } else {
            self.serving & 0xf0
        };
        self.set_register(PPR, u32::from(priority));
    }

    /// EOI virtualization (SDM 30.1.4).
    fn end_of_interrupt(&mut self) -> Result<(), ApicExit> {
        let vector = self.serving;
        self.registers[vector_word_index(ISR, vector)] &= !(1 << (vector % 32));
        self.serving = self.highest_set_vector(ISR);
        self.virtualize_ppr();
        if self.eoi_exit[usize::from(vector / 64)] >> (vector % 64) & 1 != 0 {
            return Err(ApicExit::EoiInduced { vector });
        }
        Ok(())
    }

    fn highest_set_vector(&self, first: u8) -> u8 {
        let words = &self.registers[usize::from(first)..][..8];
        let found = (0u8..8).zip(words).rev().find(|(_, bits)| **bits != 0);
        found.map_or(0, |(word, bits)| {
            word * 32 + u8::try_from(31 - bits.leading_zeros()).expect("below 32")
        })
    }

    fn has_control(&self, control: VirtualApicControls) -> bool {
        self.controls.contains(control)
    }
}

/// Returns the index of the 32-bit word that holds the bit for `vector`, in the 256-bit register
/// that starts at register number `first`.
fn vector_word_index(first: u8, vector: u8) -> usize {
    usize::from(first + vector / 32)
}

fn write_access_exit(register: u8) -> ApicExit {
    ApicExit::Access {
        register,
        write: true,
    }
}

/// Returns whether the processor serves reads of this register from the page (SDM 30.4.2). It does
/// not for PPR and the timer's current count.
fn is_readable(number: u8) -> bool {
    matches!(number, VERSION | ISR..=IRR_LAST) || is_writable(number)
}

/// Returns whether the processor virtualizes writes to this register by storing them in the page
/// (SDM 30.4.3.1).
fn is_writable(number: u8) -> bool {
    matches!(
        number,
        ID | TPR | EOI | LDR..=SVR | ESR | ICR_LOW..=LVT_LAST | INITIAL_COUNT | DIVIDE
    )
}

/// Returns whether ICR's low half only requests an edge-triggered interrupt for the sender itself
/// (SDM 30.4.3.2).
fn is_self_ipi(low: u32) -> bool {
    const SELF: u32 = 0b01 << 18;
    // The ICR bits that must match: the reserved bits, shorthand, trigger mode, delivery status and
    // delivery mode. The level and destination mode are ignored.
    const FIXED: u32 = 0xffff_b700;
    low & FIXED == SELF && low & 0xf0 != 0
}
