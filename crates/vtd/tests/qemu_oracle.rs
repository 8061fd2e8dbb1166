//! Differential tests against QEMU's intel-iommu. Both IOMMUs get the same register writes, tables,
//! descriptors and DMA requests, and are compared after each step.
//!
//! QEMU runs with its CPU halted and is controlled through the qtest protocol. Its `edu` device
//! performs the DMA. Each transfer takes 100 ms of virtual time, which QEMU skips because the CPU
//! is idle. If QEMU is not installed, the tests print a message and pass.
//!
//! The following cases are excluded, because QEMU 7.2 deviates from the specification:
//!
//! - An access that a cached entry denies. QEMU neither walks again nor records a fault.
//! - A walk that encounters both a missing permission and a reserved bit. QEMU reports the first
//!   problem, whereas we report the reserved bit.
//! - A wait descriptor that sets both or neither of SW and IF.
//! - A context entry that sets both FPD and a reserved bit. QEMU records the fault.
//! - The IQERCD register, which QEMU does not implement.
//! - Register-based invalidation while the queue is enabled, which QEMU rejects.

use crate::common::registers::*;
use crate::common::{CONTEXTS, Guest, QUEUE, ROOT, STATUS};
use test_support::Qtest;
use vtd::{AccessKind, Capabilities, Features, SourceId};

const UNIT: u64 = 0xfed9_0000;
const BAR: u64 = 0xfea0_0000;
const EDU: SourceId = SourceId::new(0, 4, 0);

/// A QEMU instance with a halted CPU, an IOMMU and an `edu` device at 00:04.0.
struct Qemu {
    qtest: Qtest,
    _directory: tempfile::TempDir,
}

impl Qemu {
    fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let options = [
            ["-icount", "shift=0,sleep=off"],
            ["-machine", "q35"],
            ["-m", "16"],
            ["-device", "intel-iommu,intremap=off,aw-bits=48"],
            ["-device", "edu,addr=4,dma_mask=0xffffffffffffffff"],
        ];
        let mut qtest = Qtest::start(directory.path(), &options);
        for (register, value) in [(0x10, BAR), (0x04, 6)] {
            qtest.write_pci_config(4, register, value);
        }
        Self {
            qtest,
            _directory: directory,
        }
    }

    fn write_memory(&mut self, at: u64, value: u64) {
        self.qtest.command(&format!("writeq {at:#x} {value:#x}"));
    }

    /// Transfers eight bytes between `iova` and the device's internal buffer at 0x40000.
    fn dma(&mut self, iova: u64, write: bool) {
        let (from, to, command) = if write {
            (0x4_0000, iova, 3)
        } else {
            (iova, 0x4_0000, 1)
        };
        for (register, value) in [(0x80, from), (0x88, to), (0x90, 8), (0x98, command)] {
            self.write_memory(BAR + register, value);
        }
        let running = format!("readq {:#x}", BAR + 0x98);
        while self.qtest.number(&running) & 1 != 0 {}
    }
}

/// Our IOMMU and QEMU's IOMMU, driven in lockstep.
struct LockstepPair {
    ours: Guest,
    qemu: Qemu,
    random: u64,
    step: u32,
    /// The content of `edu`'s buffer.
    buffer: u64,
    /// The last access and its result in our IOMMU.
    last: String,
}

/// The base address of a pool of randomly linked page tables. The first table is the usual root for
/// 4-level walks.
const TABLES: u64 = 0x10_0000;
const TABLE_COUNT: u64 = 6;
/// Data pages.
const DATA: u64 = 0x40_0000;

impl LockstepPair {
    fn start(seed: u64) -> Self {
        let qemu = Qemu::start();
        let mut capabilities = Capabilities::legacy();
        capabilities.host_address_bits = 48;
        capabilities.fault_records = 1;
        capabilities.features |= Features::COLLAPSE_FAULTS;
        capabilities.features -=
            Features::SNOOP_CONTROL | Features::INTERRUPT_REMAPPING | Features::EXTENDED_INTERRUPTS;
        Self {
            ours: Guest::new(capabilities),
            qemu,
            random: seed,
            step: 0,
            buffer: 0,
            last: String::new(),
        }
    }

    /// Returns a pseudo-random number below the bound (xorshift64).
    fn random_below(&mut self, bound: u64) -> u64 {
        seeded_rng::xorshift64(&mut self.random) % bound
    }

    fn one_in(&mut self, count: u64) -> bool {
        self.random_below(count) == 0
    }

    fn write_memory(&mut self, at: u64, value: u64) {
        self.ours.write_memory(at, value);
        self.qemu.write_memory(at, value);
    }

    fn set(&mut self, register: u64, value: u32) {
        self.ours.set(register, value);
        let at = UNIT + register;
        self.qemu
            .qtest
            .command(&format!("writel {at:#x} {value:#x}"));
    }

    fn set_u64(&mut self, register: u64, value: u64) {
        self.ours.set_u64(register, value);
        self.qemu.write_memory(UNIT + register, value);
    }

    fn compare(&mut self, register: u64, mask: u32) -> u32 {
        let qemu_value = self
            .qemu
            .qtest
            .number(&format!("readl {:#x}", UNIT + register));
        let qemu_value = u32::try_from(qemu_value).unwrap();
        let ours = self.ours.get(register);
        let (step, last) = (self.step, &self.last);
        assert_eq!(
            ours & mask,
            qemu_value & mask,
            "step {step}, register {register:#x}, {last}"
        );
        ours
    }

    fn compare_u64(&mut self, register: u64) -> u64 {
        let qemu_value = self
            .qemu
            .qtest
            .number(&format!("readq {:#x}", UNIT + register));
        let ours = self.ours.get_u64(register);
        let step = self.step;
        assert_eq!(
            ours, qemu_value,
            "step {step}, {register:#x}: {ours:#x}, theirs {qemu_value:#x}"
        );
        ours
    }

    fn compare_memory(&mut self, at: u64) -> u64 {
        let qemu_value = self.qemu.qtest.number(&format!("readq {at:#x}"));
        let ours = self.ours.read_memory(at);
        assert_eq!(ours, qemu_value, "step {}, memory at {at:#x}", self.step);
        ours
    }

    fn compare_registers(&mut self) {
        for register in [
            GSTS, FSTS, FECTL, FEDATA, FEADDR, ICS, IECTL, IEDATA, IEADDR,
        ] {
            self.compare(register, u32::MAX);
        }
        for register in [RTADDR, CCMD, IQH, IQT, IQA, FRCD] {
            self.compare_u64(register);
        }
        // Compare the upper half of the fault record word by word, to mask out the PASID. That
        // field is undefined when the PASID-present bit is clear, and QEMU's value differs from
        // ours.
        self.compare(FRCD + 8, u32::MAX);
        let qemu_value = self
            .qemu
            .qtest
            .number(&format!("readl {:#x}", UNIT + FRCD + 12));
        let ours = self.ours.get(FRCD + 12);
        let denied_above = ours & 0xff == 0xc && matches!(qemu_value & 0xff, 5 | 6);
        let mask = if denied_above {
            0xf000_0000
        } else {
            0xf000_00ff
        };
        let (step, last) = (self.step, &self.last);
        assert_eq!(
            ours & mask,
            u32::try_from(qemu_value).unwrap() & mask,
            "step {step}, {last}"
        );
        let qemu_value = self
            .qemu
            .qtest
            .number(&format!("readq {:#x}", UNIT + IOTLB));
        assert_eq!(
            self.ours.get_u64(IOTLB) >> 57,
            qemu_value >> 57,
            "step {}",
            self.step
        );
    }

    fn command(&mut self, set: u32, clear: u32) {
        let status = self.compare(GSTS, u32::MAX) & (TE | QIE);
        self.set(GCMD, status & !clear | set);
    }

    fn table(&mut self) -> u64 {
        TABLES + self.random_below(TABLE_COUNT) * 0x1000
    }

    /// Generates a random second-stage entry. It usually points to the next table or to a data
    /// page.
    fn entry(&mut self, table: u64) -> u64 {
        let rights =
            [0, 1, 2, 3, 3, 3, 3, 3, 3, 3, 3, 3][usize::try_from(self.random_below(12)).unwrap()];
        let below = (table - TABLES) / 0x1000 + 1;
        let target = if self.one_in(12) {
            self.table()
        } else if below < 4 && !self.one_in(4) {
            TABLES + below * 0x1000
        } else {
            DATA + self.random_below(4) * 0x20_0000 + self.random_below(2) * 0x1000
        };
        let large = if target >= DATA && below < 4 && !self.one_in(6) {
            1 << 7
        } else {
            0
        };
        // Usually align a large page, because the low address bits of its entry are reserved.
        let aligned = if large != 0 && below == 3 && !self.one_in(6) {
            !0x1f_f000
        } else {
            !0
        };
        let mut entry = target & aligned | large | rights;
        // Occasionally set a reserved or ignored bit. Also grant all permissions, so that the
        // result does not depend on which check comes first.
        if self.one_in(12) {
            entry |= 3 | 1
                << [8, 11, 48, 51, 52, 61, 62, 63][usize::try_from(self.random_below(8)).unwrap()];
        }
        entry
    }

    /// Generates a random address. Its table indices are mostly 0 or 1, so that walks reach
    /// populated entries.
    fn iova(&mut self) -> u64 {
        let mut iova = self.random_below(0x200) * 8;
        for level in 0..4 {
            iova |= self.random_below(2) << (12 + 9 * level);
        }
        if self.one_in(16) {
            // Set a high bit, but stay within the 52 address bits that QEMU supports.
            iova |= 1 << (39 + self.random_below(13));
        }
        iova
    }

    fn mutate_page_table(&mut self) {
        let table = self.table();
        let at = table + self.random_below(2) * 8;
        let entry = self.entry(table);
        self.write_memory(at, entry);
    }

    fn mutate_context(&mut self) {
        let at = CONTEXTS + u64::from(EDU.devfn()) * 16;
        // A 3-level walk skips the first table in the pool. Occasionally use a random table as the
        // root instead.
        let three = self.random_below(2);
        let table = if self.one_in(12) {
            self.table()
        } else {
            TABLES + three * 0x1000
        };
        let present = u64::from(!self.one_in(12));
        let kind = if self.one_in(5) {
            self.random_below(4)
        } else {
            0
        };
        let mut low = table | kind << 2 | present;
        let width = if self.one_in(8) {
            self.random_below(8)
        } else {
            2 - three
        };
        let mut high = width | (1 + self.random_below(3)) << 8;
        if self.one_in(10) {
            match self.random_below(4) {
                0 => low |= 1 << 4,
                1 => high |= 1 << 7,
                2 => high |= 1 << 30,
                _ => low |= 1 << 50,
            }
        } else if self.one_in(8) {
            low |= 2;
        }
        self.write_memory(at, low);
        self.write_memory(at + 8, high);
        let root = match self.random_below(24) {
            0 => CONTEXTS,
            1 => CONTEXTS | 1 << 5 | 1,
            2 => CONTEXTS | 1 << 50 | 1,
            3 => 1 << 40 | 1,
            _ => CONTEXTS | 1,
        };
        self.write_memory(ROOT, root);
        let high = u64::from(self.one_in(24));
        self.write_memory(ROOT + 8, high);
    }

    fn submit(&mut self, descriptors: &[[u64; 2]]) {
        let mut tail = self.ours.get_u64(IQT);
        for [low, high] in descriptors {
            self.write_memory(QUEUE + tail, *low);
            self.write_memory(QUEUE + tail + 8, *high);
            tail = (tail + 16) % 0x1000;
        }
        self.set_u64(IQT, tail);
    }

    /// Invalidates the context cache and the IOTLB. Uses the queue if it is running, and the
    /// registers otherwise.
    fn invalidate(&mut self) {
        let queued = self.ours.get(GSTS) & QIE != 0 && self.ours.get(FSTS) & FSTS_IQE == 0;
        if queued {
            let context = if self.one_in(2) {
                1 | 1 << 4
            } else {
                1 | 3 << 4 | u64::from(EDU.0) << 32
            };
            self.submit(&[
                [context, 0],
                [2 | 1 << 4, 0],
                [5 | 1 << 5 | 7 << 32, STATUS],
            ]);
            self.compare_memory(STATUS);
            return;
        }
        if self.ours.get(GSTS) & QIE != 0 {
            self.command(0, QIE);
        }
        self.set_u64(CCMD, ICC | 1 << 61);
        self.set_u64(IOTLB, IVT | 1 << 60);
    }

    /// Clears the recorded faults.
    fn clear_faults(&mut self) {
        self.set(FRCD + 12, 1 << 31);
        self.set(FSTS, FSTS_PFO | FSTS_IQE);
        if self.one_in(4) {
            let mask = u32::try_from(self.random_below(2)).unwrap() << 31;
            self.set(FECTL, mask);
        }
    }

    /// Performs a DMA access through both IOMMUs, and returns whether it succeeded. After a read,
    /// the data is copied back to memory so that it can be compared.
    fn access(&mut self, iova: u64, write: bool) -> bool {
        let kind = if write {
            AccessKind::Write
        } else {
            AccessKind::Read
        };
        let found = self.ours.translate(EDU, iova, kind);
        self.last = format!("{iova:#x} {kind:?}: {found:x?}");
        self.qemu.dma(iova, write);
        self.compare_registers();
        let in_memory = |at: &u64| usize::try_from(*at).unwrap() <= crate::common::MEMORY_BYTES - 8;
        let reached = found
            .ok()
            .map(|translation| translation.address)
            .filter(in_memory);
        match (reached, write) {
            (Some(at), true) => {
                self.ours.write_memory(at, self.buffer);
                self.compare_memory(at);
            }
            (Some(at), false) => {
                self.buffer = self.ours.read_memory(at);
                self.untranslated_dma(0x9000, true);
                self.ours.write_memory(0x9000, self.buffer);
                self.compare_memory(0x9000);
            }
            // After a failed read, the contents of the `edu` buffer are unknown. Refill it with
            // known data.
            (None, false) => {
                self.untranslated_dma(DATA, false);
                self.buffer = self.ours.read_memory(DATA);
            }
            (None, true) => {}
        }
        found.is_ok()
    }

    fn untranslated_dma(&mut self, address: u64, write: bool) {
        self.command(0, TE);
        self.qemu.dma(address, write);
        self.command(TE, 0);
    }
}

#[test]
#[ignore = "system test"]
fn translation_matches_qemu() {
    let scenarios = std::env::var("VTD_STEPS").ok();
    let scenarios = scenarios
        .and_then(|steps| steps.parse().ok())
        .unwrap_or(300);
    test_support::require!(program "qemu-system-x86_64");
    let mut pair = LockstepPair::start(0x9e37_79b9_7f4a_7c15);
    for page in 0..4_u64 {
        for (small, offset) in [(0, 0), (0x1000, 8)] {
            let at = DATA + page * 0x20_0000 + small + offset;
            pair.write_memory(at, 0x1111_0000 + at);
        }
    }
    pair.untranslated_dma(DATA, false);
    pair.buffer = pair.ours.read_memory(DATA);
    pair.command(0, TE);
    pair.set_u64(IQA, QUEUE);
    pair.set_u64(RTADDR, ROOT);
    pair.command(SRTP, 0);
    pair.command(QIE, 0);
    pair.command(TE, 0);
    let (mut reached, mut blocked) = (0, 0);
    for step in 0..scenarios {
        pair.step = step;
        for _ in 0..=pair.random_below(6) {
            pair.mutate_page_table();
        }
        if pair.one_in(3) {
            pair.mutate_context();
        }
        pair.clear_faults();
        pair.invalidate();
        for _ in 0..=pair.random_below(3) {
            let mut iova = pair.iova();
            // In pass-through mode, QEMU does not check the host address width, so stay within that
            // width.
            if pair
                .ours
                .read_memory(CONTEXTS + u64::from(EDU.devfn()) * 16)
                & 0xc
                == 8
            {
                iova &= (1 << 48) - 1;
            }
            let write = pair.one_in(2);
            let ok = pair.access(iova, write);
            reached += u32::from(ok);
            blocked += u32::from(!ok);
            pair.invalidate();
        }
        if pair.ours.get(GSTS) & QIE == 0 && pair.one_in(3) {
            pair.set_u64(IQT, 0);
            pair.command(QIE, 0);
        }
        pair.compare_registers();
    }
    eprintln!("{reached} accesses went through, {blocked} were blocked");
    assert!(reached > scenarios / 8 && blocked > scenarios / 8);
}

#[test]
#[ignore = "system test"]
fn invalidation_queue_matches_qemu() {
    test_support::require!(program "qemu-system-x86_64");
    let mut pair = LockstepPair::start(0x2545_f491_4f6c_dd1d);
    pair.set_u64(IQA, QUEUE);
    pair.command(QIE, 0);
    let mut errors = 0;
    for step in 0..400 {
        pair.step = step;
        let count = 1 + pair.random_below(4);
        let mut descriptors = Vec::new();
        for _ in 0..count {
            descriptors.push(pair.descriptor());
        }
        pair.write_memory(STATUS, 0);
        pair.submit(&descriptors);
        pair.compare_memory(STATUS);
        pair.compare_registers();
        if pair.ours.get(FSTS) & FSTS_IQE != 0 {
            errors += 1;
            // Overwrite the unprocessed descriptors with valid wait descriptors, and clear the
            // error. Then write IQT again, because clearing the error does not restart QEMU's
            // queue.
            let (mut head, tail) = (pair.ours.get_u64(IQH), pair.ours.get_u64(IQT));
            while head != tail {
                pair.write_memory(QUEUE + head, 5 | 1 << 5 | 9 << 32);
                pair.write_memory(QUEUE + head + 8, STATUS);
                head = (head + 16) % 0x1000;
            }
            pair.set(FSTS, FSTS_IQE);
            pair.set_u64(IQT, tail);
            pair.compare_registers();
        }
        if pair.one_in(3) {
            pair.set(ICS, ICS_IWC);
        }
        if pair.one_in(5) {
            let mask = u32::try_from(pair.random_below(2)).unwrap() << 31;
            pair.set(IECTL, mask);
        }
    }
    eprintln!("{errors} queue errors");
    assert!(errors > 20);
}

impl LockstepPair {
    /// Generates a random descriptor, which is usually valid.
    fn descriptor(&mut self) -> [u64; 2] {
        let granularity = self.random_below(4) << 4;
        let domain = self.random_below(4) << 16;
        let mut descriptor = match self.random_below(5) {
            0 => [
                1 | granularity | domain | self.random_below(4) << 48 | u64::from(EDU.0) << 32,
                0,
            ],
            1 => [
                2 | granularity | domain,
                self.random_below(20) | self.random_below(2) << 6 | self.random_below(8) << 12,
            ],
            2 => [5 | 1 << 4, 0],
            3 => [5 | 1 << 5 | self.random_below(1 << 32) << 32, STATUS],
            _ => [2 | 1 << 4, 0],
        };
        if self.one_in(12) {
            let word = usize::from(self.one_in(2));
            descriptor[word] ^= 1 << self.random_below(64);
        }
        // A wait descriptor must set exactly one of SW and IF. QEMU deviates from the specification
        // otherwise.
        if descriptor[0] & 0xf == 5 && matches!(descriptor[0] >> 4 & 3, 0 | 3) {
            descriptor[0] = descriptor[0] & !0x30 | 0x10;
        }
        // Direct all status writes to `STATUS`, which is the only address that the test compares.
        if descriptor[0] & 0x2f == 0x25 {
            descriptor[1] = STATUS | descriptor[1] & 3;
        }
        descriptor
    }
}
