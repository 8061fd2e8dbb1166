//! Generates pseudorandom guest blocks and translates them.

use crate::host::NativeUnit;
use iced_x86::{Decoder, DecoderOptions, FlowControl, Instruction, OpKind};

use crate::codegen::entry_check::with_entry_check;
use crate::codegen::guest_code::{GuestCode, InstructionDetail};
use crate::codegen::hooks::{CodeHooks, HookPoint};
use crate::codegen::lower::{Lowering, Policy};
use crate::codegen::lowered::UncheckedUnit;
use crate::codegen::pin::HotPins;
use crate::codegen::register_swap::RegisterSwaps;
use crate::codegen::template::Instance;
use crate::codegen::unit::{CodeModel, Mode, UnitId};
use crate::host::arena::Parts;
use crate::memory::layout::{Bank, FetchPageId, UnitPages};

pub(super) const CACHE_BYTES: usize = 1 << 16;
pub(super) const USER: (Bank, CodeModel) = (Bank::User, CodeModel::Long);

/// Instructions that exercise each kind of guard. The comments show how they decode in 64-bit mode.
const GUARDED_INSTRUCTIONS: &[&[u8]] = &[
    b"\x8b\x03",                 // mov eax, [rbx]
    b"\x89\x4b\x08",             // mov [rbx + 8], ecx
    b"\x88\x7b\x10",             // mov [rbx + 16], bh
    b"\x48\x83\xc3\x08",         // add rbx, 8
    b"\x4d\x03\x75\x08",         // add r14, [r13 + 8]
    b"\x49\xff\xc5",             // inc r13
    b"\x3b\x0c\x90",             // cmp ecx, [rax + rdx * 4]
    b"\xff\x05\x90\x90\x90\x90", // inc dword [rip + ...]
    b"\x64\x8b\x02",             // mov eax, fs:[rdx]
    b"\x50",                     // push rax
    b"\x5a",                     // pop rdx
    b"\xff\x33",                 // push [rbx]
    b"\xff\x34\x90",             // push [rax + rdx * 4]
    b"\xc9",                     // leave
    b"\x0f\x28\x07",             // movaps xmm0, [rdi]
    b"\xdd\x1f",                 // fstp qword [rdi]
    b"\xf7\xf1",                 // div ecx
    b"\x48\xf7\x3f",             // idiv qword [rdi]
    b"\x0f\xab\x07",             // bts [rdi], eax
    b"\xf3\xa5",                 // rep movsd
    b"\xf3\xaa",                 // rep stosb
    b"\x74\x70",                 // jz
];

/// Instructions and operands that random bytes seldom or never produce.
const RARE_INSTRUCTIONS: &[&[u8]] = &[
    b"\xf3\x48\x0f\xae\xc3",         // rdfsbase rbx
    b"\xf3\x49\x0f\xae\xde",         // wrgsbase r14
    b"\x0f\x01\xf8",                 // swapgs
    b"\x0f\x01\xf9",                 // rdtscp
    b"\xf3\x90",                     // pause
    b"\x0f\xae\xf0",                 // mfence
    b"\xfb",                         // sti
    b"\x9c",                         // pushf
    b"\x5c",                         // pop rsp
    b"\x0f\xa0",                     // push fs
    b"\xff\x74\x24\x08",             // push [rsp + 8]
    b"\x66\x8d\x0d\x90\x90\x90\x90", // lea cx, [rip + ...]
    b"\x48\x8d\x1d\x90\x90\x90\x90", // lea rbx, [rip + ...]
    b"\x4c\x8d\x6b\x08",             // lea r13, [rbx + 8]
    b"\x48\x89\xe5",                 // mov rbp, rsp
    b"\x48\x89\xdc",                 // mov rsp, rbx
    b"\x48\x0f\xc7\x0b",             // cmpxchg16b [rbx]
    b"\x66\x45\x0f\xbb\x37",         // btc [r15], r14w
    b"\x48\xf7\xfa",                 // idiv rdx
    b"\x49\xd3\xe6",                 // shl r14, cl
    b"\xf3\x48\xa5",                 // rep movsq
    b"\xc5\xfd\x7f\x03",             // vmovdqa [rbx], ymm0
    b"\xe2\x70",                     // loop
    b"\x67\xe3\x70",                 // jecxz
];

const RARE_TERMINATORS: &[&[u8]] = &[
    b"\x0f\x05",             // syscall
    b"\x48\x0f\x07",         // sysretq
    b"\xc2\x08\x00",         // ret 8
    b"\x48\x89\x04\x24\xc3", // mov [rsp], rax; ret
    b"\xff\xd4",             // call rsp
    b"\xff\x54\x24\x08",     // call [rsp + 8]
    b"\xff\x63\x08",         // jmp [rbx + 8]
];

const TERMINATORS: &[&[u8]] = &[
    b"\xeb\x70",             // jmp
    b"\xe8\x00\x10\x00\x00", // call
    b"\xff\xe0",             // jmp rax
    b"\xff\x13",             // call [rbx]
    b"\xc3",                 // ret
];

pub(super) struct Rng(u64);

impl Rng {
    pub(super) fn below(&mut self, end: u64) -> u64 {
        seeded_rng::splitmix64(&mut self.0) % end
    }
}

pub(super) fn rng() -> Rng {
    Rng(1)
}

pub(super) fn pick<T: Copy>(rng: &mut Rng, all: &[T]) -> T {
    all[rng.below(all.len() as u64) as usize]
}

/// Returns random instruction bytes, biased towards prefixes, opcode escapes and common memory
/// operands.
pub(super) fn random_bytes(rng: &mut Rng) -> Vec<u8> {
    let mut bytes = Vec::new();
    while rng.below(3) == 0 {
        bytes.push(pick(rng, b"\x66\x66\x66\x67\xf2\xf3\xf0\x64\x2e\x45"));
    }
    if rng.below(2) == 0 {
        bytes.push(0x40 + rng.below(16) as u8);
    }
    let [vex, opcode, modrm] = [(); 3].map(|()| rng.below(256) as u8);
    match rng.below(8) {
        0 | 1 => bytes.push(0x0f),
        2 => bytes.extend([0x0f, pick(rng, &[0x38, 0x3a])]),
        3 => {
            bytes = vec![
                0xc4,
                pick(rng, &[0xe1, 0x41, 0xe2, 0x42, 0x43]),
                vex | pick(rng, &[0, 0x78]),
            ];
        }
        _ => {}
    }
    let forms = [modrm, modrm | 0xc0, modrm & 0x38 | 3, modrm & 0x38 | 5];
    bytes.extend([opcode, pick(rng, &forms)]);
    bytes.extend([(); 12].map(|()| rng.below(256) as u8));
    bytes
}

pub(super) struct Generator {
    rng: Rng,
    native: NativeUnit,
    is_hooked: bool,
    /// Whether to mark some translatable instructions as trapping, so that they are interpreted.
    has_traps: bool,
}

impl Generator {
    pub(super) fn new() -> Self {
        let mut native = NativeUnit::new().unwrap();
        native.offer_vex();
        Self {
            rng: rng(),
            native,
            is_hooked: false,
            has_traps: false,
        }
    }

    /// Returns a random guest block and its translation. All of the translation is reachable unless
    /// `any_instruction` is set.
    pub(super) fn random_unit(&mut self, any_instruction: bool) -> (Vec<u8>, UncheckedUnit) {
        use CodeModel::{Flat, Long, Segmented16, Segmented32};
        let rng = &mut self.rng;
        let (bank, shape) = (
            pick(rng, &Bank::FILLED),
            pick(
                rng,
                &[Long, Long, Long, Long, Flat, Segmented32, Segmented16],
            ),
        );
        let (bits, mut guest) = (Mode::new(bank, true, shape).bits(), Vec::new());
        for _ in 0..=rng.below(10) {
            let preferred = pick(
                rng,
                &[2, 6, GUARDED_INSTRUCTIONS.len(), GUARDED_INSTRUCTIONS.len()],
            );
            guest.extend(pick(rng, &GUARDED_INSTRUCTIONS[..preferred]));
            let bytes = random_bytes(rng);
            let i = Decoder::new(bits, &bytes, DecoderOptions::NONE).decode();
            if any_instruction && i.flow_control() == FlowControl::Next {
                guest.extend(&bytes[..i.len()]);
            }
            if any_instruction && rng.below(2) == 0 {
                guest.extend(if_valid(bits, pick(rng, RARE_INSTRUCTIONS)).unwrap_or_default());
            }
        }
        if rng.below(3) == 0 {
            // A loop: jnz to the start.
            guest.extend([0x75, ((guest.len() + 2) as u8).wrapping_neg()]);
        }
        let end = pick(rng, TERMINATORS);
        let end = &end[..Decoder::new(bits, end, DecoderOptions::NONE).decode().len()];
        match any_instruction && bits > 16 && rng.below(2) == 0 {
            true => guest.extend(pick(rng, RARE_TERMINATORS)),
            false => guest.extend(end),
        }
        self.is_hooked = any_instruction && rng.below(8) == 0;
        self.has_traps = any_instruction && rng.below(4) == 0;
        let unit = self.unit(&guest, (bank, shape));
        (guest, unit)
    }

    /// Translates a block that ends in a jump.
    pub(super) fn unit(&mut self, guest: &[u8], mode: (Bank, CodeModel)) -> UncheckedUnit {
        self.mismatched_unit(guest, guest, mode)
    }

    /// Translates `bytes` using metadata that was decoded from `admitted`, as if the guest code had
    /// changed after decoding.
    pub(super) fn mismatched_unit(
        &mut self,
        admitted: &[u8],
        bytes: &[u8],
        (bank, shape): (Bank, CodeModel),
    ) -> UncheckedUnit {
        let mode = Mode::new(bank, true, shape);
        let rip = if mode.is_16_or_32_bit() {
            0x1000
        } else {
            1 << 40
        };
        let decode = |bytes| {
            Vec::from_iter(Decoder::with_ip(
                mode.bits(),
                bytes,
                rip,
                DecoderOptions::NONE,
            ))
        };
        // Gathers and masked moves are emulated without a stub.
        let prepare = |i: Instruction| match i.is_vsib()
            || format!("{:?}", i.mnemonic()).contains("maskmov")
        {
            true => None,
            false => self
                .native
                .prepare_vex(&i)
                .or_else(|| self.native.prepare(&i).ok()),
        };
        let natives: Vec<_> = decode(admitted).into_iter().map(prepare).collect();
        let mut instructions = decode(bytes);
        let mut hooks = CodeHooks::default();
        let later = (1..instructions.len()).map(|op| (HookPoint::Instruction, op));
        for (point, op) in later.chain(HookPoint::ALL.map(|point| (point, 0))) {
            if self.is_hooked && self.rng.below(2) == 0 {
                hooks.insert(point, op);
            }
        }
        let details = instructions
            .iter()
            .enumerate()
            .map(|(op, i)| InstructionDetail {
                start: (i.ip() - rip) as usize,
                is_followed_jump: false,
                address_mask: address_mask(i, mode),
                size: match i.op0_kind() {
                    OpKind::Register => i.op0_register().size() as u8,
                    _ => i.memory_size().size() as u8,
                },
                is_repeated: i.has_rep_prefix() || i.has_repne_prefix(),
                is_exchange: false,
                native: natives.get(op).and_then(Option::as_ref),
                x87_opcode: 0,
                is_trapping: self.has_traps && self.rng.below(8) == 0,
                is_taken: self.rng.below(2) == 0,
            });
        let guest = GuestCode {
            stores_beside_code: false,
            linear: rip,
            rip,
            details: details.collect(),
            swaps: match mode.is_16_or_32_bit() || self.is_hooked {
                true => RegisterSwaps::default(),
                false => RegisterSwaps::apply(&mut instructions),
            },
            instructions,
            bytes,
            falls_through: false,
            hooks,
            omits_edge_counter: false,
        };
        let policy = Policy {
            hot_pins: (self.rng.below(4) == 3).then_some(HotPins {
                group: 15,
                disabled: 2,
            }),
            has_pause_checks: self.rng.below(2) == 0,
            counts_edges: self.rng.below(8) == 7,
            is_parallel: self.rng.below(2) == 0,
            is_unshared: self.rng.below(8) == 7,
        };
        let lowered = Lowering::new(&guest, mode, UnitId(0), policy).run();
        let pages = UnitPages {
            first: FetchPageId(0),
            second: None,
        };
        let mut template = with_entry_check(lowered, Some(mode), false, rip);
        let cold = (CACHE_BYTES - template.lengths().1) as u32;
        let instance = Instance {
            at: Parts { hot: 0, cold },
            id: UnitId(0),
            first_link: 0,
            pages,
            is_relocatable: !template.is_fixed,
        };
        template.instantiate(mode, instance)
    }
}

/// Returns `code` if it decodes to complete, valid instructions in `bits`-bit mode.
fn if_valid(bits: u32, code: &[u8]) -> Option<&[u8]> {
    let mut decoder = Decoder::new(bits, code, DecoderOptions::NONE);
    decoder.iter().all(|i| !i.is_invalid()).then_some(code)
}

fn address_mask(i: &Instruction, mode: Mode) -> u64 {
    let size = match i.memory_base().size().max(i.memory_index().size()).min(8) {
        0 if i.memory_displ_size() > 1 => i.memory_displ_size(),
        0 => mode.bits() / 8,
        size => size as u32,
    };
    u64::MAX >> (64 - 8 * size)
}
