//! A DMA engine that processes a list of buffers at the sample rate: 82801AA datasheet, 13.2.

use vm_memory::{Bytes, GuestAddress, GuestMemory};

/// One of the controller's engines. Its registers occupy 16 bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct Channel {
    /// Address of the list of 32 descriptors.
    list: u32,
    /// The indices of the current, the last valid and the next buffer descriptor.
    current: u8,
    last: u8,
    next: u8,
    status: u16,
    control: u8,
    /// Number of samples left in the buffer, the address of the next one, and whether to interrupt
    /// at the end.
    left: u16,
    address: u32,
    interrupts: bool,
    /// Whether the engine must still fetch the descriptor of its next buffer.
    is_between: bool,
    /// The time at which the engine started, or `None` while it is not running. `frames` counts the
    /// frames since that time.
    since: Option<u64>,
    frames: u64,
}

/// Consecutive samples processed by an engine.
pub(crate) struct Piece {
    pub(crate) address: GuestAddress,
    pub(crate) samples: u16,
    /// When the first sample is due.
    pub(crate) at: u64,
    /// Whether these samples follow the previous samples without a pause.
    pub(crate) continues: bool,
}

impl Channel {
    pub(crate) fn new() -> Self {
        Self {
            list: 0,
            current: 0,
            last: 0,
            next: 0,
            status: HALTED,
            control: 0,
            left: 0,
            address: 0,
            interrupts: false,
            is_between: true,
            since: None,
            frames: 0,
        }
    }

    pub(crate) fn is_valid(&self) -> bool {
        let numbers = [self.current, self.last, self.next];
        numbers.into_iter().all(|number| number < BUFFERS)
            && self.status & !(STATUS | HALTED | AT_END) == 0
            && self.control & !CONTROL == 0
    }

    fn is_running(&self) -> bool {
        self.control & RUN != 0 && self.status & HALTED == 0
    }

    /// Returns whether the engine requests an interrupt.
    pub(crate) fn interrupt(&self) -> bool {
        let wants =
            |status: u16, enabled: u8| self.status & status != 0 && self.control & enabled != 0;
        wants(BUFFER_DONE, ON_BUFFER) || wants(LAST_DONE, ON_LAST) || wants(FAILED, ON_FAILURE)
    }

    /// Returns the engine's registers in address order.
    pub(crate) fn registers(&self) -> [u8; 16] {
        let [a, b, c, d] = self.list.to_le_bytes();
        let [status, _] = self.status.to_le_bytes();
        let [low, high] = self.left.to_le_bytes();
        let (current, last, next) = (self.current, self.last, self.next);
        [
            a,
            b,
            c,
            d,
            current,
            last,
            status,
            0,
            low,
            high,
            next,
            self.control,
            0,
            0,
            0,
            0,
        ]
    }

    /// Writes one byte of the engine's registers.
    pub(crate) fn write(&mut self, offset: u64, byte: u8) {
        match offset {
            0..=3 => {
                let mut list = self.list.to_le_bytes();
                list[usize::try_from(offset).unwrap_or(0)] = byte;
                // Descriptors have 8 bytes.
                self.list = u32::from_le_bytes(list) & !7;
            }
            5 => {
                self.last = byte % BUFFERS;
                // A halted engine continues when a new buffer becomes valid.
                if self.control & RUN != 0 && self.status & HALTED != 0 {
                    self.start();
                }
            }
            6 => self.status &= !(u16::from(byte) & STATUS),
            11 => self.write_control(byte),
            _ => {}
        }
    }

    fn write_control(&mut self, byte: u8) {
        let ran = self.control & RUN != 0;
        self.control = byte & CONTROL;
        match (ran, self.control & RUN != 0) {
            (false, true) => self.start(),
            (true, false) => self.status |= HALTED,
            _ => {}
        }
        // Resets everything except the interrupt enables, if the engine is stopped.
        if byte & RESET != 0 && self.control & RUN == 0 {
            let control = self.control;
            *self = Self {
                control,
                ..Self::new()
            };
        }
    }

    fn start(&mut self) {
        self.status &= !(HALTED | AT_END);
        self.restart_frame_count();
    }

    /// Restarts the frame count. Call this after the sample rate has changed.
    pub(crate) fn restart_frame_count(&mut self) {
        (self.since, self.frames) = (None, 0);
    }

    /// Returns when the current buffer ends.
    pub(crate) fn next_deadline(&self, rate: u32, width: u16) -> Option<u64> {
        let since = self.since.filter(|_| self.is_running())?;
        let end = self.frames.saturating_add(self.frames_left(width));
        Some(since.saturating_add(frames_to_ns(end, rate)))
    }

    fn frames_left(&self, width: u16) -> u64 {
        self.left.div_ceil(width).into()
    }

    /// Processes everything that is due by `now`, at `rate` frames of `width` samples per second;
    /// `transfer` is called for each piece.
    pub(crate) fn advance<M: GuestMemory + ?Sized>(
        &mut self,
        now: u64,
        (rate, width): (u32, u16),
        memory: &M,
        mut transfer: impl FnMut(&Piece),
    ) {
        if !self.is_running() {
            return;
        }
        let since = *self.since.get_or_insert(now);
        let due = frames_in(now.saturating_sub(since), rate);
        // Bound the loop: each buffer, including the last valid one, is processed at most once.
        for _ in 0..=BUFFERS {
            if self.is_between && !self.fetch_descriptor(memory) {
                break;
            }
            let frames = self.frames_left(width).min(due.saturating_sub(self.frames));
            if frames > 0 {
                let samples = u16::try_from(frames * u64::from(width)).unwrap_or(u16::MAX);
                let samples = samples.min(self.left);
                transfer(&Piece {
                    address: GuestAddress(self.address.into()),
                    samples,
                    at: since.saturating_add(frames_to_ns(self.frames, rate)),
                    continues: self.frames > 0,
                });
                self.frames += frames;
                self.left -= samples;
                self.address = self.address.wrapping_add(2 * u32::from(samples));
            }
            if self.left > 0 || !self.complete_buffer() {
                break;
            }
        }
    }

    /// Reads the descriptor of the next buffer. Halts the engine and returns `false` if the
    /// descriptor cannot be read.
    fn fetch_descriptor<M: GuestMemory + ?Sized>(&mut self, memory: &M) -> bool {
        self.current = self.next;
        self.next = (self.next + 1) % BUFFERS;
        let place = GuestAddress(u64::from(self.list) + 8 * u64::from(self.current));
        let Ok([address, length]) = memory.read_obj::<[u32; 2]>(place) else {
            self.status |= FAILED | HALTED;
            return false;
        };
        let [low, high, _, flags] = length.to_le_bytes();
        // Samples are at even addresses.
        self.address = address & !1;
        self.left = u16::from_le_bytes([low, high]);
        self.interrupts = flags & 0x80 != 0;
        self.is_between = false;
        true
    }

    /// Completes the current buffer. Returns whether another valid buffer follows.
    fn complete_buffer(&mut self) -> bool {
        self.is_between = true;
        if self.interrupts {
            self.status |= BUFFER_DONE;
        }
        if self.current == self.last {
            self.status |= LAST_DONE | AT_END | HALTED;
        }
        self.status & HALTED == 0
    }
}

/// Returns the number of complete frames after `ns` nanoseconds.
fn frames_in(ns: u64, rate: u32) -> u64 {
    let frames = u128::from(ns) * u128::from(rate) / NS;
    u64::try_from(frames).unwrap_or(u64::MAX)
}

/// Returns the first time at which `frames` frames are complete.
fn frames_to_ns(frames: u64, rate: u32) -> u64 {
    let ns = (u128::from(frames) * NS).div_ceil(rate.into());
    u64::try_from(ns).unwrap_or(u64::MAX)
}

const NS: u128 = 1_000_000_000;
const BUFFERS: u8 = 32;
// Bits of the status register (datasheet, 13.2.4).
const HALTED: u16 = 1 << 0;
const AT_END: u16 = 1 << 1;
const LAST_DONE: u16 = 1 << 2;
const BUFFER_DONE: u16 = 1 << 3;
const FAILED: u16 = 1 << 4;
/// Status bits that are cleared by writing ones.
const STATUS: u16 = LAST_DONE | BUFFER_DONE | FAILED;
// Bits of the control register (datasheet, 13.2.7).
const RUN: u8 = 1 << 0;
const RESET: u8 = 1 << 1;
const ON_LAST: u8 = 1 << 2;
const ON_FAILURE: u8 = 1 << 3;
const ON_BUFFER: u8 = 1 << 4;
const CONTROL: u8 = RUN | ON_LAST | ON_FAILURE | ON_BUFFER;
