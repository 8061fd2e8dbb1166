//! Two vCPUs that write to the same byte, with and without a lock.

use std::sync::Arc;

use iced_x86::code_asm::*;
use machine::Machine;
use machine::boot::StartState;
use machine::kernel::{allocate_ram, write_boot_tables};
use race_finder::{Certainty, Fault, Finding, Kernel, ScheduleOutcome, Search};
use vm_memory::{Bytes, GuestAddress};

const CODE: u64 = 0x2_0000;
const MODULE: u64 = 0x2_1000;
/// The addresses of the second vCPU's entry point and of its endless loop. The loop's code decodes
/// the same in 16-bit and 64-bit mode.
const AP_ENTRY: u64 = 0x8000;
const AP_CODE: u64 = 0x3000;
/// The shared byte.
const SHARED: u64 = 0x7000;

/// Searches for a race while one vCPU runs `work` in a loop and a second vCPU increments the shared
/// byte.
fn search(work: impl Fn(&mut CodeAssembler)) -> Option<Finding> {
    let ram = allocate_ram(2 << 20).unwrap();
    write_boot_tables(&ram).unwrap();
    let assemble_at = |at: u64, make: &dyn Fn(&mut CodeAssembler)| {
        let mut code = CodeAssembler::new(64).unwrap();
        make(&mut code);
        ram.write_slice(&code.assemble(at).unwrap(), GuestAddress(at))
            .unwrap();
    };
    assemble_at(CODE, &|a| {
        a.mov(rsp, 0x7_0000_u64).unwrap();
        a.mov(edi, 0xfee0_0300_u32).unwrap();
        // Sends INIT and a start-up IPI to all other vCPUs.
        a.mov(dword_ptr(rdi), 0xc_4500).unwrap();
        a.mov(dword_ptr(rdi), 0xc_4608).unwrap();
        a.jmp(MODULE).unwrap();
    });
    assemble_at(MODULE, &|a| {
        let mut again = a.create_label();
        a.set_label(&mut again).unwrap();
        work(a);
        a.jmp(again).unwrap();
    });
    // The second vCPU's entry code: `mov di, 0x7000; mov bx, di; jmp 0:0x3000`.
    let start = [0xbf, 0, 0x70, 0x89, 0xfb, 0xea, 0, 0x30, 0, 0];
    ram.write_slice(&start, GuestAddress(AP_ENTRY)).unwrap();
    // The second vCPU runs `add al, 1; mov [bx], al` in an endless loop.
    let other = [4, 1, 0x88, 7, 0xeb, 0xfa];
    ram.write_slice(&other, GuestAddress(AP_CODE)).unwrap();
    let symbols = format!("{MODULE:x} t work [one]\n{AP_CODE:x} t add [other]\n");
    let kernel = Kernel::new(&symbols, None)
        .unwrap()
        .watching(["one", "other"]);
    let mut machine = Machine::loaded(ram, StartState::linux_64(CODE))
        .processors(2)
        .build()
        .unwrap();
    let mut search = Search::new(Arc::new(kernel), &mut machine, 0, 1).unwrap();
    search.set_data_races(true);
    (0..40).find_map(|_| match search.next(&mut machine, &mut ()).unwrap() {
        ScheduleOutcome::Found(found) => Some(found.finding),
        ScheduleOutcome::Nothing => None,
    })
}

#[test]
fn lost_update_is_detected() {
    let finding = search(|a| {
        a.mov(al, byte_ptr(SHARED)).unwrap();
        a.add(al, 16).unwrap();
        a.mov(byte_ptr(SHARED), al).unwrap();
    });
    let finding = finding.expect("nothing keeps them apart");
    assert_eq!(finding.certainty, Certainty::Likely);
    assert!(
        matches!(
            finding.fault,
            Fault::DataRace {
                start: SHARED,
                length: 1,
                ..
            }
        ),
        "{finding:x?}"
    );
    let other = finding.origin.expect("there are two").1[0];
    let both = [finding.stack[0], other];
    assert!(both.iter().any(|at| (MODULE..MODULE + 64).contains(at)));
    assert!(both.iter().any(|at| (AP_CODE..AP_CODE + 64).contains(at)));
}

#[test]
fn atomic_and_unshared_accesses_do_not_race() {
    let atomic = search(|a| a.lock().add(byte_ptr(SHARED), 16).unwrap());
    assert_eq!(atomic, None);
    let own = search(|a| a.add(byte_ptr(SHARED + 8), 16).unwrap());
    assert_eq!(own, None);
}
