//! Tests execute-only mappings, which the program can run but not read.

use super::*;

program!(reads_itself: "int3" "mov rax, [rbx + 8]" "mov cl, [rip]" "syscall");

#[test]
fn execute_only_page_stays_unreadable_after_a_breakpoint() {
    const AT: u64 = 0x40_0000;
    let memory = File::from(memfd_create("memory", MemfdFlags::CLOEXEC).unwrap());
    memory.write_all_at(reads_itself(), 0).unwrap();
    let mut stub = test_support::require!("native-execution", Stub::new(&[memory.as_fd()]));
    stub.map_execute_only(AT, 4096, (0, 0)).unwrap();
    stub.publish([1, 42, 3, 4]);
    let mut context = Context {
        rip: AT,
        ..Context::default()
    };
    context.gpr[3] = Stub::PUBLISHED;
    let mut enter = |context: &mut Context| stub.enter(context, Duration::from_secs(60)).unwrap();
    assert_eq!(
        (enter(&mut context), context.rip),
        (Exit::Exception { vector: 3 }, AT)
    );

    context.rip += 1;
    let has_faulted =
        matches!(enter(&mut context), Exit::PageFault { address, .. } if address == AT + 11);
    let has_keys = std::fs::read_to_string("/proc/cpuinfo")
        .unwrap()
        .contains(" ospke");
    assert_eq!((has_faulted, context.gpr[0]), (has_keys, 42));
}
