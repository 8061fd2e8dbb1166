//! Converts PIT state. KVM stores each count's load time and derives the rest from the clock.

use kvm_bindings::{KVM_PIT_FLAGS_SPEAKER_DATA_ON, kvm_pit_channel_state, kvm_pit_state2};
use pc_devices::state::{ChannelState, Latch};
use pc_devices::{I8254, I8254State};

use crate::Foreign;

/// Converts the PIT to KVM's format. A one-shot count resumes with its remaining value, and a
/// periodic count restarts its period. An expired one-shot fires again, because KVM starts every
/// count that it loads, and omitting the channel would lose its mode.
///
/// # Errors
///
/// Fails if the guest uses BCD mode or the check enable bits of port 0x61.
pub fn pit_to_kvm(timer: &I8254State) -> Result<kvm_pit_state2, Foreign> {
    if timer.port_61 & !(GATE_2 | SPEAKER_DATA) != 0 {
        return Err(Foreign::to_kvm("check enables of port 0x61"));
    }
    if timer
        .channels
        .iter()
        .any(|channel| channel.control & 1 != 0)
    {
        return Err(Foreign::to_kvm("8254's decimal counter"));
    }
    let speaker = timer.port_61 & SPEAKER_DATA != 0;
    Ok(kvm_pit_state2 {
        channels: timer.channels.map(|channel| to_kvm(&channel)),
        flags: if speaker {
            KVM_PIT_FLAGS_SPEAKER_DATA_ON
        } else {
            0
        },
        ..kvm_pit_state2::default()
    })
}

fn to_kvm(channel: &ChannelState) -> kvm_pit_channel_state {
    let access = channel.control >> 4 & 3;
    if access == 0 {
        return kvm_pit_channel_state {
            mode: NEVER_PROGRAMMED,
            gate: channel.gate.into(),
            ..kvm_pit_channel_state::default()
        };
    }
    let mode = pit_channel_mode(channel);
    let is_periodic = matches!(mode, 2 | 3);
    let (count, latched) = (channel.count_register, channel.latched_count);
    let high_next = channel.read_high_next;
    kvm_pit_channel_state {
        count: match count {
            _ if !is_periodic && channel.armed => channel.counting_element.max(1),
            0 => 0x1_0000,
            count => count.into(),
        },
        latched_count: latched.map_or(0, |latch| latch.count),
        count_latched: match latched {
            None => 0,
            Some(_) if access == BOTH && high_next => HIGH,
            Some(_) => access,
        },
        status_latched: channel.latched_status.is_some().into(),
        status: channel.latched_status.unwrap_or(0),
        read_state: if access == BOTH && high_next {
            SECOND
        } else {
            access
        },
        write_state: if channel.low_byte.is_some() {
            SECOND
        } else {
            access
        },
        write_latch: channel.low_byte.unwrap_or(0),
        rw_mode: access,
        mode,
        bcd: 0,
        gate: channel.gate.into(),
        // KVM sets the load time itself when it loads the count.
        count_load_time: 0,
    }
}

/// Converts the PIT from KVM's format. `clock` is KVM's current time and `now` the device model's,
/// both in nanoseconds.
pub fn pit_from_kvm(kvm: &kvm_pit_state2, clock: i64, now: u64) -> I8254State {
    let mut at_present = I8254::new();
    at_present.advance(now);
    let mut state = at_present.state();
    for (index, channel) in (0..).zip(&kvm.channels) {
        state.channels[usize::from(index)] = channel_from_kvm(index, channel, clock);
    }
    state.port_61 = if state.channels[2].gate { GATE_2 } else { 0 };
    if kvm.flags & KVM_PIT_FLAGS_SPEAKER_DATA_ON != 0 {
        state.port_61 |= SPEAKER_DATA;
    }
    state
}

/// Converts a channel from KVM's format. Replays the guest's programming on a new PIT, then
/// advances it by the time since the count was loaded.
fn channel_from_kvm(index: u8, kvm: &kvm_pit_channel_state, clock: i64) -> ChannelState {
    let mut timer = I8254::new();
    if index == 2 {
        timer.write(0x61, &[kvm.gate & 1]);
    }
    let at = usize::from(index);
    if kvm.mode == NEVER_PROGRAMMED {
        return timer.state().channels[at];
    }
    let access = kvm.rw_mode & 3;
    timer.write(0x43, &[index << 6 | access << 4 | (kvm.mode & 7) << 1]);
    let [low, high, ..] = kvm.count.to_le_bytes();
    let port = 0x40 + u16::from(index);
    match access {
        LOW => timer.write(port, &[low]),
        HIGH => timer.write(port, &[high]),
        _ => {
            timer.write(port, &[low]);
            timer.write(port, &[high]);
        }
    }
    let elapsed = clock.saturating_sub(kvm.count_load_time);
    timer.advance(u64::try_from(elapsed).unwrap_or(0));
    let mut channel = timer.state().channels[at];
    channel.latched_count = (kvm.count_latched != 0).then_some(Latch {
        count: kvm.latched_count,
    });
    channel.latched_status = (kvm.status_latched != 0).then_some(kvm.status);
    channel.read_high_next = access == BOTH
        && match channel.latched_count {
            Some(_) => kvm.count_latched == HIGH,
            None => kvm.read_state == SECOND,
        };
    channel.low_byte = (kvm.write_state == SECOND).then_some(kvm.write_latch);
    channel
}

/// Modes 2 and 3 are decoded without the top bit.
fn pit_channel_mode(channel: &ChannelState) -> u8 {
    match channel.control >> 1 & 7 {
        mode @ (6 | 7) => mode - 4,
        mode => mode,
    }
}

const NEVER_PROGRAMMED: u8 = 0xff;
const GATE_2: u8 = 1 << 0;
const SPEAKER_DATA: u8 = 1 << 1;
// Access modes, with the same encoding in the control word and in KVM.
const LOW: u8 = 1;
const HIGH: u8 = 2;
const BOTH: u8 = 3;
/// KVM's access state after the low byte, when the high byte is next.
const SECOND: u8 = 4;
