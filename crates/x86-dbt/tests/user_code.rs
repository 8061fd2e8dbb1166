//! Tests the interface for running user-mode code natively. Covers where runs stop, which state is
//! handed over, and which invalidations are reported.

use crate::common::{CODE, Guest, assembled};
use iced_x86::code_asm::*;
use x86_dbt::internal::native::{UserStops, UserUnfit};
use x86_dbt::{ExitReason, Msr};

const ROOT: u64 = 0x10_0000;
const KERNEL: u64 = 0x3000;
const USER: u64 = 0x5000;

/// Creates a guest whose kernel starts user code at `USER`. On each system call, the kernel flushes
/// one page, increments RBX and returns.
fn guest() -> Guest {
    let mut guest = Guest::long_mode(|a| {
        a.mov(rcx, USER).unwrap();
        a.mov(r11d, 0x202).unwrap();
        a.sysretq().unwrap();
    });
    let kernel = assembled(64, KERNEL, |a| {
        a.invlpg(byte_ptr(0x7000)).unwrap();
        a.inc(rbx).unwrap();
        a.sysretq().unwrap();
    });
    guest.load(KERNEL, &kernel);
    let user = assembled(64, USER, |a| {
        let mut top = a.create_label();
        a.set_label(&mut top).unwrap();
        a.inc(rax).unwrap();
        a.syscall().unwrap();
        a.jmp(top).unwrap();
    });
    guest.load(USER, &user);
    let mut state = guest.cpu.state();
    assert_eq!(state.registers.rip, CODE);
    // With this STAR value, SYSCALL loads CS = 08h, and SYSRET loads CS = 33h and SS = 2Bh.
    state[Msr::Star] = 0x23 << 48 | 0x08 << 32;
    state[Msr::Lstar] = KERNEL;
    for segment in [0, 3, 4, 5] {
        state.segments[segment].selector = 0;
    }
    guest.cpu.set_state(&state);
    guest
}

#[test]
fn run_stops_on_entry_to_user_mode() {
    for translate in [None, Some(1)] {
        let mut guest = guest();
        guest.cpu.jit_mut().set_threshold(translate);
        guest
            .cpu
            .native_mut()
            .set_address_spaces(UserStops::In(vec![ROOT]));
        assert_eq!(guest.cpu.native().context(), Err(UserUnfit::Busy));
        for iteration in 0..50 {
            assert_eq!(guest.run_for(1_000), ExitReason::UserMode);
            let begun = u64::from(iteration > 0);
            assert_eq!(
                guest.cpu.native().initial_user_instructions(),
                (begun, true),
                "SYSCALL alone"
            );
            let mut context = guest.cpu.native().context().unwrap();
            let expected = if iteration == 0 { USER } else { USER + 5 };
            assert_eq!(context.registers.rip, expected);
            // Pretend that native execution added 10 to RAX and stopped at the SYSCALL.
            context.registers.gpr[0] += 10;
            context.registers.rip = USER + 3;
            context.fs_base = 0x1234;
            guest.cpu.native_mut().set_context(&context);
        }
        assert_eq!((guest.gpr(0), guest.gpr(3)), (500, 49));
        assert_eq!(guest.cpu.state().segments[4].base, 0x1234);
        let changes = guest.cpu.native_mut().take_changes();
        assert_eq!(changes.pages, [0x7000; 49]);
        assert!(changes.code.contains(&USER) && !changes.everything);
        guest
            .cpu
            .native_mut()
            .set_address_spaces(UserStops::In(vec![0x5000]));
        assert_eq!(
            guest.run_for(1_000),
            ExitReason::Deadline,
            "another program's"
        );
    }
}

#[test]
fn user_entries_match_page_tables() {
    let mut guest = guest();
    let mut entries = [0; 512];
    guest.cpu.native().page_table_entries(0x1234, &mut entries);
    // The 2 MiB page is reported as 4 KiB entries that are present, writable, user-accessible and
    // not yet accessed.
    assert_eq!((entries[0], entries[511]), (7, 0x1f_f007));
    assert!(guest.cpu.native_mut().touch_page(0x1234, false, false));
    guest.cpu.native().page_table_entries(0x1234, &mut entries);
    assert_eq!(entries[5], 0x5027, "accessed");
    assert!(guest.cpu.native_mut().touch_page(0x1234, true, false));
    guest.cpu.native().page_table_entries(0x1234, &mut entries);
    assert_eq!(entries[5], 0x5067, "and dirty");
    assert!(!guest.cpu.native_mut().touch_page(0x20_0000, false, false));
    assert!(!guest.cpu.native_mut().touch_page(1 << 47, false, false));
    guest
        .cpu
        .native()
        .page_table_entries(0x20_0000, &mut entries);
    assert_eq!(entries, [0; 512]);
    // Switch to 4 KiB pages under a read-only directory entry. Page 1 is accessible only to the
    // kernel.
    guest.load(0x10_2000, &0x10_3005u64.to_le_bytes());
    for (page, flags) in [(0, 7_u64), (1, 3), (2, 1 << 63 | 0x25)] {
        let entry = page << 12 | flags;
        guest.load(0x10_3000 + page * 8, &entry.to_le_bytes());
    }
    guest.cpu.native().page_table_entries(0, &mut entries);
    assert_eq!(entries[..4], [5, 0, 1 << 63 | 0x2025, 0]);
}

#[test]
fn page_table_entries_split_1_gib_page() {
    let guest = guest();
    // The entry has the PAT bit (bit 12) set, which must not be treated as an address bit.
    guest.load_words(0x10_1008, 8, &[1 << 63 | 0x8000_10e5]);
    let mut entries = [0; 512];
    guest
        .cpu
        .native()
        .page_table_entries(0x4061_2345, &mut entries);
    assert_eq!(entries[1], 1 << 63 | 0x8060_1065);
}

#[test]
fn watchpoint_prevents_native_execution() {
    use x86_dbt::debug::{WatchKind, WatchedAddress, Watchpoint};

    let mut guest = guest();
    let spaces = UserStops::In(vec![ROOT]);
    guest.cpu.native_mut().set_address_spaces(spaces);
    assert_eq!(guest.run_for(1_000), ExitReason::UserMode);
    let watchpoint = Watchpoint {
        start: WatchedAddress::Linear(0x7000),
        length: 8,
        kind: WatchKind::Write,
    };
    guest.cpu.debug_mut().add_watchpoint(watchpoint);
    let refusal = guest.cpu.native().context().err();
    assert_eq!(refusal, Some(UserUnfit::Debugging));
    guest.cpu.debug_mut().remove_watchpoint(&watchpoint);
    assert!(guest.cpu.native().context().is_ok());
}
