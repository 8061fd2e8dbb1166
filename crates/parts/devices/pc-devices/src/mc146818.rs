//! The MC146818 real-time clock with its CMOS memory.
//!
//! References: Motorola MC146818A data sheet (1984); Intel 82371SB (PIIX3) data sheet, 2.5.3;
//! ACPI 6.5, 4.8.2.4 (century register).

mod calendar;

use crate::accesses::{Accesses, read_bytewise, write_bytewise};
use crate::state_error::{InvalidState, ensure_valid_field};
use calendar::Calendar;

/// Saved state of an [`Mc146818`]; untrusted until `TryFrom` accepts it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Mc146818State {
    /// Register selected through port 0x70, 0 to 127.
    pub index: u8,
    /// The 128 bytes: alarm, registers A and B, and memory. The time-of-day bytes are only valid
    /// while register B's SET bit stops the clock.
    pub ram: Vec<u8>,
    /// Flags of register C: PF, AF, UF.
    pub flags: u8,
    /// The displayed time, in seconds since 1970-01-01 00:00:00.
    pub seconds: i64,
    /// Offset of the displayed day of the week from the calendar's, 0 to 6 days.
    pub weekday_offset: u8,
    /// Start of the current second in nanoseconds; may be up to a second before time zero.
    pub second_began: i64,
    /// The current time in nanoseconds.
    pub now: u64,
}

/// The memory sizes that firmware stores in the CMOS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemorySize {
    /// Size of the RAM below 4 GiB in bytes.
    pub below_4g: u64,
    /// Size of the RAM above 4 GiB in bytes.
    pub above_4g: u64,
}

/// Time of day, alarm, periodic interrupt and 114 bytes of memory, at ports 0x70 and 0x71.
///
/// The clock uses the given time; [`irq`](Self::irq) is connected to IRQ 8.
#[derive(Clone, Debug)]
pub struct Mc146818 {
    s: Mc146818State,
    accesses: Accesses<2>,
    interrupts: u64,
}

impl Mc146818 {
    /// The port range, with its first port and length.
    pub const PORTS: &'static [(u16, u16)] = &[(0x70, 2)];
    /// The byte with the century, for the FADT's CENTURY field.
    pub const CENTURY: u8 = 0x32;

    /// Creates a running clock that shows `unix_seconds` at time zero, in 24-hour BCD format.
    #[must_use]
    pub fn new(unix_seconds: i64) -> Self {
        let mut ram = vec![0; RAM_SIZE];
        ram[REGISTER_A] = 0x26;
        ram[REGISTER_B] = B_24_HOURS;
        let s = Mc146818State {
            index: 0,
            ram,
            flags: 0,
            seconds: unix_seconds.clamp(0, LAST_SECOND),
            weekday_offset: 0,
            second_began: 0,
            now: 0,
        };
        Self {
            s,
            accesses: Accesses::default(),
            interrupts: 0,
        }
    }

    /// Sets the time of day: seconds since 1970, and the nanoseconds since the start of that
    /// second.
    pub fn set_time(&mut self, unix_seconds: i64, nanoseconds: u32) {
        self.s.seconds = unix_seconds.clamp(0, LAST_SECOND);
        self.s.second_began = clamp_ns_to_i64(self.s.now) - i64::from(nanoseconds).min(SECOND - 1);
    }

    /// Writes the memory sizes and the checksum that PC firmware stores in the CMOS.
    pub fn set_memory_size(&mut self, size: MemorySize) {
        const KIB: u64 = 1 << 10;
        const MIB: u64 = 1 << 20;
        let extended = size.below_4g.saturating_sub(MIB) / KIB;
        let above_16m = size.below_4g.saturating_sub(16 * MIB) / (64 * KIB);
        self.write_cmos_le(0x15, size.below_4g.min(640 * KIB) / KIB, 2);
        self.write_cmos_le(0x17, extended.min(0xffff), 2);
        self.write_cmos_le(0x30, extended.min(0xffff), 2);
        self.write_cmos_le(0x34, above_16m.min(0xffff), 2);
        self.write_cmos_le(0x5b, (size.above_4g / (64 * KIB)).min(0xff_ffff), 3);
        let sum = self.s.ram[0x10..=0x2d]
            .iter()
            .map(|&byte| u64::from(byte))
            .sum::<u64>();
        let [low, high, ..] = sum.to_le_bytes();
        self.s.ram[0x2e] = high;
        self.s.ram[0x2f] = low;
    }

    fn write_cmos_le(&mut self, at: usize, value: u64, bytes: usize) {
        self.s.ram[at..at + bytes].copy_from_slice(&value.to_le_bytes()[..bytes]);
    }

    /// Advances time to `now` nanoseconds; an earlier time has no effect.
    ///
    /// Takes at most a few hundred operations, however large the step is.
    pub fn advance(&mut self, now: u64) {
        if now <= self.s.now {
            return;
        }
        let was_up = self.irq();
        let before = self.s.now;
        self.s.now = now;
        if self.divider_runs() {
            self.advance_periods(before);
            self.advance_seconds();
        }
        self.interrupts += u64::from(!was_up && self.irq());
    }

    /// Returns the time in nanoseconds at which [`irq`](Self::irq) next goes high.
    #[must_use]
    pub fn next_deadline(&self) -> Option<u64> {
        if self.irq() || !self.divider_runs() {
            return None;
        }
        let enabled = |bit| self.s.ram[REGISTER_B] & bit != 0;
        let periodic = enabled(PF).then(|| self.next_period()).flatten();
        let update = (enabled(UF) && !self.is_set_bit_on()).then(|| self.second_at(1));
        let alarm = (enabled(AF) && !self.is_set_bit_on())
            .then(|| self.seconds_to_alarm())
            .flatten()
            .map(|seconds| self.second_at(seconds));
        [periodic, update, alarm].into_iter().flatten().min()
    }

    /// Reads bytes from consecutive ports; ports of other devices read as 0xff.
    pub fn read(&mut self, port: u16, data: &mut [u8]) {
        read_bytewise(port, data, |port| match port {
            0x70 => {
                self.accesses.count_read(0);
                0xff
            }
            0x71 => {
                self.accesses.count_read(1);
                self.read_register()
            }
            _ => 0xff,
        });
    }

    /// Writes bytes to consecutive ports; ports of other devices are ignored.
    pub fn write(&mut self, port: u16, data: &[u8]) {
        write_bytewise(port, data, |port, value| match port {
            0x70 => {
                self.accesses.count_write(0);
                // Ignore bit 7, which masks NMIs on a PC, because this machine has no NMI source
                // for it to mask.
                self.s.index = value & 0x7f;
            }
            0x71 => {
                self.accesses.count_write(1);
                self.write_register(value);
            }
            _ => {}
        });
    }

    /// The level of the IRQ output, which stays high until register C is read.
    #[must_use]
    pub fn irq(&self) -> bool {
        self.s.flags & self.s.ram[REGISTER_B] & (PF | AF | UF) != 0
    }

    /// Number of byte accesses by register: 0x70, 0x71.
    #[must_use]
    pub fn accesses(&self) -> &Accesses<2> {
        &self.accesses
    }

    /// Number of rising edges of [`irq`](Self::irq) caused by time.
    #[must_use]
    pub fn interrupts(&self) -> u64 {
        self.interrupts
    }

    /// The displayed time of day, in seconds since 1970.
    #[must_use]
    pub fn seconds(&self) -> i64 {
        self.s.seconds
    }

    /// Returns the architectural state.
    #[must_use]
    pub fn state(&self) -> Mc146818State {
        self.s.clone()
    }

    fn read_register(&mut self) -> u8 {
        let index = usize::from(self.s.index);
        match index {
            REGISTER_A => {
                self.s.ram[REGISTER_A]
                    | if self.is_update_in_progress() {
                        A_UIP
                    } else {
                        0
                    }
            }
            REGISTER_C => {
                let irqf = if self.irq() { 0x80 } else { 0 };
                irqf | std::mem::take(&mut self.s.flags)
            }
            REGISTER_D => D_VALID,
            _ if !self.is_set_bit_on() && is_time(index) => self.time_bytes()[time_slot(index)],
            _ => self.s.ram[index],
        }
    }

    fn write_register(&mut self, value: u8) {
        let index = usize::from(self.s.index);
        match index {
            REGISTER_A => self.write_a(value),
            REGISTER_B => self.write_b(value),
            REGISTER_C | REGISTER_D => {}
            _ if !self.is_set_bit_on() && is_time(index) => {
                self.store_time_bytes();
                self.s.ram[index] = value;
                self.load_time_bytes();
            }
            _ => self.s.ram[index] = value,
        }
    }

    fn write_a(&mut self, value: u8) {
        let ran = self.divider_runs();
        self.s.ram[REGISTER_A] = value & !A_UIP;
        if !ran && self.divider_runs() {
            // "The first update cycle begins one-half second later."
            self.s.second_began = clamp_ns_to_i64(self.s.now) - HALF_SECOND;
        }
    }

    fn write_b(&mut self, value: u8) {
        let was_set = self.is_set_bit_on();
        if !was_set && value & B_SET != 0 {
            self.store_time_bytes();
        }
        // "SET ... UIE is cleared when the SET bit is written to a one."
        let value = if value & B_SET != 0 {
            value & !UF
        } else {
            value
        };
        self.s.ram[REGISTER_B] = value;
        if was_set && value & B_SET == 0 {
            self.load_time_bytes();
        }
    }

    /// Writes the current time to the memory bytes.
    fn store_time_bytes(&mut self) {
        for (&index, value) in TIME_BYTES.iter().zip(self.time_bytes()) {
            self.s.ram[index] = value;
        }
    }

    /// Returns the time bytes for the guest, in the order of [`TIME_BYTES`].
    fn time_bytes(&self) -> [u8; 8] {
        let time = Calendar::from_seconds(self.s.seconds);
        let weekday = (time.weekday + self.s.weekday_offset) % 7 + 1;
        let fields = [
            time.second,
            time.minute,
            weekday,
            time.day,
            time.month,
            time.year_of_century,
        ];
        let [second, minute, weekday, day, month, year] =
            fields.map(|field| self.encode_bcd_or_binary(field));
        [
            second,
            minute,
            self.coded_hour(time.hour),
            weekday,
            day,
            month,
            year,
            self.encode_bcd_or_binary(time.century),
        ]
    }

    /// Sets the clock from the memory bytes. Values out of range are replaced by the nearest valid
    /// one.
    fn load_time_bytes(&mut self) {
        let [second, minute, hour, weekday, day, month, year, century] =
            TIME_BYTES.map(|index| self.s.ram[index]);
        let time = Calendar {
            second: self.decode_bcd_or_binary(second),
            minute: self.decode_bcd_or_binary(minute),
            hour: self.decoded_hour(hour),
            weekday: 0,
            day: self.decode_bcd_or_binary(day),
            month: self.decode_bcd_or_binary(month),
            year_of_century: self.decode_bcd_or_binary(year),
            century: self.decode_bcd_or_binary(century),
        };
        self.s.seconds = time.to_seconds();
        let natural = Calendar::from_seconds(self.s.seconds).weekday;
        let wanted = self.decode_bcd_or_binary(weekday).clamp(1, 7) - 1;
        self.s.weekday_offset = (wanted + 7 - natural) % 7;
    }

    fn encode_bcd_or_binary(&self, value: u8) -> u8 {
        if self.s.ram[REGISTER_B] & B_BINARY != 0 {
            value
        } else {
            (value / 10 * 16) + value % 10
        }
    }

    fn decode_bcd_or_binary(&self, raw: u8) -> u8 {
        if self.s.ram[REGISTER_B] & B_BINARY != 0 {
            return raw;
        }
        (raw >> 4).saturating_mul(10) + (raw & 0xf)
    }

    fn coded_hour(&self, hour: u8) -> u8 {
        if self.s.ram[REGISTER_B] & B_24_HOURS != 0 {
            return self.encode_bcd_or_binary(hour);
        }
        let afternoon = if hour >= 12 { HOUR_PM } else { 0 };
        self.encode_bcd_or_binary((hour + 11) % 12 + 1) | afternoon
    }

    fn decoded_hour(&self, raw: u8) -> u8 {
        if self.s.ram[REGISTER_B] & B_24_HOURS != 0 {
            return self.decode_bcd_or_binary(raw);
        }
        let afternoon = if raw & HOUR_PM != 0 { 12 } else { 0 };
        self.decode_bcd_or_binary(raw & !HOUR_PM) % 12 + afternoon
    }

    fn is_set_bit_on(&self) -> bool {
        self.s.ram[REGISTER_B] & B_SET != 0
    }

    /// A PC only has the 32.768 kHz time base; any other divider setting stops the clock.
    fn divider_runs(&self) -> bool {
        self.s.ram[REGISTER_A] & A_DIVIDER == A_DIVIDER_32768
    }

    /// Returns the update-in-progress bit: set 244 us before the update and for 1984 us during it.
    fn is_update_in_progress(&self) -> bool {
        let phase = clamp_ns_to_i64(self.s.now) - self.s.second_began;
        self.divider_runs() && !self.is_set_bit_on() && phase >= SECOND - UPDATE_NS
    }

    fn advance_periods(&mut self, before: u64) {
        let Some(period) = self.period_ticks() else {
            return;
        };
        if crystal_ticks(before) / period != crystal_ticks(self.s.now) / period {
            self.s.flags |= PF;
        }
    }

    fn advance_seconds(&mut self) {
        let passed = (clamp_ns_to_i64(self.s.now) - self.s.second_began) / SECOND;
        if passed <= 0 {
            return;
        }
        self.s.second_began += passed * SECOND;
        if self.is_set_bit_on() {
            return;
        }
        self.s.flags |= UF;
        if self.seconds_to_alarm().is_some_and(|at| at <= passed) {
            self.s.flags |= AF;
        }
        self.s.seconds = (self.s.seconds + passed).min(LAST_SECOND);
    }

    /// Returns the number of seconds until the alarm bytes match, 1 to 86400; `None` if they never
    /// do.
    fn seconds_to_alarm(&self) -> Option<i64> {
        let matches = |index: usize, shown: u8| {
            let alarm = self.s.ram[index];
            alarm >= ALARM_ANY || alarm == shown
        };
        let mut ahead = 1;
        while ahead <= 86_400 {
            let of_day = (self.s.seconds + ahead).rem_euclid(86_400);
            let time = Calendar::from_seconds(of_day);
            if !matches(ALARM_HOUR, self.coded_hour(time.hour)) {
                ahead += 3600 - of_day % 3600;
            } else if !matches(ALARM_MINUTE, self.encode_bcd_or_binary(time.minute)) {
                ahead += 60 - of_day % 60;
            } else if !matches(ALARM_SECOND, self.encode_bcd_or_binary(time.second)) {
                ahead += 1;
            } else {
                return Some(ahead);
            }
        }
        None
    }

    /// Returns the start of the `count`-th second from now.
    fn second_at(&self, count: i64) -> u64 {
        u64::try_from(self.s.second_began + count * SECOND).unwrap_or(0)
    }

    fn next_period(&self) -> Option<u64> {
        let period = self.period_ticks()?;
        let tick = (crystal_ticks(self.s.now) / period + 1) * period;
        u64::try_from((tick * 1_000_000_000).div_ceil(32_768)).ok()
    }

    /// Period of the periodic interrupt in ticks of the crystal (data sheet, table 5).
    fn period_ticks(&self) -> Option<u128> {
        match self.s.ram[REGISTER_A] & 0xf {
            0 => None,
            rate @ (1 | 2) => Some(1 << (rate + 6)),
            rate => Some(1 << (rate - 1)),
        }
    }
}

impl TryFrom<Mc146818State> for Mc146818 {
    type Error = InvalidState;

    fn try_from(s: Mc146818State) -> Result<Self, InvalidState> {
        let ok = |valid, field| ensure_valid_field(valid, "MC146818", field);
        ok(s.index < 0x80, "index")?;
        ok(s.ram.len() == RAM_SIZE, "ram")?;
        ok(s.flags & !(PF | AF | UF) == 0, "flags")?;
        ok((0..=LAST_SECOND).contains(&s.seconds), "seconds")?;
        ok(s.weekday_offset < 7, "weekday_offset")?;
        let phase = i128::from(s.now) - i128::from(s.second_began);
        ok(s.now <= LAST_NS, "now")?;
        // While the divider is stopped, the phase may be arbitrarily large.
        ok(phase >= 0 && s.second_began >= -SECOND, "second_began")?;
        Ok(Self {
            s,
            accesses: Accesses::default(),
            interrupts: 0,
        })
    }
}

fn clamp_ns_to_i64(ns: u64) -> i64 {
    i64::try_from(ns.min(LAST_NS)).expect("below LAST_NS")
}

fn crystal_ticks(ns: u64) -> u128 {
    u128::from(ns) * 32_768 / 1_000_000_000
}

fn is_time(index: usize) -> bool {
    TIME_BYTES.contains(&index)
}

fn time_slot(index: usize) -> usize {
    TIME_BYTES
        .iter()
        .position(|&at| at == index)
        .expect("asked after is_time")
}

const RAM_SIZE: usize = 128;
// Data sheet, figure 8 (address map), and the century byte of the PC.
const TIME_BYTES: [usize; 8] = [0, 2, 4, 6, 7, 8, 9, 0x32];
const ALARM_SECOND: usize = 1;
const ALARM_MINUTE: usize = 3;
const ALARM_HOUR: usize = 5;
const REGISTER_A: usize = 0x0a;
const REGISTER_B: usize = 0x0b;
const REGISTER_C: usize = 0x0c;
const REGISTER_D: usize = 0x0d;
const A_UIP: u8 = 1 << 7;
const A_DIVIDER: u8 = 0b111 << 4;
const A_DIVIDER_32768: u8 = 0b010 << 4;
// The enable bits in register B and the flags in register C have the same positions.
const PF: u8 = 1 << 6;
const AF: u8 = 1 << 5;
const UF: u8 = 1 << 4;
const B_SET: u8 = 1 << 7;
const B_BINARY: u8 = 1 << 2;
const B_24_HOURS: u8 = 1 << 1;
const D_VALID: u8 = 1 << 7;
const HOUR_PM: u8 = 1 << 7;
/// Alarm bytes from this value on match any time ("don't care" codes).
const ALARM_ANY: u8 = 0xc0;
const SECOND: i64 = 1_000_000_000;
const HALF_SECOND: i64 = SECOND / 2;
const UPDATE_NS: i64 = (244 + 1984) * 1000;
/// 9999-12-31 23:59:59: the clock stops there.
const LAST_SECOND: i64 = 253_402_300_799;
/// The maximum time in nanoseconds, about 146 years. Later times are clamped to it.
const LAST_NS: u64 = i64::MAX as u64 / 2;

#[cfg(test)]
mod tests;
