use iced_x86::IcedError;
use iced_x86::code_asm::*;
use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use x86_dbt::{Cpuid, Features, Ram, Segment, Vendor};

use super::*;

const CODE: u64 = 0x1_0000;
const CF: u64 = 1 << 0;
const AF: u64 = 1 << 4;
const OF: u64 = 1 << 11;

/// A user-mode CPU about to execute `code` at [`CODE`], with 2 MiB of identity-mapped memory.
fn processor(code: &[u8]) -> Cpu {
    const TABLES: u64 = 0x1000;
    const PRESENT_WRITE_USER: u64 = 7;
    const LARGE: u64 = 1 << 7;
    let memory = GuestMemoryMmap::<()>::from_ranges(&[(GuestAddress(0), 2 << 20)]).unwrap();
    memory.write_slice(code, GuestAddress(CODE)).unwrap();
    let entries = [
        (TABLES, TABLES + 0x1000),
        (TABLES + 0x1000, TABLES + 0x2000),
        (TABLES + 0x2000, LARGE),
    ];
    for (at, entry) in entries {
        memory
            .write_obj(entry | PRESENT_WRITE_USER, GuestAddress(at))
            .unwrap();
    }
    let cpuid = Cpuid::new(Vendor::Amd, Features::ALL, 1_000_000_000);
    let mut cpu = Cpu::new(cpuid, Ram::new(memory).unwrap()).unwrap();
    let mut state = cpu.state();
    (state.cr0, state.cr3, state.cr4, state.efer) = (0x8000_0011, TABLES, 0x620, 0x501);
    state.cpl = 3;
    for (segment, (selector, attributes)) in (state.segments.iter_mut()).zip([
        (0, 0),
        (0x33, 0xa0fb),
        (0x2b, 0xc0f3),
        (0, 0),
        (0, 0),
        (0, 0),
    ]) {
        *segment = Segment {
            selector,
            attributes,
            base: 0,
            limit: u32::MAX,
        };
    }
    (state.registers.rip, state.registers.rflags) = (CODE, 2);
    cpu.set_state(&state);
    cpu
}

/// Checks `program` against a simulated native run that ends with `flags` inverted.
fn check_with_flipped_flags(
    program: fn(&mut CodeAssembler) -> Result<(), IcedError>,
    flags: u64,
) -> Checks {
    let mut a = CodeAssembler::new(64).unwrap();
    program(&mut a).unwrap();
    let length = a.instructions().len() as u64;
    a.ud2().unwrap();
    let cpu = &mut processor(&a.assemble(CODE).unwrap());

    let mut check = Checker::new(1);
    let user = cpu.native().context().unwrap();
    let start = check.begin_run(cpu, &user).unwrap();
    cpu.resume(&mut Isolated, length);
    let mut native = cpu.native().context().unwrap();
    native.registers.rflags ^= flags;
    cpu.native_mut().set_context(&native);
    check.compare(cpu, &start, StubExit::Exception { vector: 6 });
    check.found
}

#[test]
fn checker_ignores_flag_differences_only_for_undefined_flags() {
    let shift = |a: &mut CodeAssembler| {
        a.mov(eax, 9)?;
        a.shr(eax, 2)?;
        a.mov(ecx, 1)
    };
    let by_one = |a: &mut CodeAssembler| {
        a.mov(ecx, 33)?;
        a.shr(eax, cl)
    };
    let by_none = |a: &mut CodeAssembler| {
        a.mov(ecx, 32)?;
        a.add(eax, 1)?;
        a.shr(eax, cl)
    };
    let division = |a: &mut CodeAssembler| {
        a.mov(ecx, 7)?;
        a.xor(edx, edx)?;
        a.div(ecx)?;
        a.stc()
    };
    let long_ago = |a: &mut CodeAssembler| {
        a.imul_2(eax, eax)?;
        (0..100).try_for_each(|_| a.mov(ecx, 1))
    };
    let same = [
        (check_with_flipped_flags(shift, 0), "nothing differs"),
        (check_with_flipped_flags(shift, AF | OF), "a shift by 2"),
        (check_with_flipped_flags(by_one, AF), "one by 1"),
        (check_with_flipped_flags(division, AF | OF), "a division"),
        (
            check_with_flipped_flags(long_ago, AF),
            "a product 100 instructions ago",
        ),
    ];
    for (found, what) in same {
        assert_eq!((found.same, found.different), (1, 0), "{what}: {found:?}");
    }
    let different = [
        (check_with_flipped_flags(shift, CF), "the bit shifted out"),
        (
            check_with_flipped_flags(by_one, OF),
            "defined after a shift by 1",
        ),
        (
            check_with_flipped_flags(by_none, AF),
            "the sum's, as a shift by 0 leaves it",
        ),
        (
            check_with_flipped_flags(division, CF),
            "set after the division",
        ),
        (
            check_with_flipped_flags(long_ago, CF),
            "the product's overflow",
        ),
    ];
    for (found, what) in different {
        assert_eq!((found.same, found.different), (0, 1), "{what}: {found:?}");
        assert!(found.differences[0].contains("rflags"), "{found:?}");
    }
}
