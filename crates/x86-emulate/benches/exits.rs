//! Measures the cost of emulating one exit: loading the state, executing one instruction, and
//! storing the state.
//!
//! `cargo bench -p x86-emulate --bench exits`
#![expect(clippy::print_stdout, reason = "it is a program")]

use std::convert::Infallible;
use std::hint::black_box;
use std::time::Instant;

use x86_emulate::{Emulator, Memory, MemoryError, Registers, State};

/// A device with one register.
struct Device(u64);

impl Memory for Device {
    type Error = Infallible;

    fn read(&mut self, _: u64, bytes: &mut [u8]) -> Result<(), MemoryError<Infallible>> {
        let len = bytes.len().min(8);
        bytes[..len].copy_from_slice(&self.0.to_le_bytes()[..len]);
        Ok(())
    }

    fn write(&mut self, linear: u64, _: &[u8]) -> Result<(), MemoryError<Infallible>> {
        self.0 = linear;
        Ok(())
    }
}

/// The number of exits per measurement. Of `ROUNDS` measurements, the fastest is reported.
const EXITS: u32 = 1_000;
const ROUNDS: u32 = 1_000;

/// Returns the nanoseconds per exit, averaged over 1,000 exits. The instructions are either all at
/// one address or each at a new address.
fn measure_ns_per_exit(
    emulator: &mut Emulator,
    bytes: &[u8],
    vectors: bool,
    round: u32,
    is_new: bool,
) -> u128 {
    let mut device = Device(0);
    let began = Instant::now();
    for exit in 0..EXITS {
        let distance = if is_new { round * EXITS + exit } else { 0 };
        let mut state = State::long_mode(Registers {
            rip: 0x40_0000 + u64::from(distance),
            ..Registers::default()
        });
        state.vectors = vectors.then_some([0; 512]);
        let done = emulator.execute(&mut state, bytes, &mut device);
        black_box(&state);
        done.expect("it can be executed");
    }
    (began.elapsed() / EXITS).as_nanos()
}

fn main() {
    let cases: [(&str, &[u8]); 5] = [
        ("mov eax, [rbx]", b"\x8b\x03"),
        ("mov [rbx], eax", b"\x89\x03"),
        ("or [rbx], eax", b"\x09\x03"),
        ("stosd", b"\xab"),
        ("movups [rbx], xmm0", b"\x0f\x11\x03"),
    ];
    let mut emulator = Emulator::new().expect("the host gives memory");
    for (name, bytes) in cases {
        let vectors = name.contains("xmm");
        let [known, new] = [false, true].map(|is_new| {
            let rounds = 0..ROUNDS;
            let each = rounds
                .map(|round| measure_ns_per_exit(&mut emulator, bytes, vectors, round, is_new));
            each.min().unwrap_or_default()
        });
        println!("{name:20} {known:5} ns, {new:5} ns when first met");
    }
}
