//! The AC'97 controller, which has two I/O port ranges, three DMA engines and one codec.

use vm_memory::{Bytes, GuestAddress, GuestMemory};

use crate::channel::{Channel, Piece};
use crate::mixer::{ADC_RATE, DAC_RATE, MICROPHONE_RATE, Mixer};
use crate::played::{Played, append_played};

/// An Intel 82801AA AC'97 controller with its codec. The caller provides the bus, the clock and the
/// audio output.
///
/// Time and memory are passed in: call [`advance`](Self::advance) before each access, after each
/// write, and at [`next_deadline`](Self::next_deadline). It plays at the speed of the guest's
/// clock.
#[derive(Debug)]
pub struct Ac97 {
    pub(crate) core: Core,
    /// The recorded output, if enabled.
    played: Option<Vec<Played>>,
}

/// The part of the controller that is included in a saved state.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct Core {
    pub(crate) mixer: Mixer,
    /// The engines for input, output and the microphone.
    pub(crate) channels: [Channel; 3],
    pub(crate) control: u32,
    /// Whether the semaphore for accesses to the codec is taken.
    is_taken: bool,
    /// Whether the last read addressed a codec that does not exist.
    timed_out: bool,
}

impl Default for Ac97 {
    fn default() -> Self {
        Self::new()
    }
}

impl Ac97 {
    /// The PCI vendor and device IDs.
    pub const PCI_ID: (u16, u16) = (0x8086, 0x2415);
    /// Number of ports of the codec, base address register 0.
    pub const MIXER_PORTS: u64 = 256;
    /// Number of ports of the controller, base address register 1.
    pub const BUS_MASTER_PORTS: u64 = 64;

    /// Creates a controller in its power-on state.
    #[must_use]
    pub fn new() -> Self {
        let core = Core {
            mixer: Mixer::new(),
            channels: [Channel::new(), Channel::new(), Channel::new()],
            control: 0,
            is_taken: false,
            timed_out: false,
        };
        let played = None;
        Self { core, played }
    }

    /// Records the output from now on, for [`take_played`](Self::take_played).
    pub fn listen(&mut self) {
        self.played.get_or_insert_default();
    }

    /// Returns the output since the last call, if it is [recorded](Self::listen). Call this often:
    /// one second takes 192 KB.
    pub fn take_played(&mut self) -> Vec<Played> {
        self.played.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Returns the guest's left and right volume as an attenuation in steps of 1.5 dB; a negative
    /// value is a gain. Returns `None` if the output is muted.
    #[must_use]
    pub fn volume(&self) -> Option<[i8; 2]> {
        self.core.mixer.volume()
    }

    /// The level of INTA#.
    #[must_use]
    pub fn interrupt(&self) -> bool {
        self.core.channels.iter().any(Channel::interrupt)
    }

    /// Returns when the controller needs [`advance`](Self::advance) next, in nanoseconds.
    #[must_use]
    pub fn next_deadline(&self) -> Option<u64> {
        let channels = self.core.channels.iter().zip(ENGINES);
        let deadlines = channels.filter_map(|(channel, (register, width))| {
            channel.next_deadline(self.core.mixer.rate(register), width)
        });
        deadlines.min()
    }

    /// Plays and records until `now`. The recorded input is silence.
    pub fn advance<M: GuestMemory + ?Sized>(&mut self, now: u64, memory: &M) {
        let mixer = &self.core.mixer;
        for (index, (register, width)) in ENGINES.into_iter().enumerate() {
            let (rate, played) = (mixer.rate(register), &mut self.played);
            let channel = &mut self.core.channels[index];
            channel.advance(now, (rate, width), memory, |piece| match played {
                _ if index != OUT => write_silence(piece, memory),
                Some(played) => append_played(
                    played,
                    Played {
                        at: piece.at,
                        rate,
                        continues: piece.continues,
                        frames: read_frames(piece, memory),
                    },
                ),
                None => {}
            });
        }
    }

    /// Reads ports of the codec.
    pub fn read_mixer(&mut self, offset: u64, data: &mut [u8]) {
        let core = &mut self.core;
        core.is_taken = false;
        core.timed_out |= offset >= CODEC;
        for (at, byte) in (offset..=u64::MAX).zip(data) {
            let register = if at < CODEC {
                core.mixer.read(at & !1)
            } else {
                0xffff
            };
            *byte = register.to_le_bytes()[usize::from(at & 1 != 0)];
        }
    }

    /// Writes ports of the codec.
    pub fn write_mixer(&mut self, offset: u64, data: &[u8]) {
        let core = &mut self.core;
        core.is_taken = false;
        let before = ENGINES.map(|(register, _)| core.mixer.rate(register));
        let mut at = offset;
        let mut rest = data;
        while at < CODEC && !rest.is_empty() {
            let mut word = core.mixer.read(at & !1).to_le_bytes();
            let place = usize::from(at & 1 != 0);
            let length = rest.len().min(2 - place);
            word[place..place + length].copy_from_slice(&rest[..length]);
            core.mixer.write(at & !1, u16::from_le_bytes(word));
            (at, rest) = (at + length as u64, &rest[length..]);
        }
        for ((channel, before), (register, _)) in core.channels.iter_mut().zip(before).zip(ENGINES)
        {
            if core.mixer.rate(register) != before {
                channel.restart_frame_count();
            }
        }
    }

    /// Reads ports of the controller.
    pub fn read_bus_master(&mut self, offset: u64, data: &mut [u8]) {
        let core = &mut self.core;
        for (at, byte) in (offset..=u64::MAX).zip(data) {
            *byte = match at {
                0..CONTROL => core.channels[to_index(at / 16)].registers()[to_index(at % 16)],
                CONTROL..STATUS => core.control.to_le_bytes()[to_index(at - CONTROL)],
                STATUS..SEMAPHORE => core.status().to_le_bytes()[to_index(at - STATUS)],
                // Reading the codec semaphore takes it. A driver that reads 0 may access the codec
                // (13.2.10).
                SEMAPHORE => std::mem::replace(&mut core.is_taken, true).into(),
                _ => 0,
            };
        }
    }

    /// Writes ports of the controller.
    pub fn write_bus_master(&mut self, offset: u64, data: &[u8]) {
        let core = &mut self.core;
        let mut control = core.control.to_le_bytes();
        for (at, &byte) in (offset..=u64::MAX).zip(data) {
            match at {
                0..CONTROL => core.channels[to_index(at / 16)].write(at % 16, byte),
                CONTROL..=0x2f => control[to_index(at - CONTROL)] = byte,
                TIMED_OUT => core.timed_out &= byte & 0x80 == 0,
                _ => {}
            }
        }
        core.set_control(u32::from_le_bytes(control));
    }
}

impl Core {
    /// Returns the global status register: the engines' interrupt bits and the codec's ready bit
    /// (13.2.9).
    fn status(&self) -> u32 {
        let channels = self.channels.iter().zip([5, 6, 7]);
        let interrupts = channels.map(|(channel, bit)| u32::from(channel.interrupt()) << bit);
        let ready = u32::from(self.control & RUNNING != 0) << 8;
        interrupts.sum::<u32>() | ready | u32::from(self.timed_out) << 15
    }

    /// Writes the global control register (13.2.8). The codec is held in reset while `RUNNING` is
    /// clear, and is ready as soon as the bit is set.
    fn set_control(&mut self, control: u32) {
        if control & RUNNING == 0 && self.control & RUNNING != 0 {
            self.mixer = Mixer::new();
            self.channels
                .iter_mut()
                .for_each(Channel::restart_frame_count);
        }
        self.control = control & (INTERRUPTS | RUNNING | LINK_OFF);
    }
}

/// Reads the stereo frames of `piece` from guest memory. Samples outside guest memory read as
/// silence.
fn read_frames<M: GuestMemory + ?Sized>(piece: &Piece, memory: &M) -> Vec<[i16; 2]> {
    // An incomplete frame at the end of a buffer counts as a frame.
    let mut bytes = vec![0; 4 * usize::from(piece.samples.div_ceil(2))];
    let _ = memory.read_slice(&mut bytes[..2 * usize::from(piece.samples)], piece.address);
    let frames = bytes.as_chunks().0.iter();
    let frame = |&[a, b, c, d]: &[u8; 4]| [i16::from_le_bytes([a, b]), i16::from_le_bytes([c, d])];
    frames.map(frame).collect()
}

fn write_silence<M: GuestMemory + ?Sized>(piece: &Piece, memory: &M) {
    let zeros = [0; 4096];
    let mut left = 2 * u64::from(piece.samples);
    let GuestAddress(mut at) = piece.address;
    while left > 0 {
        let length = left.min(4096);
        let _ = memory.write_slice(
            &zeros[..usize::try_from(length).unwrap_or(0)],
            GuestAddress(at),
        );
        (at, left) = (at + length, left - length);
    }
}

/// Converts a small number to an index.
fn to_index(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

/// Index of the output engine.
const OUT: usize = 1;
/// The rate register of each engine, and the number of samples per frame.
const ENGINES: [(u64, u16); 3] = [(ADC_RATE, 2), (DAC_RATE, 2), (MICROPHONE_RATE, 1)];
/// First register of the second codec, which does not exist.
const CODEC: u64 = 0x80;
// The controller's global registers: 13.2.8 to 13.2.10.
const CONTROL: u64 = 0x2c;
const STATUS: u64 = 0x30;
/// The offset of the global status byte that contains the timeout bit.
const TIMED_OUT: u64 = 0x31;
const SEMAPHORE: u64 = 0x34;
const INTERRUPTS: u32 = 1 << 0 | 1 << 4 | 1 << 5;
const RUNNING: u32 = 1 << 1;
const LINK_OFF: u32 = 1 << 3;
