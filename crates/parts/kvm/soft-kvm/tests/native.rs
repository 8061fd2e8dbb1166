//! Native execution of user-mode code between exits to the VMM.

use std::process::Command;
use std::{env, process};

use kvm_bindings::{kvm_segment, kvm_userspace_memory_region};
use kvm_ioctls::{Kvm, VcpuExit};
use soft_kvm as _;
use vm_memory::{
    Bytes, FileOffset, GuestAddress, GuestMemoryBackend, GuestMemoryMmap, GuestRegionMmap,
    MmapRegion,
};

use crate::server;

const THRESHOLD_VARIABLE: &str = "SOFT_KVM_NATIVE";
/// Selects guest memory in a file: `shared`, or `snapshot` for a private mapping.
const MEMORY_VARIABLE: &str = "SOFT_KVM_TEST_MEMORY";
const SIZE: usize = 2 << 20;
const TABLES: u64 = 0x1000;
const KERNEL: u64 = 0x1_0000;
const PROGRAM: u64 = 0x2_0000;

/// mov dx, 0x3f8; out dx, al; mov rcx, r8; mov r11, 2; sysretq
const KERNEL_CODE: &[u8] = &[
    0x66, 0xba, 0xf8, 0x03, 0xee, 0x4c, 0x89, 0xc1, 0x49, 0xc7, 0xc3, 2, 0, 0, 0, 0x48, 0x0f, 0x07,
];
/// again: lea r8, [rip - 7]; inc rbx; imul eax, ebx, 7; syscall
const PROGRAM_CODE: &[u8] = &[
    0x4c, 0x8d, 0x05, 0xf9, 0xff, 0xff, 0xff, 0x48, 0xff, 0xc3, 0x6b, 0xc3, 0x07, 0x0f, 0x05,
];

fn segment(selector: u16, type_: u8, is_code: bool) -> kvm_segment {
    kvm_segment {
        base: 0,
        limit: u32::MAX,
        selector,
        type_,
        present: 1,
        dpl: (selector & 3) as u8,
        db: (!is_code).into(),
        s: 1,
        l: is_code.into(),
        g: 1,
        ..kvm_segment::default()
    }
}

/// Whether the process that executes the guest has a child, such as a stub process.
fn has_child() -> bool {
    let parents = if server::is_child() {
        server::vm_processes()
    } else {
        vec![process::id().to_string()]
    };
    parents
        .iter()
        .any(|parent| !server::children(parent).is_empty())
}

fn allocate() -> GuestMemoryMmap {
    let flags = match env::var(MEMORY_VARIABLE).as_deref() {
        Ok("shared") => libc::MAP_SHARED,
        Ok("snapshot") => libc::MAP_PRIVATE,
        _ => return GuestMemoryMmap::from_ranges(&[(GuestAddress(0), SIZE)]).unwrap(),
    };
    // SAFETY: the name is a C string.
    let file = crate::api::file_from_new_fd(unsafe {
        libc::memfd_create(c"ram".as_ptr(), libc::MFD_CLOEXEC)
    });
    file.set_len(2 * SIZE as u64).unwrap();
    let region = MmapRegion::build(
        Some(FileOffset::new(file, 0x3000)),
        SIZE,
        libc::PROT_READ | libc::PROT_WRITE,
        flags,
    );
    GuestMemoryMmap::from_regions(vec![
        GuestRegionMmap::new(region.unwrap(), GuestAddress(0)).unwrap(),
    ])
    .unwrap()
}

#[test]
fn user_code_resumes_after_syscall() {
    expect(PROGRAM_CODE, &[7, 14, 21]);
}

/// The guest's XCR0 enables only the x87 state, while the host's also enables at least SSE and AVX.
#[test]
fn user_code_xsavec_respects_guest_xcr0() {
    // Guests have XSAVE only on a host with AVX2.
    test_support::require!("avx2", is_x86_feature_detected!("avx2"));
    // xsavec [rsp + 64]; xsavec [rbp + 64]
    let saves: [&[u8]; 2] = [&[0x0f, 0xc7, 0x64, 0x24, 0x40], &[0x0f, 0xc7, 0x65, 0x40]];
    for save in saves {
        // again: lea r8, [rip - 7]; mov esp, 0x30000; mov ebp, esp; mov al, 0xff; xor edx, edx
        let before = b"\x4c\x8d\x05\xf9\xff\xff\xff\xbc\0\0\x03\0\x89\xe5\xb0\xff\x31\xd2";
        // mov al, [rsp + 64 + 520], the components in the header; syscall
        let after = b"\x8a\x84\x24\x48\x02\0\0\x0f\x05";
        expect(&[before, save, after].concat(), &[1, 1, 1]);
    }
}

/// The second case puts XGETBV into the program's page. On hosts with protection keys, the program
/// then runs from a masked copy of that page, which must also reflect the VMM's writes.
#[test]
fn user_code_sees_code_written_by_vmm() {
    const FACTOR: GuestAddress = GuestAddress(PROGRAM + 12);
    // xor ecx, ecx; xgetbv; ret
    for unused in [&b""[..], b"\x31\xc9\x0f\x01\xd0\xc3"] {
        let program = [PROGRAM_CODE, &[0x90; 100], unused].concat();
        expect_with(&program, &[7, 2 * 8, 3 * 9], |memory| {
            let factor: u8 = memory.read_obj(FACTOR).unwrap();
            memory.write_obj(factor + 1, FACTOR).unwrap();
        });
    }
}

fn expect(program: &[u8], results: &[u8]) {
    // A program that links the library installs the logger.
    let _ = env_logger::builder().parse_filters("warn").try_init();
    expect_with(program, results, |_| {});
}

/// Runs a user-mode `program`, and checks its `results`. The program passes each result to the
/// guest kernel in a system call, and the kernel writes it to a port.
fn expect_with(program: &[u8], results: &[u8], after_exit: fn(&GuestMemoryMmap)) {
    let memory = allocate();
    let write = |at, bytes: &[u8]| memory.write_slice(bytes, GuestAddress(at)).unwrap();
    // Identity-map all memory, with user access.
    for (table, entry) in (0..).zip([TABLES + 0x1000, TABLES + 0x2000, 1 << 7]) {
        write(TABLES + table * 0x1000, &(entry | 7_u64).to_le_bytes());
    }
    write(KERNEL, KERNEL_CODE);
    write(PROGRAM, program);
    let kvm = Kvm::new().unwrap();
    let vm = kvm.create_vm().unwrap();
    let host = memory.get_host_address(GuestAddress(0)).unwrap();
    let region = kvm_userspace_memory_region {
        slot: 0,
        flags: 0,
        guest_phys_addr: 0,
        memory_size: SIZE as u64,
        userspace_addr: host as u64,
    };
    // SAFETY: the memory outlives the VM.
    unsafe { vm.set_user_memory_region(region) }.unwrap();
    let mut vcpu = vm.create_vcpu(0).unwrap();
    let mut sregs = vcpu.get_sregs().unwrap();
    (sregs.cr0, sregs.cr3, sregs.cr4, sregs.efer) = (0x8000_0033, TABLES, 0x4_0620, 0x501);
    (sregs.cs, sregs.ss) = (segment(0x33, 11, true), segment(0x2b, 3, false));
    for data in [&mut sregs.ds, &mut sregs.es, &mut sregs.fs, &mut sregs.gs] {
        *data = kvm_segment {
            unusable: 1,
            ..kvm_segment::default()
        };
    }
    vcpu.set_sregs(&sregs).unwrap();
    let mut registers = vcpu.get_regs().unwrap();
    (registers.rip, registers.rflags, registers.rbx) = (PROGRAM, 2, 0);
    vcpu.set_regs(&registers).unwrap();
    let msr = |index, data| kvm_bindings::kvm_msr_entry {
        index,
        data,
        ..Default::default()
    };
    // LSTAR and STAR: the SYSCALL entry point, and the selectors for SYSCALL and SYSRET.
    let msrs = [
        msr(0xc000_0082, KERNEL),
        msr(0xc000_0081, 0x0023_0010 << 32),
    ];
    let msrs = kvm_bindings::Msrs::from_entries(&msrs).unwrap();
    assert_eq!(vcpu.set_msrs(&msrs).unwrap(), 2);
    for &result in results {
        match vcpu.run().unwrap() {
            VcpuExit::IoOut(0x3f8, &[byte]) => assert_eq!(byte, result),
            other => panic!("not a result: {other:?}"),
        }
        after_exit(&memory);
    }
    if env::var(THRESHOLD_VARIABLE).as_deref() == Ok("0") {
        assert!(has_child(), "the program was translated");
    }
}

#[test]
fn programs_run_natively() {
    let probe = native_programs::stubs::Stub::new(&[]).map(drop);
    test_support::require!("native-execution", probe);
    for memory in ["anonymous", "shared"] {
        let output = linked_test_command(memory).output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(
            output.status.success() && text.contains("3 passed"),
            "{memory}: {text}"
        );
    }
}

fn linked_test_command(memory: &str) -> Command {
    let mut command = Command::new(env::current_exe().unwrap());
    command
        .args(["native::user_code_", "--test-threads=1"])
        .env(THRESHOLD_VARIABLE, "0")
        .env("SOFT_KVM", "soft")
        .env(MEMORY_VARIABLE, memory);
    command
}

fn server_test_command(memory: &str) -> Command {
    let mut command = server::tests("native::user_code_resumes");
    command
        .env(THRESHOLD_VARIABLE, "0")
        .env(MEMORY_VARIABLE, memory);
    command
}

#[test]
fn programs_run_natively_in_the_sandbox() {
    test_support::require!(
        "native-execution",
        native_programs::stubs::Stub::new(&[]).map(drop)
    );
    test_support::require!("kvm-server", server::probe());
    // SAFETY: this query of the version accesses no memory.
    let landlock = unsafe { libc::syscall(libc::SYS_landlock_create_ruleset, 0_u64, 0_u64, 1_u64) };
    test_support::require!("landlock", landlock > 0);
    for memory in ["anonymous", "shared", "snapshot"] {
        assert_eq!(server::assert_passes(&mut server_test_command(memory)), "");
    }
}

#[test]
fn reason_for_disabling_native_execution_is_printed_once() {
    let check = |command: &mut Command, reason: &str| {
        let errors = server::errors(&command.output().unwrap());
        assert!(
            errors.matches("native execution is off").count() == 1 && errors.contains(reason),
            "{errors}"
        );
    };
    check(&mut linked_test_command("snapshot"), "cannot map guest RAM");
    test_support::require!("kvm-server", server::probe());
    check(
        server::deny(
            &mut server_test_command("anonymous"),
            libc::SYS_landlock_create_ruleset,
        ),
        "needs Landlock",
    );
}
