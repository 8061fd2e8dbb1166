//! Runs device timers, and propagates interrupts and stop requests.

use apic::LocalApic;

use super::{Board, Outcome};

impl Board {
    /// Advances the current vCPU's local APIC to the current time.
    pub(super) fn advance_lapic(&mut self) {
        let now = self.now();
        if let Some(lapic) = self.interrupts.lapic_mut() {
            lapic.advance(now);
        }
    }

    /// Charges the latency of a completed port access.
    pub(super) fn charge_port_latency(&mut self, ns: u64) {
        self.clock.charge_stall_time(ns);
        if self.now() >= self.deadline_ns {
            self.run_timers();
        }
    }

    /// Advances the local APICs, and all devices with an expired deadline, to `ns`.
    fn advance_due(&mut self, ns: u64) {
        for index in 0..self.slots.len() {
            if self.slots.slot(index).is_due(ns) {
                self.slots.slot(index).advance(ns, &mut self.pci.bus);
                self.poll_device(index);
            }
        }
        for lapic in self.interrupts.lapics_mut() {
            lapic.advance(ns);
        }
    }

    /// Processes expired deadlines in order, so that no interrupt edge is lost. After a long gap,
    /// such as a host suspend, the remaining ticks are dropped, as on hardware.
    pub(super) fn run_timers(&mut self) {
        let now = self.now();
        for _ in 0..Self::IDLE_STEPS {
            if self.deadline_ns > now {
                return;
            }
            self.advance_due(self.deadline_ns);
            self.propagate();
        }
        self.advance_due(now);
        self.propagate();
    }

    /// Collects a device's IRQ levels, MSIs, deadline and stop request after an access or timer.
    pub(super) fn poll_device(&mut self, index: usize) {
        let now = self.now();
        let Self {
            slots,
            pci,
            interrupts,
            ..
        } = self;
        let slot = slots.slot(index);
        slot.poll(now, &mut pci.bus, &mut |source, message| {
            interrupts.send(source, message);
        });
        let requested = slot.output.outcome.take();
        self.outcome = self.outcome.or(requested);
        slots.refresh_sibling_deadlines(index);
    }

    /// Propagates IRQ levels to the irqchip and recomputes the next deadline.
    pub(super) fn propagate(&mut self) {
        self.interrupts.set_lines(self.slots.lines());
        #[cfg(feature = "iommu")]
        if let Some(remapping) = &self.remapping {
            // The `set_lines` call above has drained the IOMMU's invalidation events, so the list
            // of changed scopes is up to date.
            let changed = remapping.take_changed();
            if !changed.is_empty() {
                for slot in self.slots.iter_mut() {
                    if let Some(function) = slot.device_mut().pci() {
                        function.mappings_changed(&changed);
                    }
                }
            }
        }
        self.trace_requests();
        // Treat an INIT of the BSP as a VM reset: there is no firmware at the reset vector.
        let bootstrap = self.interrupts.lapics_mut().first_mut();
        if bootstrap.is_some_and(LocalApic::take_init) {
            self.outcome = self.outcome.or(Some(Outcome::Reset));
        }
        let lapics = self.interrupts.lapics().iter();
        let lapics = lapics.filter_map(LocalApic::next_deadline).min();
        self.deadline_ns = self.slots.deadline().min(lapics.unwrap_or(u64::MAX));
    }
}
