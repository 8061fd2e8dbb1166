//! Lists all instruction forms, by decoding every opcode of the legacy maps and of VEX.

use std::collections::{BTreeMap, BTreeSet};

use iced_x86::{
    Code, CpuidFeature, Decoder, EncodingKind, Instruction, Mnemonic, OpCodeTableKind, OpKind,
};

use crate::case::Mode;
use crate::host::decoder_options;

/// A form: an instruction with one operand size and kind, in one mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Form {
    /// The operating mode.
    pub mode: Mode,
    /// The opcode and its operand types.
    pub code: Code,
    /// Whether there is an explicit memory operand.
    pub memory: bool,
}

/// One encoding of a form: prefixes, opcode, and the byte after it.
#[derive(Clone, Copy, Debug)]
pub struct Template {
    bytes: [u8; 8],
    len: usize,
    /// Position of the REX prefix, if there is one.
    pub rex_at: Option<usize>,
    /// Whether it starts with a three-byte VEX prefix.
    pub is_vex: bool,
}

impl Template {
    fn new(parts: [&[u8]; 3]) -> Self {
        let joined = parts.concat();
        let mut bytes = [0; 8];
        bytes[..joined.len()].copy_from_slice(&joined);
        let rex_at = parts[0]
            .last()
            .filter(|&&last| last & 0xf0 == 0x40)
            .map(|_| parts[0].len() - 1);
        Self {
            bytes,
            len: joined.len(),
            rex_at,
            is_vex: parts[1].first() == Some(&VEX),
        }
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

/// Every form, and the reasons for excluding others.
#[derive(Debug)]
pub struct Catalogue {
    /// The encodings of each form.
    pub forms: BTreeMap<Form, Vec<Template>>,
    /// Instructions that are not compared, by reason.
    pub left_out: BTreeMap<&'static str, BTreeSet<Code>>,
}

impl Catalogue {
    pub(crate) fn new(modes: &[Mode]) -> Self {
        let mut forms: BTreeMap<Form, Vec<Template>> = BTreeMap::new();
        for &mode in modes {
            for template in templates(mode) {
                let instruction = decode(mode, template.bytes());
                if instruction.is_invalid() || reason_left_out(instruction.code()).is_some() {
                    continue;
                }
                let form = Form::from_instruction(mode, &instruction);
                let known = forms.entry(form).or_default();
                if known.len() < TEMPLATES_MAX {
                    known.push(template);
                }
            }
        }
        Self {
            left_out: excluded_codes_by_reason(&forms),
            forms,
        }
    }
}

impl Form {
    pub(crate) fn from_instruction(mode: Mode, instruction: &Instruction) -> Self {
        let memory = instruction.op_kinds().any(|kind| kind == OpKind::Memory);
        Self {
            mode,
            code: instruction.code(),
            memory,
        }
    }
}

/// Decodes `bytes`, padded with zeros that serve as the displacement and immediates.
fn decode(mode: Mode, bytes: &[u8]) -> Instruction {
    let mut buffer = [0; 20];
    buffer[..bytes.len()].copy_from_slice(bytes);
    Decoder::with_ip(mode.bitness(), &buffer, 0, decoder_options()).decode()
}

fn templates(mode: Mode) -> impl Iterator<Item = Template> {
    let prefixes: &[&[u8]] = match mode {
        Mode::Long => &LONG_PREFIXES,
        Mode::Compat | Mode::Word => &COMPAT_PREFIXES,
    };
    let legacy = prefixes
        .iter()
        .flat_map(|prefix| MAPS.iter().map(move |map| (*prefix, map.to_vec())));
    let starts = legacy.chain(vex_prefixes().map(|vex| (&[][..], vex)));
    starts.flat_map(|(prefix, map)| {
        (0..=255u8).flat_map(move |opcode| {
            let map = map.clone();
            MODRM_MODS.into_iter().flat_map(move |modrm_mod| {
                let map = map.clone();
                (0..64u8).map(move |rest| {
                    let tail = [opcode, modrm_mod << 6 | rest];
                    Template::new([prefix, &map, &tail])
                })
            })
        })
    })
}

/// Returns VEX prefixes for all combinations of map, W, L and implied prefix, with the `vvvv` value
/// that means "unused". It adds prefixes with another `vvvv` value for gathers, which need one.
fn vex_prefixes() -> impl Iterator<Item = Vec<u8>> {
    let prefix = |map: u8, bits: u8, register: u8| {
        vec![
            VEX,
            0xe0 | map,
            (bits & 8) << 4 | (register ^ 15) << 3 | bits & 7,
        ]
    };
    let all = (1..=3u8).flat_map(move |map| (0..16u8).map(move |bits| prefix(map, bits, 0)));
    all.chain([1, 5, 9, 13].map(|bits| prefix(2, bits, 15)))
}

fn excluded_codes_by_reason(
    forms: &BTreeMap<Form, Vec<Template>>,
) -> BTreeMap<&'static str, BTreeSet<Code>> {
    let covered: BTreeSet<Code> = forms.keys().map(|form| form.code).collect();
    let mut left_out: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for code in Code::values().filter(|code| !covered.contains(code)) {
        if !code.op_code().is_instruction() || code.op_code().fwait() {
            continue;
        }
        let reason = reason_left_out(code).unwrap_or(UNREACHED);
        left_out.entry(reason).or_default().insert(code);
    }
    left_out
}

/// Returns the reason why an instruction cannot be compared with the host, or `None` if there is no
/// such reason.
pub fn reason_left_out(code: Code) -> Option<&'static str> {
    use Mnemonic as M;
    let op_code = code.op_code();
    if !matches!(op_code.encoding(), EncodingKind::Legacy | EncodingKind::VEX) {
        return Some("EVEX, XOP and 3DNow! encodings: not offered to guests");
    }
    match code.mnemonic() {
        M::Syscall | M::Sysenter | M::Vmcall | M::Vmmcall | M::Vmgexit => {
            return Some("calls the host's kernel or hypervisor");
        }
        M::Rdtsc
        | M::Rdtscp
        | M::Rdpmc
        | M::Rdrand
        | M::Rdseed
        | M::Cpuid
        | M::Rdpid
        | M::Xgetbv => {
            return Some("the result is not a function of the state");
        }
        M::Sgdt | M::Sidt | M::Smsw | M::Sldt | M::Str => {
            return Some("the host's kernel emulates it under UMIP");
        }
        M::Rdfsbase | M::Wrfsbase => return Some("FS is the harness's own"),
        M::Int1 => return Some("its trap looks like the harness's single step"),
        M::Bswap if op_code.operand_size() == 16 => return Some("the result is undefined"),
        M::Clui | M::Stui => return Some("AMD runs RDPKRU or WRPKRU, and PKRU is the harness's"),
        _ => {}
    }
    // Keep hint instructions, which execute even on processors without their feature. Use only the
    // first opcode byte, because some opcodes include their ModRM byte.
    let opcode = op_code.op_code() >> (8 * op_code.op_code_len().saturating_sub(1));
    if op_code.table() == OpCodeTableKind::T0F && matches!(opcode, 0x0d | 0x18..=0x1f) {
        return None;
    }
    let is_inactive = |feature| INACTIVE.contains(feature) && crate::host::is_the_one_followed();
    if op_code.table() == OpCodeTableKind::T0F && code.cpuid_features().iter().all(is_inactive) {
        return None;
    }
    let has_gfni = code.cpuid_features().contains(&CpuidFeature::GFNI);
    if has_gfni && code.encoding() == EncodingKind::VEX {
        return Some("not in x86-64-v3, though hosts may have it");
    }
    let offered = code
        .cpuid_features()
        .iter()
        .all(|feature| OFFERED.contains(feature));
    (!offered).then_some("of a feature not offered to guests")
}

/// The first byte of a three-byte VEX prefix.
const VEX: u8 = 0xc4;

const UNREACHED: &str = "not decoded in these modes";

const MAPS: [&[u8]; 4] = [&[], &[0x0f], &[0x0f, 0x38], &[0x0f, 0x3a]];

const MODRM_MODS: [u8; 2] = [0, 3];

const LONG_PREFIXES: [&[u8]; 12] = [
    &[],
    &[0x66],
    &[0xf3],
    &[0xf2],
    &[0x48],
    &[0x66, 0x48],
    &[0xf3, 0x48],
    &[0xf2, 0x48],
    &[0x67],
    &[0x67, 0x66],
    &[0x67, 0x48],
    &[0x66, 0xf2],
];

const COMPAT_PREFIXES: [&[u8]; 8] = [
    &[],
    &[0x66],
    &[0xf3],
    &[0xf2],
    &[0x67],
    &[0x67, 0x66],
    &[0x66, 0xf2],
    &[0x66, 0xf3],
];

const TEMPLATES_MAX: usize = 64;

/// Features that guests lack, and that are also inactive in the harness's process on AMD. Most of
/// their encodings are older instructions with a prefix, so the host executes them as those
/// instructions.
const INACTIVE: [CpuidFeature; 12] = [
    CpuidFeature::WBNOINVD,
    CpuidFeature::CET_SS,
    CpuidFeature::WAITPKG,
    CpuidFeature::PTWRITE,
    CpuidFeature::UINTR,
    CpuidFeature::TSXLDTRK,
    CpuidFeature::SERIALIZE,
    CpuidFeature::RTM,
    CpuidFeature::HLE_or_RTM,
    CpuidFeature::MSRLIST,
    CpuidFeature::PCONFIG,
    CpuidFeature::TDX,
];

const OFFERED: [CpuidFeature; 52] = [
    CpuidFeature::INTEL8086,
    CpuidFeature::INTEL186,
    CpuidFeature::INTEL286,
    CpuidFeature::INTEL386,
    CpuidFeature::INTEL486,
    CpuidFeature::X64,
    CpuidFeature::CMOV,
    CpuidFeature::CX8,
    CpuidFeature::CMPXCHG16B,
    CpuidFeature::FPU,
    CpuidFeature::FPU287,
    CpuidFeature::FPU387,
    CpuidFeature::MMX,
    CpuidFeature::FXSR,
    CpuidFeature::SSE,
    CpuidFeature::SSE2,
    CpuidFeature::SSE3,
    CpuidFeature::SSSE3,
    CpuidFeature::SSE4_1,
    CpuidFeature::SSE4_2,
    CpuidFeature::AES,
    CpuidFeature::PCLMULQDQ,
    CpuidFeature::SHA,
    CpuidFeature::GFNI,
    CpuidFeature::POPCNT,
    CpuidFeature::LZCNT,
    CpuidFeature::BMI1,
    CpuidFeature::BMI2,
    CpuidFeature::AVX,
    CpuidFeature::AVX2,
    CpuidFeature::FMA,
    CpuidFeature::F16C,
    CpuidFeature::XSAVE,
    CpuidFeature::XSAVEC,
    CpuidFeature::XSAVEOPT,
    CpuidFeature::MOVBE,
    CpuidFeature::ADX,
    CpuidFeature::CLFSH,
    CpuidFeature::CLFLUSHOPT,
    CpuidFeature::CLWB,
    CpuidFeature::PAUSE,
    CpuidFeature::MULTIBYTENOP,
    CpuidFeature::PREFETCHW,
    CpuidFeature::CET_IBT,
    CpuidFeature::FSGSBASE,
    CpuidFeature::MSR,
    CpuidFeature::SYSCALL,
    CpuidFeature::SEP,
    CpuidFeature::SMM,
    CpuidFeature::TSC,
    CpuidFeature::RDTSCP,
    CpuidFeature::SMAP,
];
