//! Tests nested paging and ASID-tagged TLB entries.

use iced_x86::code_asm::*;

use x86_dbt::Msr;
use x86_dbt::internal::nested::NestedWalks;

use super::*;
use crate::common::CODE;

const NESTED_CONTROL: u64 = 0x090;
const NESTED_CR3: u64 = 0x0b0;
const TLB_CONTROL: u64 = 0x05c;
const PAT: u64 = 0x668;

/// Address of the nested page tables, which identity-map 2 MiB with 4 KiB pages.
const NPT: u64 = 0x5_0000;
const OTHER_NPT: u64 = 0x5_8000;
/// A page whose mapping the tests change.
const PAGE: u64 = 0x6_0000;
const OTHER_FRAME: u64 = 0x7_0000;
const NPF: u64 = 0x400;

const WRITE: u64 = 1 << 1;
const USER: u64 = 1 << 2;
const ACCESSED: u64 = 1 << 5;
const DIRTY: u64 = 1 << 6;
const NO_EXECUTE: u64 = 1 << 63;

impl Host {
    fn enable_npt(&self, root: u64) {
        for (at, entry) in [
            (root, (root + 0x1000) | 7),
            (root + 0x1000, (root + 0x2000) | 7),
            (root + 0x2000, (root + 0x3000) | 7),
        ] {
            self.guest.load(at, &entry.to_le_bytes());
        }
        for page in 0..512 {
            self.map(root, page << 12, page << 12 | 7);
        }
        self.put(NESTED_CONTROL, 1);
        self.put(NESTED_CR3, root);
        self.put(PAT, 0x0007_0406_0007_0406);
    }

    fn map(&self, root: u64, page: u64, entry: u64) {
        let at = root + 0x3000 + (page >> 12) * 8;
        self.guest.load(at, &entry.to_le_bytes());
    }

    fn entry(&self, page: u64) -> u64 {
        self.guest.read_u64(NPT + 0x3000 + (page >> 12) * 8)
    }
}

/// Emits code that copies the first word of [`PAGE`] to the second word and then jumps to the page.
/// Tests place a VMMCALL there.
fn access_page(a: &mut CodeAssembler) {
    a.mov(edi, u32::try_from(PAGE).unwrap()).unwrap();
    a.mov(eax, dword_ptr(edi)).unwrap();
    a.mov(dword_ptr(edi + 4), eax).unwrap();
    a.jmp(edi).unwrap();
}

#[test]
fn npt_relocates_guest_memory() {
    for (mode, translated) in [Mode::Protected, Mode::Long]
        .iter()
        .flat_map(|mode| [(*mode, None), (*mode, Some(0))])
    {
        let mut host = Host::new(mode, |a| match mode {
            Mode::Long => {
                a.mov(edi, u32::try_from(PAGE).unwrap()).unwrap();
                a.mov(eax, dword_ptr(rdi)).unwrap();
                a.mov(dword_ptr(rdi + 4), eax).unwrap();
                a.jmp(rdi).unwrap();
            }
            _ => access_page(a),
        });
        host.guest.cpu.jit_mut().set_threshold(translated);
        host.enable_npt(NPT);
        host.map(NPT, PAGE, OTHER_FRAME | 7);
        host.guest.load(OTHER_FRAME, VMMCALL);
        assert_eq!(host.run(), EXIT_VMMCALL, "{mode:?}");
        let word = u64::from(host.guest.read_u32(OTHER_FRAME));
        assert_eq!((host.get(RAX), host.get(RIP)), (word, PAGE));
        assert_eq!(u64::from(host.guest.read_u32(OTHER_FRAME + 4)), word);
        assert_eq!(host.guest.read_u64(PAGE), 0);
        assert_eq!(host.entry(PAGE), OTHER_FRAME | 7 | ACCESSED | DIRTY);
        // The host's own mapping of this address is not affected.
        assert_eq!(host.guest.cpu.physical_address(PAGE), Some(PAGE));
    }
}

#[test]
fn nested_faults_report_cause() {
    let fault = |entry: u64, change: fn(&Host)| {
        let mut host = Host::new(Mode::Protected, access_page);
        host.enable_npt(NPT);
        host.map(NPT, PAGE, entry);
        host.guest.load(PAGE, VMMCALL);
        change(&host);
        let exit = host.run();
        assert_eq!(host.get(CR2), 0);
        (exit, host.get(INFO_1), host.get(INFO_2), host.entry(PAGE))
    };
    let last = 1 << 32;
    let entry = PAGE;
    assert_eq!(fault(entry, |_| ()), (NPF, last | 4, PAGE, entry));
    let entry = PAGE | 1 | WRITE;
    assert_eq!(fault(entry, |_| ()), (NPF, last | 5, PAGE, entry), "U/S");
    let entry = PAGE | 1 | USER;
    // The earlier read has set the accessed bit.
    let read = entry | ACCESSED;
    assert_eq!(fault(entry, |_| ()), (NPF, last | 7, PAGE + 4, read));
    let entry = PAGE | 7 | NO_EXECUTE;
    let both = entry | ACCESSED | DIRTY;
    assert_eq!(fault(entry, |_| ()), (NPF, last | 0x15, PAGE, both));
    let entry = PAGE | 7 | 1 << 51;
    assert_eq!(fault(entry, |_| ()), (NPF, last | 0xd, PAGE, entry));
}

#[test]
fn guest_table_walk_counts_as_write() {
    let mut host = Host::with_bytes(Mode::Long, VMMCALL);
    host.enable_npt(NPT);
    host.map(NPT, 0x10_0000, 0x10_0000 | 1 | USER);
    assert_eq!(host.run(), NPF);
    assert_eq!(
        [host.get(INFO_1), host.get(INFO_2)],
        [1 << 33 | 7, 0x10_0000]
    );
}

#[test]
fn exit_provides_instruction_bytes() {
    let mut host = Host::new(Mode::Protected, access_page);
    host.enable_npt(NPT);
    host.map(NPT, PAGE, 0);
    assert_eq!(host.run(), NPF);
    let field: [u8; 16] = host
        .guest
        .memory
        .read_obj(GuestAddress(VMCB + 0xd0))
        .unwrap();
    assert_eq!(field[0], 15);
    let code: [u8; 15] = host
        .guest
        .memory
        .read_obj(GuestAddress(host.get(RIP)))
        .unwrap();
    assert_eq!(field[1..], code);
}

#[test]
fn npt_requires_host_paging_and_valid_pat() {
    for (at, value) in [(PAT, 2), (NESTED_CR3, 1 << 50)] {
        let mut host = Host::with_bytes(Mode::Protected, VMMCALL);
        host.enable_npt(NPT);
        host.put(at, value);
        assert_eq!(host.run(), EXIT_INVALID);
    }
}

/// Restarts a spinning host so that it executes VMRUN again. Unlike `run_again`, this avoids
/// `set_state`, which would flush the TLB.
fn reenter_guest(host: &mut Host) -> u64 {
    let mut registers = host.guest.cpu.registers();
    registers.rip = CODE;
    host.guest.cpu.set_registers(&registers);
    assert_eq!(host.guest.run_for(100), ExitReason::Deadline);
    assert!(!host.guest.cpu.nested().is_in_guest());
    host.get(EXIT_CODE)
}

#[test]
fn asid_keeps_translations_until_flushed() {
    let endless = assembled(64, CODE, |a| {
        a.mov(rax, VMCB).unwrap();
        a.db(VMRUN).unwrap();
        a.db(&[0xeb, 0xfe]).unwrap();
    });
    for translated in [None, Some(0)] {
        let mut host = Host::new(Mode::Protected, access_page);
        host.guest.cpu.jit_mut().set_threshold(translated);
        host.enable_npt(NPT);
        host.guest.load(PAGE, VMMCALL);
        host.guest.load(OTHER_FRAME, VMMCALL);
        host.guest.load(PAGE + 4, &[1]);
        host.guest.load(OTHER_FRAME + 4, &[2]);
        let sees = |host: &mut Host, asid: u64, root: u64, control: u64| {
            host.put(ASID, asid | control << 32);
            host.put(NESTED_CR3, root);
            host.put(RIP, GUEST_CODE);
            host.put(EXIT_CODE, 0);
            host.guest.load(PAGE + 4, &[1]);
            host.guest.load(OTHER_FRAME + 4, &[2]);
            assert_eq!(reenter_guest(host), EXIT_VMMCALL);
            // Return 1 if the guest wrote to `PAGE`, or 2 if it wrote to `OTHER_FRAME`.
            let written = host.guest.read_u32(PAGE);
            if host.guest.read_u32(PAGE + 4) == written {
                1
            } else {
                2
            }
        };
        host.guest.load(CODE, &endless);
        assert_eq!(reenter_guest(&mut host), EXIT_VMMCALL);
        host.enable_npt(OTHER_NPT);
        host.map(OTHER_NPT, PAGE, OTHER_FRAME | 7);
        assert_eq!(sees(&mut host, 1, NPT, 0), 1);
        assert_eq!(sees(&mut host, 2, OTHER_NPT, 0), 2);
        // Changes of the tables take effect only after a flush.
        host.map(NPT, PAGE, OTHER_FRAME | 7);
        host.map(OTHER_NPT, PAGE, PAGE | 7);
        assert_eq!(sees(&mut host, 1, NPT, 0), 1);
        assert_eq!(sees(&mut host, 2, OTHER_NPT, 0), 2);
        assert_eq!(sees(&mut host, 1, NPT, 3), 2, "flush of this ASID");
        assert_eq!(sees(&mut host, 2, OTHER_NPT, 0), 2);
        assert_eq!(sees(&mut host, 2, OTHER_NPT, 1), 1, "flush of all");
        assert_eq!(TLB_CONTROL, ASID + 4);
    }
}

/// The nested walk settings to test: unmeasured, and each measurement policy.
const WALKS: [Option<NestedWalks>; 3] = [
    None,
    Some(NestedWalks::TwoDimensional),
    Some(NestedWalks::Composed),
];

impl Host {
    fn measure(&mut self, walks: Option<NestedWalks>) {
        if let Some(policy) = walks {
            self.guest.cpu.nested_mut().measure_walks(policy);
        }
    }
}

#[test]
fn composed_tables_match_nested_walk() {
    let outcomes = WALKS.map(|walks| {
        let mut host = Host::new(Mode::Protected, access_page);
        host.measure(walks);
        host.enable_npt(NPT);
        host.map(NPT, PAGE, OTHER_FRAME | 7);
        host.guest.load(OTHER_FRAME, VMMCALL);
        assert_eq!(host.run(), EXIT_VMMCALL, "{walks:?}");
        // Unmap the page, make it read-only, and then make it writable, flushing each time. The
        // first two cases cause nested page faults.
        let mut exits = Vec::new();
        for entry in [0, OTHER_FRAME | 5, OTHER_FRAME | 7] {
            host.map(NPT, PAGE, entry);
            host.put(ASID, 1 | 3 << 32);
            host.put(RIP, GUEST_CODE);
            let exit = host.run_again();
            exits.push([exit, host.get(INFO_1), host.get(INFO_2)]);
        }
        assert_eq!(exits[0], [NPF, 1 << 32 | 4, PAGE]);
        assert_eq!(exits[1], [NPF, 1 << 32 | 7, PAGE + 4]);
        assert_eq!(exits[2][0], EXIT_VMMCALL);
        let memory: Vec<_> = (0..512).map(|n| host.guest.read_u64(NPT + n * 8)).collect();
        (exits, memory, host.entry(PAGE), host.guest.cpu.state())
    });
    assert_eq!(outcomes[0], outcomes[1]);
    assert_eq!(outcomes[0], outcomes[2]);
}

#[test]
fn nested_walk_counters_count_entry_reads() {
    let [direct, composed] = [NestedWalks::TwoDimensional, NestedWalks::Composed].map(|policy| {
        let mut host = Host::new(Mode::Protected, access_page);
        host.measure(Some(policy));
        host.enable_npt(NPT);
        host.guest.load(PAGE, VMMCALL);
        assert_eq!(host.run(), EXIT_VMMCALL);
        host.guest.cpu.nested().walk_counters().unwrap()
    });
    // Guest paging is off, so each walk reads four nested page table entries. Locating those four
    // tables and the final page takes three reads each in the outermost (L0) tables.
    assert!(direct.walks >= 2, "{direct:?}");
    assert_eq!(direct.references, 4 * direct.walks);
    assert_eq!(direct.references_below, 15 * direct.walks);
    assert_eq!((direct.fills, direct.fill_references), (0, 0));
    assert_eq!(composed.walks, direct.walks);
    assert_eq!(composed.references_below, 0);
    // The composed table is filled three times, for the code page, the data read and the data
    // write. Each fill takes 19 reads. The fills also set six accessed or dirty flags, at three
    // more reads each.
    assert_eq!(composed.fills, 3);
    assert_eq!(composed.fill_references, 3 * 19 + 6 * 3);
}

#[test]
fn virtual_vmload_and_vmsave_use_gpas() {
    const VIRTUALIZED: u64 = 0x0b8;
    const STAR: u64 = 0x600;
    let mut host = Host::new(Mode::Long, |a| {
        a.mov(rax, PAGE).unwrap();
        a.db(&[0x0f, 0x01, 0xda]).unwrap(); // vmload
        a.db(&[0x0f, 0x01, 0xdb]).unwrap(); // vmsave
        a.db(VMMCALL).unwrap();
    });
    host.enable_npt(NPT);
    host.map(NPT, PAGE, OTHER_FRAME | 7);
    host.guest.load(OTHER_FRAME + STAR, &[1]);
    host.guest.load(PAGE + STAR, &[2]);
    host.put(VIRTUALIZED, 2);
    assert_eq!(host.run(), EXIT_VMMCALL);
    assert_eq!(host.guest.cpu.state()[Msr::Star], 1);
    assert_eq!(host.entry(PAGE), OTHER_FRAME | 7 | ACCESSED | DIRTY);
    // If the page is read-only, the guest exits to the host.
    host.map(NPT, PAGE, OTHER_FRAME | 1 | USER);
    host.put(RIP, GUEST_CODE);
    assert_eq!(host.run_again(), NPF);
    assert_eq!([host.get(INFO_1), host.get(INFO_2)], [1 << 32 | 7, PAGE]);
}

#[test]
fn init_leaves_guest_mode_and_flushes_tlb() {
    let page = u32::try_from(PAGE).unwrap();
    let mut host = Host::with_bytes(Mode::Long, &[0xeb, 0xfe]);
    // The host reads the page before it enters its guest, and afterwards.
    let code = assembled(64, CODE, |a| {
        a.mov(edi, page).unwrap();
        a.mov(ebx, dword_ptr(rdi)).unwrap();
        a.mov(rax, VMCB).unwrap();
        a.db(VMRUN).unwrap();
        a.mov(ebx, dword_ptr(rdi)).unwrap();
        a.hlt().unwrap();
    });
    host.guest.load(CODE, &code);
    host.guest.load(PAGE, &[1]);
    host.guest.load(OTHER_FRAME, &[2]);
    let start = host.guest.cpu.state();
    assert_eq!(host.guest.run_for(50), ExitReason::Deadline);
    assert!(host.guest.cpu.nested().is_in_guest());
    host.guest.cpu.vmm_mut().init();
    assert!(!host.guest.cpu.nested().is_in_guest());
    // Restart the host with `PAGE` mapped to `OTHER_FRAME`, and with a guest that exits
    // immediately. The host must see the new mapping.
    for n in 0..512u64 {
        let gpa = if n << 12 == PAGE {
            OTHER_FRAME
        } else {
            n << 12
        };
        host.guest.load(0x10_3000 + 8 * n, &(gpa | 7).to_le_bytes());
    }
    host.guest.load(0x10_2000, &0x10_3007u64.to_le_bytes());
    host.guest.load(GUEST_CODE, VMMCALL);
    host.guest.cpu.memory_written(GUEST_CODE, 3);
    host.guest.cpu.set_state(&start);
    assert_eq!((host.run(), host.guest.gpr(3)), (EXIT_VMMCALL, 2));
}

#[test]
fn npt_covers_physical_address_width() {
    const FAR: u64 = 1 << 51;
    let writes = |a: &mut CodeAssembler| {
        a.mov(dword_ptr(PAGE), 5).unwrap();
        a.db(VMMCALL).unwrap();
    };
    // The expected fault has the P, W/R, U/S and RSVD bits set.
    let reserved = 1 << 32 | 0xf;
    for walks in WALKS {
        for (bits, exit, written) in [
            (40, [NPF, reserved], None),
            (51, [NPF, reserved], None),
            (52, [EXIT_VMMCALL, 0], Some((FAR, 5))),
        ] {
            let mut host = Host::new(Mode::Protected, writes);
            let cpuid = Cpuid::new(Vendor::Amd, Features::ALL, 1_000_000_000).with_svm();
            host.guest = host
                .guest
                .with_cpuid(cpuid.with_physical_bits(bits).unwrap());
            host.measure(walks);
            host.enable_npt(NPT);
            host.map(NPT, PAGE, FAR | 7);
            assert_eq!(
                [host.run(), host.get(INFO_1)],
                exit,
                "{bits} bits, {walks:?}"
            );
            assert_eq!(host.guest.platform.mmio, Vec::from_iter(written));
        }
    }
}

#[test]
fn nested_fault_on_final_gpa_still_updates_guest_pte() {
    let mut host = Host::new(Mode::Long, |a| {
        a.mov(byte_ptr(0x20_0000), 1).unwrap();
    });
    host.enable_npt(NPT);
    let next = |table| host.guest.read_u64(table) & !0xfff;
    let (entry, large_page) = (next(next(0x10_0000)) + 8, 0x4000_0000 | 0x87);
    host.guest.load_words(entry, 8, &[large_page]);
    assert_eq!((host.run(), host.get(INFO_2)), (NPF, 0x4000_0000));
    assert_eq!(host.guest.read_u64(entry), large_page | ACCESSED | DIRTY);
}
