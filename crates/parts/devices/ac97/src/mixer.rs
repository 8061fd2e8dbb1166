//! The AC'97 codec with its volume and sample rate registers: Audio Codec '97, revision 2.3,
//! chapter 5.

/// The codec's 16-bit mixer registers.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct Mixer {
    /// The current value of each register in [`REGISTERS`], in the same order.
    values: Vec<u16>,
}

impl Mixer {
    pub(crate) fn new() -> Self {
        let values = REGISTERS.map(|(_, reset, _)| reset).to_vec();
        Self { values }
    }

    /// Returns whether a restored mixer has the right number of registers, with valid values.
    pub(crate) fn is_valid(&self) -> bool {
        let mut all = self.values.iter().zip(REGISTERS);
        self.values.len() == REGISTERS.len()
            && all.all(|(&value, (_, reset, writable))| (value ^ reset) & !writable == 0)
            && [DAC_RATE, ADC_RATE, MICROPHONE_RATE]
                .iter()
                .all(|&register| RATES.contains(&self.get(register)))
    }

    pub(crate) fn read(&self, register: u64) -> u16 {
        match register {
            POWER => {
                // Report each section of the codec as ready unless it is powered down.
                let off = self.get(POWER) >> 8;
                self.get(POWER) | !off & 0xf
            }
            VENDOR => 0x8384,
            DEVICE => 0x7600,
            EXTENDED => VARIABLE | VARIABLE_MICROPHONE | 1 << 10,
            _ => self.get(register),
        }
    }

    pub(crate) fn write(&mut self, register: u64, value: u16) {
        let value = match register {
            RESET => {
                *self = Self::new();
                return;
            }
            MASTER | MONO => {
                // Volumes have only five bits. If the guest sets the sixth bit, use the maximum
                // attenuation (5.7.1).
                let [right, left] = value.to_le_bytes();
                let lowest = |half: u8| half | if half & 0x20 != 0 { 0x1f } else { 0 };
                u16::from_le_bytes([lowest(right), lowest(left)])
            }
            DAC_RATE | ADC_RATE if self.get(CONTROL) & VARIABLE == 0 => return,
            MICROPHONE_RATE if self.get(CONTROL) & VARIABLE_MICROPHONE == 0 => return,
            DAC_RATE | ADC_RATE | MICROPHONE_RATE => value.clamp(*RATES.start(), *RATES.end()),
            _ => value,
        };
        self.set(register, value);
        if register == CONTROL {
            // 5.8.4: if variable rates are disabled, the rates return to their default.
            if value & VARIABLE == 0 {
                self.set(DAC_RATE, USUAL);
                self.set(ADC_RATE, USUAL);
            }
            if value & VARIABLE_MICROPHONE == 0 {
                self.set(MICROPHONE_RATE, USUAL);
            }
        }
    }

    /// Returns the number of frames per second from a rate register.
    pub(crate) fn rate(&self, register: u64) -> u32 {
        self.get(register).into()
    }

    /// The attenuation of left and right in steps of 1.5 dB; `None` if muted.
    pub(crate) fn volume(&self) -> Option<[i8; 2]> {
        let (master, own) = (self.get(MASTER), self.get(PCM));
        let steps = |shift: u32| {
            let part = |volume: u16| i8::try_from(volume >> shift & 0x1f).unwrap_or(0);
            // Subtract 8 steps, because the output volume can amplify by up to 12 dB (5.7.1).
            part(master) + part(own) - 8
        };
        ((master | own) & MUTED == 0).then(|| [steps(8), steps(0)])
    }

    fn get(&self, register: u64) -> u16 {
        let mut all = REGISTERS.iter().zip(&self.values);
        let found = all.find(|((number, ..), _)| *number == register);
        found.map_or(0, |(_, &value)| value)
    }

    fn set(&mut self, register: u64, value: u16) {
        let mut all = REGISTERS.iter().zip(&mut self.values);
        let found = all.find(|((number, ..), _)| *number == register);
        if let Some(((_, _, writable), own)) = found {
            *own = *own & !writable | value & writable;
        }
    }
}

const RESET: u64 = 0x00;
const MASTER: u64 = 0x02;
const MONO: u64 = 0x06;
const PCM: u64 = 0x18;
const POWER: u64 = 0x26;
const EXTENDED: u64 = 0x28;
const CONTROL: u64 = 0x2a;
pub(crate) const DAC_RATE: u64 = 0x2c;
pub(crate) const ADC_RATE: u64 = 0x32;
pub(crate) const MICROPHONE_RATE: u64 = 0x34;
/// The vendor ID registers. They identify the codec as a STAC9700, which all guests support.
const VENDOR: u64 = 0x7c;
const DEVICE: u64 = 0x7e;
const MUTED: u16 = 1 << 15;
// The variable rate bit of the `EXTENDED` and `CONTROL` registers.
const VARIABLE: u16 = 1 << 0;
const VARIABLE_MICROPHONE: u16 = 1 << 3;
const USUAL: u16 = 48_000;
const RATES: std::ops::RangeInclusive<u16> = 8_000..=USUAL;

/// The number, reset value and writable bits of each register that stores a value.
const REGISTERS: [(u64, u16, u16); 18] = [
    (MASTER, 0x8000, 0x9f1f),
    (MONO, 0x8000, 0x801f),
    // PC beep, phone, microphone.
    (0x0a, 0x0000, 0x801e),
    (0x0c, 0x8008, 0x801f),
    (0x0e, 0x8008, 0x805f),
    // Line, CD, video, and auxiliary input.
    (0x10, 0x8808, 0x9f1f),
    (0x12, 0x8808, 0x9f1f),
    (0x14, 0x8808, 0x9f1f),
    (0x16, 0x8808, 0x9f1f),
    (PCM, 0x8808, 0x9f1f),
    // Recording source and gain.
    (0x1a, 0x0000, 0x0707),
    (0x1c, 0x8000, 0x8f0f),
    (0x20, 0x0000, 0x0380),
    (POWER, 0x0000, 0xff00),
    (CONTROL, 0x0000, VARIABLE | VARIABLE_MICROPHONE),
    (DAC_RATE, USUAL, 0xffff),
    (ADC_RATE, USUAL, 0xffff),
    (MICROPHONE_RATE, USUAL, 0xffff),
];
