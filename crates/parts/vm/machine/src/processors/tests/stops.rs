//! Debug stops in the middle of a time slice.

use super::*;

/// A guest that ends slices in every way: PAUSE, HLT, a timer and IPIs.
pub(super) fn busy_machine() -> Machine {
    let first = assemble_code(64, BSP_ENTRY, |a| {
        set_up(a);
        start_aps(a);
        // A periodic timer that fires every 5,000 bus ticks.
        asm!(a;
            mov(dword_ptr(rdi + 0x3e0), 0xb);
            mov(dword_ptr(rdi + 0x320), 0x2_0041);
            mov(dword_ptr(rdi + 0x380), 5_000); sti());
        let (mut round, mut done) = (a.create_label(), a.create_label());
        asm!(a; set_label(&mut round); cmp(qword_ptr(WORDS + 64), 1_000_000); jae(done));
        send(a, 1, 0x4042);
        asm!(a; pause(); nop(); nop(); pause(); jmp(round); set_label(&mut done));
        asm!(a; mov(dword_ptr(rdi + 0x380), 0));
        end(a);
    });
    let others = assemble_code(64, AP_ENTRY, |a| {
        set_up(a);
        let (mut round, mut count) = (a.create_label(), a.create_label());
        asm!(a; set_label(&mut round); sti(); hlt(); mov(ecx, 777); set_label(&mut count));
        a.lock().inc(qword_ptr(WORDS)).unwrap();
        asm!(a; dec(ecx); jnz(count); jmp(round));
    });
    let machine = Machine::new(3, &first, &others);
    install_handlers(&machine.ram, &[0x41, 0x42]);
    machine
}

#[test]
fn stopping_within_a_time_slice_does_not_change_execution() {
    let mut whole = busy_machine();
    assert!(whole.engine.run_for(&mut whole.board, 400_000).is_none());
    let end = (whole.engine.ticks(), whole.board.now());
    assert!(whole.read_shared_word(0) > 10_000 && whole.read_shared_word(8) > 10);

    for seed in 1..=20_u64 {
        let mut sliced = busy_machine();
        let mut random = seed;
        while sliced.engine.ticks() < end.0 {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            let step_target = (sliced.engine.ticks() + 1 + (random >> 33) % 3_000).min(end.0);
            let stop = sliced
                .engine
                .run_to(&mut sliced.board, (step_target, 0), true);
            assert_eq!(
                (stop, sliced.engine.ticks()),
                (None, step_target),
                "seed {seed}"
            );
        }
        // Finish the current round, as the reference run did.
        let stop = sliced.engine.run_to(&mut sliced.board, end, false);
        assert_eq!(stop, None);
        assert_eq!(sliced.board.now(), end.1, "seed {seed}");
        assert!(sliced.states() == whole.states(), "seed {seed}");
        assert_eq!(sliced.read_shared_word(0), whole.read_shared_word(0));
    }
}
