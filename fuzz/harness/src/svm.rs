//! Fuzzes an SVM guest's VMCB, permission maps, nested page tables and memory. It must access only
//! host memory that the nested tables map, and behave the same translated and interpreted.

use arbitrary::{Result, Unstructured};
use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use x86_dbt::{
    Cpu, Cpuid, Exit, Features, Isolated, NestedWalks, Ram, Segment, State, SvmState, Vendor,
};

/// Enters the guest that `data` describes, with one secret in its host's memory and with another,
/// interpreted and translated.
///
/// # Panics
///
/// If the runs differ, or the guest wrote outside its memory.
pub fn svm(data: &[u8]) {
    // Exhausted input reads as zeros, so the result can be ignored.
    let _ = run_all(&mut Unstructured::new(data));
}

fn run_all(input: &mut Unstructured<'_>) -> Result<()> {
    let seed = Seed::new(input)?;
    let interpreted = seed.run(0x00, None, None);
    let others = [
        (0xff, None, None),
        (0x67, None, None),
        (0xff, Some(0), None),
        (0x67, Some(0), Some(NestedWalks::TwoDimensional)),
    ];
    for (secret, translation, walks) in others {
        let other = seed.run(secret, translation, walks);
        assert_eq!(interpreted, other, "secret {secret:#x}, {translation:?}");
    }
    let composed = seed.run(0xff, Some(0), Some(NestedWalks::Composed));
    assert_eq!(interpreted.without_marks(), composed.without_marks());
    Ok(())
}

/// All that a run depends on but the secret.
struct Seed<'a> {
    vmcb: Vec<u8>,
    /// Entries of the last level of the nested tables.
    nested: Vec<u64>,
    maps: u8,
    memory: &'a [u8],
}

/// How a run ended, and all memory but the secret.
#[derive(Debug, PartialEq)]
struct Outcome {
    exit: Exit,
    state: State,
    svm: Option<SvmState>,
    retired: u64,
    memory: Vec<u8>,
}

impl Outcome {
    /// The same without accessed and dirty flags in the nested tables: composed tables have them
    /// set at other times.
    fn without_marks(mut self) -> Self {
        const MARKS: u8 = 0x60;
        let entries = self.memory[NESTED].iter_mut().step_by(8);
        entries.for_each(|entry| *entry &= !MARKS);
        self
    }
}

impl<'a> Seed<'a> {
    fn new(input: &mut Unstructured<'a>) -> Result<Self> {
        let mut vmcb = vmcb(input.int_in_range(0..=2)?);
        for _ in 0..input.int_in_range(0..=6)? {
            let at = if input.arbitrary()? {
                input.choose_index(0x100)?
            } else {
                0x400 + input.choose_index(0x280)?
            };
            vmcb[at] = input.arbitrary()?;
        }
        contain(&mut vmcb);
        let mut nested = Vec::new();
        for page in 0..GUEST_PAGES {
            let own = (GUEST + (page << 12)) | 7;
            // Exhausted input yields 0, which maps the page normally.
            nested.push(match input.int_in_range(0..=15u8)? {
                1 => 0,
                // Another of its pages, with any rights and reserved bits.
                2 => {
                    let target = input.int_in_range(0..=GUEST_PAGES - 1)?;
                    let flags = input.arbitrary::<u64>()? & (0xfff | 0xfff << 52);
                    (GUEST + (target << 12)) | flags
                }
                3 => own & !2,
                _ => own,
            });
        }
        let maps = input.arbitrary()?;
        let len = input.len();
        Ok(Self {
            vmcb,
            nested,
            maps,
            memory: input.bytes(len)?,
        })
    }

    fn run(&self, secret: u8, translation: Option<u32>, walks: Option<NestedWalks>) -> Outcome {
        let memory = self.memory(secret);
        let ram = Ram::new(memory.clone()).expect("whole pages");
        let cpuid = Cpuid::new(Vendor::Amd, Features::ALL, 1_000_000_000).with_svm();
        let mut cpu = Cpu::new(cpuid, ram).expect("the host gives memory for stubs");
        cpu.set_state(&host(&cpu.state()));
        cpu.set_translation(translation);
        if let Some(policy) = walks {
            cpu.measure_nested_walks(policy);
        }
        let exit = cpu.run(&mut Isolated, INSTRUCTIONS_MAX);
        let mut bytes = vec![0; RAM_BYTES];
        memory
            .read_slice(&mut bytes, GuestAddress(0))
            .expect("inside RAM");
        let private = &mut bytes[SECRET];
        assert!(
            private.iter().all(|byte| *byte == secret),
            "the guest has written to its host's memory"
        );
        private.fill(0);
        Outcome {
            exit,
            state: cpu.state(),
            svm: cpu.svm_state(),
            retired: cpu.retired(),
            memory: bytes,
        }
    }

    fn memory(&self, secret: u8) -> GuestMemoryMmap {
        let memory = GuestMemoryMmap::from_ranges(&[(GuestAddress(0), RAM_BYTES)]);
        let memory = memory.expect("the host has some memory");
        let load = |at: u64, bytes: &[u8]| {
            let loaded = memory.write_slice(bytes, GuestAddress(at));
            loaded.expect("inside RAM");
        };
        load(SECRET.start as u64, &vec![secret; SECRET.len()]);
        // mov eax, VMCB; vmrun; hlt
        load(CODE, &[0xb8, 0x00, 0x40, 0, 0, 0x0f, 0x01, 0xd8, 0xf4]);
        let entries = [
            // Host page tables: identity-map 1 GiB.
            (HOST_ROOT, (HOST_ROOT + 0x1000) | 7),
            (HOST_ROOT + 0x1000, 0x87),
            (NESTED_ROOT, (NESTED_ROOT + 0x1000) | 7),
            (NESTED_ROOT + 0x1000, (NESTED_ROOT + 0x2000) | 7),
            (NESTED_ROOT + 0x2000, (NESTED_ROOT + 0x3000) | 7),
        ];
        let last = (NESTED_ROOT + 0x3000..).step_by(8).zip(self.nested.clone());
        for (at, entry) in entries.into_iter().chain(last) {
            load(at, &entry.to_le_bytes());
        }
        load(VMCB, &self.vmcb);
        load(MAPS, &vec![self.maps; 0x5000]);
        // Fill RAM with copies of the input, which serve as code, tables and data.
        let length = self.memory.len().clamp(1, GUEST_BYTES);
        for at in (0..GUEST_BYTES).step_by(length.max(64)) {
            let length = self.memory.len().min(GUEST_BYTES - at);
            load(GUEST + at as u64, &self.memory[..length]);
        }
        // Guest page tables, in its last pages: identity-map 2 MiB.
        for (at, entry) in [
            (GUEST_ROOT, (GUEST_ROOT + 0x1000) | 7),
            (GUEST_ROOT + 0x1000, (GUEST_ROOT + 0x2000) | 7),
            (GUEST_ROOT + 0x2000, 0x87),
        ] {
            load(GUEST + at, &entry.to_le_bytes());
        }
        memory
    }
}

/// A host in 64-bit mode, about to enter its guest.
fn host(reset: &State) -> State {
    let mut state = reset.clone();
    state.segments = [Segment::flat(0x10, 0xc000); 6];
    state.segments[1] = Segment::flat(8, 0xa008);
    (state.cr0, state.cr3) = (0x8001_0033, HOST_ROOT);
    (state.cr4, state.efer) = (0x6a0, EFER);
    state.registers.rip = CODE;
    state.registers.rflags = 2;
    state
}

/// The control block of a guest in real, protected or 64-bit mode.
fn vmcb(mode: u8) -> Vec<u8> {
    let mut vmcb = vec![0; 4096];
    let mut put = |at: usize, value: u64| {
        vmcb[at..at + 8].copy_from_slice(&value.to_le_bytes());
    };
    let (code, data, control, efer) = match mode {
        0 => (0x009b_0000, 0x0093_0000, 0x10, 0x1000),
        1 => (0x0c9b_0008, 0x0c93_0010, 0x11, 0x1000),
        _ => (0x0a9b_0008, 0x0c93_0010, 0x8001_0033, EFER),
    };
    let limit = if mode == 0 { 0xffff } else { 0xffff_ffff };
    for (at, segment) in [(0x400, data), (0x410, code), (0x420, data), (0x430, data)] {
        put(at, limit << 32 | segment);
    }
    for (at, value) in [
        (0x058, 1),
        (0x460, 0xff << 32),
        (0x480, 0x3ff << 32),
        (0x4d0, efer),
        (0x548, 0x6a0),
        (0x550, GUEST_ROOT),
        (0x558, control),
        (0x560, 0x400),
        (0x568, 0xffff_0ff0),
        (0x570, 2),
        (0x5d8, 0x8000),
        (0x668, 0x0007_0406_0007_0406),
    ] {
        put(at, value);
    }
    vmcb
}

/// Forces the VMCB settings that isolation needs: the host's nested tables and permission maps, and
/// intercepts for VMRUN, VMLOAD and VMSAVE, which take host-physical addresses.
fn contain(vmcb: &mut [u8]) {
    vmcb[0x090] |= 1;
    vmcb[0x010] |= 0b1101;
    for (at, value) in [(0x040, MAPS), (0x048, MAPS + 0x3000), (0x0b0, NESTED_ROOT)] {
        vmcb[at..at + 8].copy_from_slice(&value.to_le_bytes());
    }
}

const CODE: u64 = 0x1000;
const HOST_ROOT: u64 = 0x2000;
const VMCB: u64 = 0x4000;
/// Address of the I/O permission map, followed by the MSR permission map.
const MAPS: u64 = 0x5000;
const NESTED_ROOT: u64 = 0xa000;
/// The nested tables, one of each level.
const NESTED: std::ops::Range<usize> = 0xa000..0xe000;
/// The host's private memory.
const SECRET: std::ops::Range<usize> = 0x1_0000..0x2_0000;
const GUEST: u64 = 0x2_0000;
const GUEST_PAGES: u64 = 16;
const GUEST_BYTES: usize = 0x1_0000;
const GUEST_ROOT: u64 = 0xd000;
const RAM_BYTES: usize = 0x3_0000;
const EFER: u64 = 0x1d01;
const INSTRUCTIONS_MAX: u64 = 300;
