//! Code that was executed too rarely to be translated is dropped after a while.

use crate::common::Guest;
use iced_x86::code_asm::*;
use x86_dbt::ExitReason;

const FAR_ADDRESS: u64 = 0x4_0000;

#[test]
#[ignore = "system test"]
fn cold_code_is_not_cached_or_write_protected() {
    assert_cold_code_is_dropped(140_000);
}

#[test]
fn cold_code_is_dropped_sooner_during_boot() {
    assert_cold_code_is_dropped(20_000);
}

/// Runs `jumps` blocks that each consist of one JMP. There must be enough blocks for the earliest
/// ones to go through two eviction sweeps.
fn assert_cold_code_is_dropped(jumps: usize) {
    let mut guest = Guest::long_mode(|a| {
        a.xor(eax, eax).unwrap();
        a.xor(edx, edx).unwrap();
        a.mov(ecx, 2).unwrap();
        a.mov(edi, u32::try_from(FAR_ADDRESS).unwrap()).unwrap();
        a.jmp(rdi).unwrap();
    });
    // The code is `inc rax`, a long series of `jmp +0`, and then
    // `mov byte [rdi + 2], 0xc2; dec ecx; jz 1f; jmp rdi; 1: hlt`. The store turns the first
    // instruction into `inc rdx`.
    let mut code = vec![0x48, 0xff, 0xc0];
    code.extend([0xeb, 0].repeat(jumps));
    code.extend([0xc6, 0x47, 2, 0xc2, 0xff, 0xc9, 0x74, 2, 0xff, 0xe7, 0xf4]);
    guest.load(FAR_ADDRESS, &code);
    assert_eq!(guest.run(), ExitReason::Halt);
    assert_eq!((guest.gpr(0), guest.gpr(2)), (1, 1));
    let stats = guest.cpu.counters();
    assert_eq!(stats.traced_writes, 0);
    assert!(stats.blocks_decoded > jumps as u64 * 3 / 2, "{stats:?}");
}

#[test]
fn mid_block_exit_avoids_extra_decoding() {
    let run = |translate, budget| {
        let mut guest = Guest::long_mode(|a| {
            let mut again = a.create_label();
            a.mov(ecx, 1000).unwrap();
            a.set_label(&mut again).unwrap();
            for _ in 0..20 {
                a.add(rax, rcx).unwrap();
                a.ror(rax, 9).unwrap();
            }
            a.dec(ecx).unwrap();
            a.jne(again).unwrap();
            a.hlt().unwrap();
        });
        guest.cpu.jit_mut().set_threshold(translate);
        while guest.run_for(budget) == ExitReason::Deadline {}
        (guest.cpu.registers(), guest.cpu.counters().blocks_decoded)
    };
    for translate in [None, Some(0)] {
        let (registers, blocks) = run(translate, u64::MAX);
        // With a budget of 43, successive runs end at different instructions of the loop.
        assert_eq!(run(translate, 43), (registers, blocks), "{translate:?}");
    }
}
