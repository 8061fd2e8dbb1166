//! Random encodings of a form.

use iced_x86::{ConstantOffsets, Decoder, Instruction, Mnemonic};

use crate::case::Mode;
use crate::forms::{Form, Template};
use crate::host::decoder_options;
use crate::rng::Rng;

/// The bytes of an instruction, together with the result of decoding them.
pub(crate) struct Encoded {
    pub(crate) bytes: [u8; 16],
    pub(crate) instruction: Instruction,
    pub(crate) offsets: ConstantOffsets,
}

impl Encoded {
    /// Updates `instruction` by decoding `bytes` again. Call this after changing `bytes`.
    pub(crate) fn decode_again(&mut self, mode: Mode, rip: u64) {
        let mut decoder = Decoder::with_ip(mode.bitness(), &self.bytes, rip, decoder_options());
        self.instruction = decoder.decode();
    }
}

pub(crate) fn encode(
    form: Form,
    template: &Template,
    vary: bool,
    rip: u64,
    rng: &mut Rng,
) -> Option<Encoded> {
    let mut bytes = Vec::with_capacity(24);
    if vary && rng.chance(8) {
        // Use only the GS override in 64-bit code, where the only other effective override is FS,
        // which the harness needs for itself.
        let prefix = if form.mode == Mode::Long {
            GS
        } else {
            rng.pick(&SEGMENT_PREFIXES)
        };
        bytes.push(prefix);
    }
    if vary && form.memory && form.code.op_code().can_use_lock_prefix() && rng.chance(15) {
        bytes.push(LOCK);
    }
    // Sometimes add an XACQUIRE, XRELEASE or BND hint prefix, which a form's templates rarely
    // include.
    let info = form.code.op_code();
    if vary && (info.can_use_xrelease_prefix() || info.can_use_bnd_prefix()) && rng.chance(20) {
        bytes.push(rng.pick(&[0xf2, 0xf3]));
    }
    let prefix_len = bytes.len();
    bytes.extend_from_slice(template.bytes());
    if vary && template.is_vex {
        vary_vex(&mut bytes[prefix_len..], form.mode, rng);
    } else if vary && form.mode == Mode::Long {
        vary_rex(&mut bytes, prefix_len, template, rng);
    }
    if vary {
        let last = bytes.len() - 1;
        let random = rng.byte();
        let reg = if rng.chance(50) { random } else { bytes[last] } & 0x38;
        let modrm_mod = if form.memory {
            rng.pick(&[0, 0x40, 0x80])
        } else {
            0xc0
        };
        bytes[last] = modrm_mod | reg | random & 7;
    }
    // Append bytes for the SIB, displacement and immediates, biased towards small values.
    for _ in 0..12 {
        let byte = if rng.chance(70) {
            rng.byte()
        } else {
            rng.pick(&[0, 1, 0x7f, 0x80, 0xff])
        };
        bytes.push(byte);
    }
    bytes.truncate(15);
    let mut padded = [0; 16];
    padded[..bytes.len()].copy_from_slice(&bytes);
    let mut decoder = Decoder::with_ip(form.mode.bitness(), &bytes, rip, decoder_options());
    let instruction = decoder.decode();
    let accepted = !instruction.is_invalid()
        && Form::from_instruction(form.mode, &instruction) == form
        && !calls_kernel(&instruction);
    accepted.then(|| Encoded {
        bytes: padded,
        instruction,
        offsets: decoder.get_constant_offsets(&instruction),
    })
}

/// Randomizes the register bits of a VEX prefix, and in half of the cases also its `vvvv` field.
/// Decoding then fails if the instruction has no `vvvv` operand.
fn vary_vex(bytes: &mut [u8], mode: Mode, rng: &mut Rng) {
    if mode == Mode::Long {
        bytes[1] = bytes[1] & 0x1f | rng.byte() & 0xe0;
    }
    if rng.chance(50) {
        bytes[2] = bytes[2] & !0x78 | rng.byte() & 0x78;
    }
}

fn vary_rex(bytes: &mut Vec<u8>, prefix_len: usize, template: &Template, rng: &mut Rng) {
    match template.rex_at {
        Some(at) => bytes[prefix_len + at] |= rng.byte() & 7,
        None if rng.chance(40) => {
            let legacy = legacy_prefixes(bytes).count();
            bytes.insert(legacy, 0x40 | rng.byte() & 7);
        }
        None => {}
    }
}

fn calls_kernel(instruction: &Instruction) -> bool {
    instruction.mnemonic() == Mnemonic::Int && instruction.immediate8() == 0x80
}

fn legacy_prefixes(bytes: &[u8]) -> impl Iterator<Item = u8> {
    bytes
        .iter()
        .copied()
        .take_while(|byte| LEGACY_PREFIXES.contains(byte))
}

const GS: u8 = 0x65;
const LOCK: u8 = 0xf0;
const SEGMENT_PREFIXES: [u8; 6] = [0x26, 0x2e, 0x36, 0x3e, 0x64, GS];
const LEGACY_PREFIXES: [u8; 11] = [
    0x66, 0x67, 0xf2, 0xf3, LOCK, 0x26, 0x2e, 0x36, 0x3e, 0x64, GS,
];
