//! Tests SYSCALL and SYSRET, which translated code executes without calling the interpreter. All
//! behaviour that depends on the privilege level must still match the interpreter.

mod guest;
mod random;

use iced_x86::code_asm::*;
use x86_dbt::debug::StopReason;
use x86_dbt::internal::native::UserStops;
use x86_dbt::{ExitReason, Msr, Segment};

use self::guest::*;
use crate::common::CODE;
use crate::saved::random::Recorder;

#[test]
fn syscalls_avoid_interpreter() {
    let (guest, counters) = compare(&|| guest(&call, &prepare_sysret));
    assert!(guest.cpu.profile().system_calls() > 100);
    assert!(counters.simulated < 30, "{counters:?}");
}

#[test]
fn pending_interrupt_follows_sysret() {
    let guest = || {
        guest(
            &|a| {
                a.syscall().unwrap();
                a.nop().unwrap();
            },
            &|a| a.nop().unwrap(),
        )
    };
    compare(&guest);
    // Each iteration takes 8 instructions, and the sixth is SYSRET. The interrupt arrives in the
    // kernel at tick 403 and is delivered after SYSRET at tick 406. Two instructions later, the
    // handler has recorded the interrupted address in R14.
    let mut guest = guest();
    guest.cpu.jit_mut().set_threshold(Some(1));
    let mut platform = Recorder::new(50 * 8 + 3);
    for (ticks, interrupted_rip) in [(405, 0), (408, USER + CODE + 2)] {
        while guest.cpu.ticks() < ticks {
            let left = ticks - guest.cpu.ticks();
            guest.cpu.resume(&mut platform, left);
        }
        assert_eq!(guest.gpr(14), interrupted_rip.rotate_left(7));
    }
}

#[test]
fn sysret_loads_trapping_flags() {
    for flag in [TF, AC, TF | DF] {
        let (guest, _) = compare(&|| {
            let mut guest = guest(&call, &|a| a.or(r11, flag).unwrap());
            let mut state = guest.cpu.state();
            // Enables alignment checks.
            state.cr0 |= 1 << 18;
            guest.cpu.set_state(&state);
            guest
        });
        let traps = guest.cpu.counters().exceptions;
        assert_eq!(traps[1] > 10, flag & TF != 0, "{traps:?}");
    }
}

#[test]
fn syscall_applies_fmask() {
    const CHECKED_FLAGS: u64 = 0x602;
    for mask in [0, 0x200, 0x400, 0xd5, 0x800, 0x4_0000] {
        let (guest, counters) = compare(&|| {
            let mut guest = guest(
                &|a| {
                    a.std().unwrap();
                    a.mov(eax, 0x7fff_ffff).unwrap();
                    a.add(eax, eax).unwrap();
                    call(a);
                },
                &|a| {
                    a.pushfq().unwrap();
                    a.pop(r13).unwrap();
                    prepare_sysret(a);
                },
            );
            let mut state = guest.cpu.state();
            state[Msr::Fmask] = mask;
            guest.cpu.set_state(&state);
            guest
        });
        assert_eq!(
            guest.gpr(13) & CHECKED_FLAGS,
            CHECKED_FLAGS & !mask,
            "{mask:#x}"
        );
        assert!(counters.simulated < 30, "{counters:?}");
    }
}

#[test]
fn sysret_returns_to_compatibility_mode() {
    let (guest, _) = compare(&|| {
        guest(&call, &|a| {
            prepare_sysret(a);
            a.mov(r12, rcx).unwrap();
            a.mov(ecx, u32::try_from(USER + CODE_32).unwrap()).unwrap();
            a.mov(rsp, qword_ptr(SAVED_STACK)).unwrap();
            a.sysret().unwrap();
        })
    });
    assert!(guest.cpu.profile().system_calls() > 50);
}

#[test]
fn page_permissions_follow_ring_change() {
    // The kernel revokes user access to the second page and then touches the page itself. The next
    // access from user mode must still fault.
    let (guest, _) = compare(&|| {
        guest(
            &|a| {
                a.syscall().unwrap();
                a.add(qword_ptr(PAGES + 0x1008), rdi).unwrap();
                a.mov(rax, qword_ptr(PAGES + 0x1008)).unwrap();
                mix(a, rax);
            },
            &|a| {
                a.add(rdi, qword_ptr(PAGES + 0x1008)).unwrap();
                a.and(qword_ptr(TABLE + 8), !4).unwrap();
                a.invlpg(byte_ptr(PAGES + 0x1000)).unwrap();
                a.inc(qword_ptr(PAGES + 0x1008)).unwrap();
            },
        )
    });
    assert!(guest.cpu.counters().exceptions[14] > 50);
}

#[test]
fn tlb_refill_uses_current_ring() {
    // Pages this far apart map to the same two-way TLB set.
    const SET_STRIDE: u64 = 16 << 20;
    let (guest, counters) = compare(&|| {
        let sum = |a: &mut CodeAssembler| {
            for page in 0..4 {
                a.add(rdi, qword_ptr(USER + 0xf000 + page * SET_STRIDE))
                    .unwrap();
            }
        };
        let guest = guest(
            &|a| {
                a.syscall().unwrap();
                sum(a);
            },
            &sum,
        );
        for page in 1..4 {
            let entry = 0x10_2008 + page * (SET_STRIDE >> 21) * 8;
            guest.load(entry, &0x87u64.to_le_bytes());
        }
        guest.load(0xf000, &3u64.to_le_bytes());
        guest
    });
    assert!(guest.cpu.profile().system_calls() > 100);
    assert!(counters.simulated < 60, "{counters:?}");
}

#[test]
fn cr4_tsd_faults_user_rdtsc() {
    let (guest, _) = compare(&|| {
        let mut guest = guest(
            &|a| {
                a.syscall().unwrap();
                a.rdtsc().unwrap();
                // The #GP handler skips only the first byte of RDTSC. The second byte and this CMC
                // then decode as `xor ebp, esi`.
                a.cmc().unwrap();
                mix(a, rax);
            },
            &|a| {
                a.rdtsc().unwrap();
                mix(a, rax);
                // This instruction forces a call to the interpreter.
                a.mov(rax, cr2).unwrap();
            },
        );
        let mut state = guest.cpu.state();
        state.cr4 |= 4;
        guest.cpu.set_state(&state);
        guest
    });
    assert!(guest.cpu.counters().exceptions[13] > 50);
}

#[test]
fn syscall_requires_efer_sce() {
    for translate in [None, Some(0)] {
        let mut guest = guest(&call, &prepare_sysret);
        run(&mut guest, translate, u64::MAX, &[u64::MAX], 2000);
        assert_eq!(guest.cpu.counters().exceptions[6], 0);
        let mut state = guest.cpu.state();
        state.efer &= !1;
        guest.cpu.set_state(&state);
        run(&mut guest, translate, u64::MAX, &[u64::MAX], 4000);
        assert_eq!(guest.cpu.counters().exceptions[6], 1);
        assert!(guest.cpu.profile().system_calls() > 100);
    }
}

#[test]
fn ring_change_stops_work_in_translated_code() {
    let mut guest = guest(&call, &prepare_sysret);
    guest.cpu.jit_mut().set_threshold(Some(1));
    assert_eq!(guest.run_for(2000), ExitReason::Deadline);
    guest.cpu.debug_mut().catch_system_calls(true);
    let call = StopReason::SystemCall { vector: None };
    assert_eq!(guest.run(), ExitReason::Debug(call));
    guest.cpu.debug_mut().catch_system_calls(false);
    assert_eq!(guest.run_for(2000), ExitReason::Deadline);
    guest.cpu.native_mut().set_address_spaces(UserStops::Always);
    for _ in 0..3 {
        let start = guest.cpu.ticks();
        assert_eq!(guest.run_for(2000), ExitReason::UserMode);
        assert!(guest.cpu.ticks() < start + 100);
    }
}

#[test]
fn sysret_to_address_zero_faults() {
    // Start in the kernel, so that SYSRET is translated before any user code. Page 0 is accessible
    // only to the kernel.
    let run = |translate| {
        let mut guest = guest(&call, &|a| a.xor(ecx, ecx).unwrap());
        let mut state = guest.cpu.state();
        state.cpl = 0;
        state.segments = [Segment::flat(0x10, 0xc000); 6];
        state.segments[1] = Segment::flat(0x08, 0xa008);
        state.registers.rip = KERNEL;
        guest.cpu.set_state(&state);
        guest.cpu.jit_mut().set_threshold(translate);
        guest.run_for(100);
        assert!(guest.cpu.counters().exceptions[14] > 5);
        guest.cpu.save()
    };
    assert!(run(None) == run(Some(0)));
}
