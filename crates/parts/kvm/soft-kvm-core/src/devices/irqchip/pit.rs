//! The 8254 with KVM's additions: reinjection of missed ticks, and the HPET's legacy mode.

use std::ffi::c_int;

use kvm_bindings::{
    KVM_PIT_FLAGS_HPET_LEGACY, KVM_PIT_SPEAKER_DUMMY, kvm_pit_config, kvm_pit_state2,
};
use kvm_state::controllers::{pit_from_kvm, pit_to_kvm};
use pc_devices::I8254;

use super::gsi::{COALESCED, IGNORED};
use super::{Access, IrqSource, Irqchip};
use crate::IoctlResult;
use crate::sys::clock::{monotonic, now};

pub(super) const GSI: u32 = 0;
const COUNTERS: u16 = 0x40;
const CONTROL: u16 = 0x43;
const SPEAKER: u16 = 0x61;

#[derive(Debug)]
pub(super) struct Pit {
    timer: I8254,
    /// If false, the VMM emulates the speaker port.
    has_speaker: bool,
    /// Whether the VMM's HPET has replaced the PIT as the source of the GSI (legacy mode).
    is_replaced: bool,
    reinjects: bool,
    /// The number of ticks that occurred while an earlier one was still pending.
    backlog: u32,
    /// The `CLOCK_MONOTONIC` time at which each channel's count was loaded. VMMs derive the channel
    /// outputs from it.
    loaded: [i64; 3],
}

impl Pit {
    pub(super) fn has_port(&self, port: u16) -> bool {
        matches!(port, COUNTERS..=CONTROL) || self.has_speaker && port == SPEAKER
    }

    pub(super) fn has_backlog(&self) -> bool {
        self.backlog > 0
    }

    pub(super) fn deadline(&self) -> Option<u64> {
        self.timer.next_deadline().filter(|_| !self.is_replaced)
    }

    /// Advances to the next rising edge of the output; returns `false` if there is none by `now`.
    fn advance_to_tick(&mut self, now: u64) -> bool {
        while let Some(due) = self.deadline().filter(|due| *due <= now) {
            let ticks = self.timer.interrupts();
            self.timer.advance(due);
            if self.timer.interrupts() != ticks {
                return true;
            }
        }
        self.timer.advance(now);
        false
    }
}

impl Irqchip {
    /// `KVM_CREATE_PIT2`.
    pub(crate) fn create_pit(&mut self, config: &kvm_pit_config) -> IoctlResult {
        if self.pit.is_some() {
            return Err(libc::EEXIST);
        }
        if self.is_split {
            return Err(libc::ENOENT);
        }
        let mut timer = I8254::new();
        timer.advance(now());
        self.pit = Some(Pit {
            timer,
            has_speaker: config.flags & KVM_PIT_SPEAKER_DUMMY != 0,
            is_replaced: false,
            reinjects: true,
            backlog: 0,
            loaded: [monotonic(); 3],
        });
        Ok(0)
    }

    /// `KVM_REINJECT_CONTROL`.
    pub(crate) fn set_reinjection(&mut self, reinjects: bool) -> IoctlResult {
        let pit = self.pit.as_mut().ok_or(libc::ENXIO)?;
        (pit.reinjects, pit.backlog) = (reinjects, 0);
        Ok(0)
    }

    /// `KVM_GET_PIT2`.
    pub(crate) fn pit_state(&self) -> Result<kvm_pit_state2, c_int> {
        let pit = self.pit.as_ref().ok_or(libc::ENXIO)?;
        let mut own = pit.timer.state();
        // Drop the state that KVM's format cannot represent: the check enable bits of port 0x61,
        // BCD mode, and the `armed` flag.
        own.port_61 &= 3;
        for channel in &mut own.channels {
            (channel.control, channel.armed) = (channel.control & !1, false);
        }
        let mut state = pit_to_kvm(&own).map_err(|_| libc::EINVAL)?;
        for (channel, loaded) in state.channels.iter_mut().zip(pit.loaded) {
            channel.count_load_time = loaded;
        }
        if pit.is_replaced {
            state.flags |= KVM_PIT_FLAGS_HPET_LEGACY;
        }
        Ok(state)
    }

    /// `KVM_SET_PIT2`, which restarts all counts.
    pub(crate) fn set_pit_state(&mut self, mut state: kvm_pit_state2) -> IoctlResult {
        let pit = self.pit.as_mut().ok_or(libc::ENXIO)?;
        for channel in &mut state.channels {
            channel.count_load_time = 0;
        }
        pit.timer = I8254::try_from(pit_from_kvm(&state, 0, now())).map_err(|_| libc::EINVAL)?;
        pit.is_replaced = state.flags & KVM_PIT_FLAGS_HPET_LEGACY != 0;
        (pit.backlog, pit.loaded) = (0, [monotonic(); 3]);
        self.deadline_changed();
        Ok(0)
    }

    pub(super) fn access_pit(&mut self, port: u16, access: Access<'_>) {
        self.advance_pit();
        let Some(pit) = &mut self.pit else { return };
        match access {
            Access::Read(data) => return pit.timer.read(port, data),
            Access::Write(data) => pit.timer.write(port, data),
        }
        if let Some(loaded) = pit.loaded.get_mut(usize::from(port - COUNTERS)) {
            *loaded = monotonic();
        }
        if port == COUNTERS {
            pit.backlog = 0;
        }
        self.deadline_changed();
    }

    pub(super) fn advance_pit(&mut self) {
        let now = now();
        while self
            .pit
            .as_mut()
            .is_some_and(|pit| pit.advance_to_tick(now))
        {
            self.tick();
        }
    }

    /// Injects one missed tick, if there is any. Call this after the guest has acknowledged a tick.
    pub(super) fn reinject_tick(&mut self) {
        if let Some(pit) = self.pit.as_mut().filter(|pit| pit.has_backlog()) {
            pit.backlog -= 1;
            self.tick();
        }
    }

    fn tick(&mut self) {
        match (self.pulse(GSI, IrqSource::Pit), &mut self.pit) {
            (COALESCED, Some(pit)) if pit.reinjects => pit.backlog = pit.backlog.saturating_add(1),
            (IGNORED, Some(pit)) => pit.backlog = 0,
            _ => {}
        }
    }
}
