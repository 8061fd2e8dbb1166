//! Traces interrupts and irqchip accesses, to estimate their cost on other hardware.

use apic::{ApicEvent, LocalApic, Pending, Source};

use super::Board;
use super::clock::InstructionClock;

/// Maximum trace length; later events are dropped.
const EVENTS_MAX: usize = 1 << 22;

#[derive(Debug)]
pub(super) struct InterruptTrace {
    events: Vec<ApicEvent>,
    /// The IRR at the last poll.
    requested: [u32; 8],
    external: bool,
    /// For each vector, the instruction count at which it was requested, if the guest was running
    /// then.
    since: [Option<u64>; 256],
    /// The vCPU is halted.
    pub(super) idle: bool,
    /// Whether the last recorded event was the sending of an IPI.
    sent: bool,
}

impl InterruptTrace {
    fn new() -> Self {
        Self {
            events: Vec::new(),
            requested: [0; 8],
            external: false,
            since: [None; 256],
            idle: false,
            sent: false,
        }
    }

    pub(super) fn push(&mut self, event: ApicEvent) {
        const ICR_LOW: u8 = 0x30;
        const SELF_IPI: u8 = 0x3f;
        let sends = |register| matches!(register, ICR_LOW | SELF_IPI);
        self.sent = matches!(event, ApicEvent::Write { register, .. } if sends(register));
        if self.events.len() < EVENTS_MAX {
            self.events.push(event);
        }
    }

    /// Finds out which vectors are newly requested.
    fn poll(&mut self, lapic: &LocalApic, external: bool, clock: &InstructionClock) {
        let page = lapic.state();
        let rising = external && !self.external;
        self.external = external;
        if rising {
            self.request(ApicEvent::EXTERNAL, false, Source::Device, clock);
        }
        let timer = page.lvt[0].to_le_bytes()[0];
        for (word, (&now, before)) in (0u8..).zip(page.irr.iter().zip(self.requested)) {
            let mut new = now & !before;
            while new != 0 {
                let bit = new.trailing_zeros();
                let vector = word * 32 + bit.to_le_bytes()[0];
                let level = page.tmr[usize::from(word)] >> bit & 1 != 0;
                let source = match vector {
                    _ if self.sent => Source::Itself,
                    _ if vector == timer => Source::Timer,
                    _ => Source::Device,
                };
                self.request(vector, level, source, clock);
                new &= new - 1;
            }
        }
        self.requested = page.irr;
        self.sent = false;
    }

    fn request(&mut self, vector: u8, level: bool, source: Source, clock: &InstructionClock) {
        let running = !self.idle;
        self.since[usize::from(vector)] = running.then(|| clock.retired());
        self.push(ApicEvent::Request {
            vector,
            level,
            source,
            running,
        });
    }

    /// Records the delivery of `vector`, and whether the interrupt had to wait. A delay of one
    /// instruction, which was already executing, does not count as waiting.
    fn record_delivery(&mut self, vector: u8, clock: &InstructionClock) {
        let since = self.since[usize::from(vector)].take();
        let waited = since.is_some_and(|since| clock.retired() > since + 1);
        self.push(ApicEvent::Take { vector, waited });
    }
}

impl Board {
    /// Starts tracing the guest's use of the local APIC and the PIC.
    ///
    /// # Panics
    ///
    /// When there are several vCPUs.
    pub fn record_interrupts(&mut self) {
        assert_eq!(
            self.processors(),
            1,
            "interrupt tracing requires a single vCPU"
        );
        self.history = Some(InterruptTrace::new());
    }

    /// Takes the events recorded since the last call.
    pub fn take_history(&mut self) -> Vec<ApicEvent> {
        let history = self.history.as_mut();
        history.map_or_else(Vec::new, |history| std::mem::take(&mut history.events))
    }

    pub(super) fn trace(&mut self, event: ApicEvent) {
        if let Some(history) = &mut self.history {
            history.push(event);
        }
    }

    /// Records a PIC port access. OCW2 with bit 5 set is an EOI.
    pub(super) fn trace_pic_access(&mut self, port: u16, written: Option<u8>) {
        const COMMANDS: [u16; 2] = [0x20, 0xa0];
        let end = written.is_some_and(|value| value & 0x38 == 0x20);
        self.trace(ApicEvent::Port {
            end: end && COMMANDS.contains(&port),
        });
    }

    pub(super) fn trace_requests(&mut self) {
        if let (Some(history), Some(lapic)) = (&mut self.history, self.interrupts.lapic()) {
            let external = lapic.pending() == Some(Pending::External);
            history.poll(lapic, external, &self.clock);
        }
    }

    /// Records delivery of the pending vector. Must run before the irqchip acknowledges it.
    pub(super) fn trace_delivery(&mut self) {
        let pending = self.interrupts.lapic().and_then(LocalApic::pending);
        let vector = match pending {
            Some(Pending::Vector(vector)) => vector,
            Some(Pending::External) => ApicEvent::EXTERNAL,
            None => return,
        };
        if let Some(history) = &mut self.history {
            if vector == ApicEvent::EXTERNAL {
                history.external = false;
            }
            history.record_delivery(vector, &self.clock);
        }
    }

    pub(super) fn trace_idle(&mut self, idle: bool) {
        if let Some(history) = &mut self.history {
            history.idle = idle;
        }
    }
}
