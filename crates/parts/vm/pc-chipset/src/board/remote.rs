//! Board access for vCPUs that run outside the VM's engine, for example in another process.

use pc_platform::Clock;

use super::Board;

/// A signal that a local APIC passes to its vCPU even if interrupts are masked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Signal {
    /// INIT: reset the vCPU and wait for a SIPI.
    Init,
    /// SIPI: a waiting vCPU starts in real mode at the page given by this vector.
    StartUp(u8),
}

/// The interrupts pending for a vCPU.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Waiting {
    /// A maskable interrupt is pending.
    pub maskable: bool,
    /// An NMI is pending.
    pub nmi: bool,
}

impl Board {
    /// Makes `processor` the current vCPU and advances the clock to at least `ns`. Instructions
    /// take no time until the engine runs again.
    ///
    /// # Panics
    ///
    /// When there is no such vCPU.
    pub fn serve(&mut self, processor: usize, ns: u64) {
        self.switch_to(processor, 0, 1);
        self.clock.skip_to(ns);
        self.set_retired(0);
    }

    /// Takes a pending INIT or SIPI for `processor`, INIT first.
    ///
    /// # Panics
    ///
    /// When there is no such vCPU, or no local APIC.
    pub fn take_signal(&mut self, processor: usize) -> Option<Signal> {
        let lapic = self.lapic_mut(processor);
        if lapic.take_init() {
            return Some(Signal::Init);
        }
        lapic.take_start_up().map(Signal::StartUp)
    }

    /// The interrupts pending for a vCPU.
    ///
    /// # Panics
    ///
    /// As [`take_signal`](Self::take_signal).
    #[must_use]
    pub fn waiting(&self, processor: usize) -> Waiting {
        let lapic = self.lapic(processor);
        Waiting {
            maskable: lapic.pending().is_some(),
            nmi: lapic.has_nmi(),
        }
    }
}
