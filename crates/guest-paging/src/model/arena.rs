//! Random paging structures in a small memory, derived from a seed.
#![expect(
    clippy::cast_possible_truncation,
    reason = "random numbers are cut to size"
)]

use crate::x86::{self, Attributes, PageFault, Pdptes, Processor, Registers, Vendor};
use crate::x86::{Context, Translation};
use crate::{
    Gpa, Gva, Observer, PinnedMemory, Reference, SearchedMemory, TableMemory, Unbacked, WalkError,
};
use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};

use super::rules::{Image, Mapped, Outcome, WalkRequest};

/// Two regions with a hole between them.
pub const REGIONS: [(u64, usize); 2] = [(0, 0x8000), (0x10_0000, 0x8000)];

/// Random numbers derived from a seed (`SplitMix64`, Steele et al. 2014).
#[derive(Debug)]
pub struct Random(pub u64);

impl Random {
    /// The next number.
    #[expect(clippy::should_implement_trait, reason = "the sequence never ends")]
    pub fn next(&mut self) -> u64 {
        seeded_rng::splitmix64(&mut self.0)
    }

    /// A number below `bound`.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }

    /// Returns `true` with a probability of `of_100` percent.
    pub fn chance(&mut self, of_100: u64) -> bool {
        self.below(100) < of_100
    }
}

/// A page that may contain a table; one in twenty is outside memory.
fn table_page(random: &mut Random) -> u64 {
    match random.below(20) {
        0 => random.next() & 0x000f_ffff_ffff_f000,
        n => {
            let (base, size) = REGIONS[(n % 2) as usize];
            base + random.below(size as u64 / 4096) * 4096
        }
    }
}

/// A 64-bit entry that is valid in more than half of the cases.
pub fn entry_64(random: &mut Random) -> u64 {
    let mut entry = table_page(random);
    for (bit, of_100) in [
        (0, 93),
        (1, 80),
        (2, 80),
        (5, 70),
        (6, 50),
        (7, 25),
        (8, 20),
        (63, 15),
    ] {
        entry |= u64::from(random.chance(of_100)) << bit;
    }
    if entry & 1 << 7 != 0 && random.chance(70) {
        // Align most large pages, so that enough of these entries are valid.
        entry &= !0x3fff_e000;
    }
    entry |= (random.next() & random.next() & random.next()) & 0x0000_0000_0000_0e18;
    entry |= (random.next() & 15) << 59;
    if random.chance(4) {
        entry |= 1 << random.below(64);
    }
    entry
}

/// Returns a random 64-bit entry for PAE paging. Bits 62:52, which include the protection key, are
/// usually clear.
pub fn entry_pae(random: &mut Random) -> u64 {
    let mut entry = entry_64(random);
    if random.chance(96) {
        entry &= !(0x7ff << 52);
    }
    entry
}

/// A page-directory-pointer entry.
pub fn pdpte(random: &mut Random) -> u64 {
    let mut entry = table_page(random) & 0xf_ffff_ffff | u64::from(random.chance(95));
    if random.chance(5) {
        entry |= 1 << random.below(64);
    }
    entry
}

/// Writes four random PDPTEs at `at`, masked with `allowed`. Generic random entries would rarely be
/// valid PDPTEs.
pub fn plant_pdptes(random: &mut Random, image: &mut Image, at: u64, allowed: u64) {
    let (base, bytes) = image.0.iter_mut().rfind(|(base, _)| *base <= at).unwrap();
    let offset = (at - *base) as usize;
    for pdpte in bytes[offset..offset + 32].as_chunks_mut::<8>().0 {
        pdpte.copy_from_slice(&(self::pdpte(random) & allowed).to_le_bytes());
    }
}

/// Returns two random 32-bit entries, packed into one word.
pub fn entries_32(random: &mut Random) -> u64 {
    let low = entry_64(random) & 0xffff_ffff;
    low | entry_64(random) << 32
}

/// Returns a memory image that is filled with the entries that `entry` generates.
pub fn image(random: &mut Random, entry: impl Fn(&mut Random) -> u64) -> Image {
    Image(
        REGIONS
            .iter()
            .map(|&(base, size)| {
                let entries = (0..size / 8).flat_map(|_| entry(random).to_le_bytes());
                (base, entries.collect())
            })
            .collect(),
    )
}

/// Paging registers for a mode, with random values for everything else.
pub fn registers(random: &mut Random, cr4: u64, efer: u64) -> Registers {
    let (base, size) = REGIONS[random.below(2) as usize];
    let mut cr3 = base + random.below(size as u64 / 4096) * 4096;
    cr3 |= random.next() & 0xfff;
    let optional_cr4 = 1 << 4 | 1 << 7 | 1 << 20 | 1 << 21 | 1 << 22 | 1 << 24;
    Registers {
        cr0: 1 << 31 | 1 | (random.next() & 1 << 16),
        cr3,
        cr4: cr4 | random.next() & optional_cr4,
        efer: efer | if random.chance(80) { 1 << 11 } else { 0 },
        // AND two random numbers, so that most keys permit most accesses.
        pkru: (random.next() & random.next()) as u32,
        pkrs: (random.next() & random.next()) as u32,
        pdptes: Pdptes::Memory,
    }
}

/// A CPU with a random vendor and features.
pub fn processor(random: &mut Random) -> Processor {
    Processor {
        vendor: if random.chance(50) {
            Vendor::Intel
        } else {
            Vendor::Amd
        },
        maxphyaddr: [36, 40, 46, 48, 52, 32][random.below(6) as usize],
        gib_pages: random.chance(70),
        pse36: random.chance(70),
    }
}

/// Returns a random address, which is rarely non-canonical under `registers`.
pub fn address(random: &mut Random, registers: &Registers) -> u64 {
    let unused_bits = if registers.cr4 & 1 << 12 != 0 { 7 } else { 16 };
    let address = random.next();
    if address.is_multiple_of(32) {
        address
    } else {
        ((address << unused_bits).cast_signed() >> unused_bits).cast_unsigned()
    }
}

/// Writes the image to a memory that can be walked.
pub fn memory(image: &Image) -> GuestMemoryMmap {
    let ranges: Vec<_> = image
        .0
        .iter()
        .map(|(base, bytes)| (GuestAddress(*base), bytes.len()))
        .collect();
    let memory = GuestMemoryMmap::from_ranges(&ranges).unwrap();
    store(&memory, image);
    memory
}

/// Copies the image to `memory`.
pub fn store(memory: &GuestMemoryMmap, image: &Image) {
    for (base, bytes) in &image.0 {
        memory.write_slice(bytes, GuestAddress(*base)).unwrap();
    }
}

/// Reads the content of `memory`, in the same pieces as `like`.
pub fn read_back(memory: &GuestMemoryMmap, like: &Image) -> Image {
    let mut image = like.clone();
    for (base, bytes) in &mut image.0 {
        memory.read_slice(bytes, GuestAddress(*base)).unwrap();
    }
    image
}

/// Converts the walker's result to the model's type.
pub(crate) fn outcome(walked: Result<Translation, WalkError<PageFault, Unbacked>>) -> Outcome {
    match walked {
        Ok(Translation {
            gpa,
            size,
            attributes,
            key,
        }) => Outcome::Mapped(Mapped {
            gpa: gpa.0,
            size: size.bytes(),
            writable: attributes.contains(Attributes::WRITE),
            user: attributes.contains(Attributes::USER),
            executable: attributes.contains(Attributes::EXECUTE),
            global: attributes.contains(Attributes::GLOBAL),
            dirty: attributes.contains(Attributes::DIRTY),
            key,
        }),
        Err(WalkError::Fault(fault)) => Outcome::PageFault {
            error_code: fault.error_code.bits(),
            cr2: fault.cr2.0,
        },
        Err(WalkError::NonCanonical) => Outcome::NonCanonical,
        Err(WalkError::Table { level, at, .. }) => Outcome::Absent { level, at: at.0 },
        Err(WalkError::Contended) => panic!("nobody else writes this memory"),
    }
}

/// Returns the walker's result for an access of the model.
pub fn walk<M: TableMemory<Error = Unbacked>>(memory: &M, request: &WalkRequest) -> Outcome {
    walk_with(memory, request, &mut ())
}

fn walk_with<M, O>(memory: &M, request: &WalkRequest, observer: &mut O) -> Outcome
where
    M: TableMemory<Error = Unbacked>,
    O: Observer,
{
    let context = Context::new(&request.processor, &request.registers);
    let (gva, access) = (Gva(request.gva), request.access);
    outcome(if request.marking {
        x86::walk(memory, &context, gva, access, observer)
    } else {
        x86::probe(memory, &context, gva, access, observer)
    })
}

/// Runs walker and model for the same access and compares the results and the memory afterwards,
/// for each code path of the walker.
///
/// # Panics
///
/// Panics with the access if they differ.
pub fn compare(memory: &GuestMemoryMmap, image: &mut Image, request: &WalkRequest) -> Outcome {
    let before = image.clone();
    let expected = request.translate_in(image);
    let mut seen: Vec<Reference> = Vec::new();
    let mut preferring = REGIONS.map(|_| PinnedMemory::new(memory).unwrap());
    for (pinned, (base, _)) in preferring.iter_mut().zip(REGIONS) {
        pinned.prefer(Gpa(base));
    }
    let [low, high] = preferring;
    let ways: [&mut dyn FnMut() -> Outcome; 4] = [
        &mut || walk(&low, request),
        &mut || walk(&high, request),
        &mut || walk(&SearchedMemory(memory), request),
        &mut || walk_with(&low, request, &mut seen),
    ];
    for (way, n) in ways.into_iter().zip(0..) {
        store(memory, &before);
        assert_eq!(way(), expected, "way {n}: {request:x?}");
        assert!(
            read_back(memory, image) == *image,
            "way {n}: flags differ after {request:x?}"
        );
    }
    expected
}
