//! Compares random page walks with Unicorn's (QEMU's TCG): the same registers, tables and accesses
//! must give the same physical address or the same error, and the same memory afterwards.
//!
//! Unicorn translates for an explicit supervisor-mode access with MAXPHYADDR 40 and 1 GiB pages. It
//! does not report an error code, and PKRU cannot be set. It deviates from the manuals in three
//! points, which are therefore excluded: it accepts the low reserved bits of a PDPTE, does not
//! distinguish vendors, and sets the accessed bit in the entry of a 1 GiB page before it has
//! checked the entry.

use guest_paging::PinnedMemory;
use guest_paging::x86::{Access, AccessKind, Pdptes, Privilege, Processor, Registers, Vendor};
use unicorn_engine::{Arch, Mode, Prot, RegisterX86, Unicorn};

use guest_paging::model::arena::{self, Random};
use guest_paging::model::rules::{Image, Outcome, WalkRequest};

fn main() {
    let seed = std::env::args()
        .nth(1)
        .map_or(1, |seed| seed.parse().expect("a number"));
    for paging in PAGING {
        let agreed = paging.compare(&mut Random(seed));
        println!("{:<8} {agreed:?}", paging.name);
        assert!(
            agreed.mapped > 200 && agreed.refused > 200,
            "too few cases to tell anything"
        );
    }
}

struct Paging {
    name: &'static str,
    mode: Mode,
    cr4: u64,
    efer: u64,
    entry: fn(&mut Random) -> u64,
}

const PAGING: [Paging; 4] = [
    Paging {
        name: "32-bit",
        mode: Mode::MODE_32,
        cr4: 0,
        efer: 0,
        entry: arena::entries_32,
    },
    Paging {
        name: "PAE",
        mode: Mode::MODE_32,
        cr4: 1 << 5,
        efer: 0,
        entry: arena::entry_pae,
    },
    Paging {
        name: "4-level",
        mode: Mode::MODE_64,
        cr4: 1 << 5,
        efer: 1 << 10 | 1 << 8,
        entry: arena::entry_64,
    },
    Paging {
        name: "5-level",
        mode: Mode::MODE_64,
        cr4: 1 << 5 | 1 << 12,
        efer: 1 << 10 | 1 << 8,
        entry: arena::entry_64,
    },
];

const PROCESSOR: Processor = Processor {
    vendor: Vendor::Intel,
    maxphyaddr: 40,
    gib_pages: true,
    pse36: true,
};

/// Number of memory images per mode, and of accesses in each.
const ARENAS: u32 = 100;
const ACCESSES: u32 = 50;

#[derive(Debug, Default)]
struct Agreed {
    mapped: u32,
    refused: u32,
    /// Excluded: the value of missing memory is not defined by the paging rules.
    absent: u32,
}

impl Paging {
    fn compare(&self, random: &mut Random) -> Agreed {
        let mut agreed = Agreed::default();
        let mut unicorn = Unicorn::new(Arch::X86, self.mode).expect("Unicorn");
        unicorn.ctl_set_cpu_model(ICELAKE_SERVER).expect("model");
        for (base, size) in arena::REGIONS {
            unicorn
                .mem_map(base, size as u64, Prot::ALL)
                .expect("memory");
        }
        for _ in 0..ARENAS {
            let mut image = arena::image(random, self.entry);
            let memory = arena::memory(&image);
            let pinned = PinnedMemory::new(&memory).expect("memory");
            for _ in 0..ACCESSES {
                let request = self.request(random, &mut image);
                arena::store(&memory, &image);
                let walked = arena::walk(&pinned, &request);
                if let Outcome::Absent { .. } = walked {
                    agreed.absent += 1;
                    continue;
                }
                let mut theirs = image.clone();
                let translated = translate(&mut unicorn, &request, &mut theirs);
                let ours = arena::read_back(&memory, &image);
                let same_flags = ours == theirs;
                match walked {
                    Outcome::Mapped(mapped) => {
                        assert_eq!(translated, Some(mapped.gpa), "{request:x?}");
                        assert!(same_flags, "flags differ after {request:x?}");
                        agreed.mapped += 1;
                    }
                    _ => {
                        assert_eq!(translated, None, "{request:x?} {walked:x?}");
                        let marks_unchecked = self.efer != 0;
                        assert!(
                            same_flags || marks_unchecked,
                            "flags differ after {request:x?}"
                        );
                        agreed.refused += 1;
                    }
                }
                image = ours;
            }
        }
        agreed
    }

    fn request(&self, random: &mut Random, image: &mut Image) -> WalkRequest {
        let mut registers = arena::registers(random, self.cr4, self.efer);
        // Protection keys are excluded too: see above.
        registers.cr4 &= !(1 << 22 | 1 << 24);
        if self.name == "PAE" {
            arena::plant_pdptes(random, image, registers.cr3 & 0xffff_ffe0, !LOW_RESERVED);
        }
        let kinds = [AccessKind::Read, AccessKind::Write, AccessKind::Fetch];
        let kind = kinds[random.below(3) as usize];
        let bits = if self.cr4 & 1 << 12 != 0 { 57 } else { 48 };
        let canonical = (random.next() << (64 - bits)).cast_signed() >> (64 - bits);
        let gva = canonical.cast_unsigned();
        WalkRequest {
            processor: PROCESSOR,
            registers: Registers {
                pdptes: Pdptes::Memory,
                ..registers
            },
            gva: if self.efer == 0 {
                gva & 0xffff_ffff
            } else {
                gva
            },
            access: Access::new(kind, Privilege::Supervisor).with_ac(random.chance(50)),
            marking: true,
        }
    }
}

/// Reserved bits of a PDPTE that Unicorn does not check.
const LOW_RESERVED: u64 = 0b1_1110_0110;

/// Unicorn's number of this processor model, which has SMEP, SMAP and 5-level paging.
const ICELAKE_SERVER: i32 = 26;

const IA32_EFER: u32 = 0xc000_0080;

/// Translates with Unicorn, which reads and writes memory in `image`.
fn translate(
    unicorn: &mut Unicorn<'_, ()>,
    request: &WalkRequest,
    image: &mut Image,
) -> Option<u64> {
    let Registers {
        cr0,
        cr3,
        cr4,
        efer,
        ..
    } = request.registers;
    // Disables paging, so that the mode is entered again.
    let write = |unicorn: &mut Unicorn<'_, ()>, register, value| {
        unicorn.reg_write(register, value).expect("register");
    };
    write(unicorn, RegisterX86::CR0, 1);
    write(unicorn, RegisterX86::CR4, cr4);
    write(unicorn, RegisterX86::CR3, cr3);
    let mut msr = [0; 16];
    msr[..4].copy_from_slice(&IA32_EFER.to_le_bytes());
    msr[8..].copy_from_slice(&efer.to_le_bytes());
    unicorn
        .reg_write_long(RegisterX86::MSR, &msr)
        .expect("IA32_EFER");
    write(unicorn, RegisterX86::CR0, cr0);
    write(
        unicorn,
        RegisterX86::EFLAGS,
        2 | u64::from(request.access.ac) << 18,
    );
    for (base, bytes) in &image.0 {
        unicorn.mem_write(*base, bytes).expect("memory");
    }
    unicorn.ctl_flush_tlb().expect("TLB");
    let access = match request.access.kind {
        AccessKind::Read => Prot::READ,
        AccessKind::Write => Prot::WRITE,
        AccessKind::Fetch => Prot::EXEC,
    };
    let translated = unicorn.vmem_translate(request.gva, access).ok();
    for (base, bytes) in &mut image.0 {
        unicorn.mem_read(*base, bytes).expect("memory");
    }
    translated
}
