//! Tests the preemption timer, interrupt windows and the virtual APIC (Intel SDM volume 3, 25.5 and
//! 29).

use super::*;

const VIRTUAL_APIC: u64 = 0x4_0000;
const APIC_ACCESS: u64 = 0x4_1000;
const POSTED: u64 = 0x4_2040;

#[test]
fn preemption_timer_counts_every_32_tsc_ticks() {
    for translated in [None, Some(0)] {
        // INC EBX in an endless loop.
        let mut host = Host::with_bytes(Mode::Long, &[0xff, 0xc3, 0xeb, 0xfc]);
        host.guest.cpu.jit_mut().set_threshold(translated);
        host.add(PIN, 1 << 6);
        host.put(0x482e, 100);
        // The first run ends when the timer expires. The VM exit happens at the start of the second
        // run.
        host.load_table(WRITES, host.writes.clone());
        assert_eq!(host.guest.run(), ExitReason::Deadline);
        assert_eq!(host.run(), Some(52));
        // The TSC advances by one per instruction, and the timer's first tick may come after fewer
        // than 32.
        let executed = 2 * host.guest.gpr(3);
        assert!((99 * 32..=100 * 32).contains(&executed), "{executed}");
    }
}

#[test]
fn window_and_mtf_exits_report_exact_rip() {
    for (control, reason, executed) in [(1 << 22, 8, 0), (1 << 27, 37, 1), (1 << 2, 7, 3)] {
        // NOP; STI; NOP; NOP; HLT
        let mut host = Host::with_bytes(Mode::Long, &[0x90, 0xfb, 0x90, 0x90, 0xf4]);
        host.add(PIN, 0x28);
        host.add(PROCESSOR, control);
        assert_eq!(
            (host.run(), host.get(RIP)),
            (Some(reason), GUEST_CODE + executed)
        );
    }
}

fn with_virtual_apic(secondary: u64, code: &dyn Fn(&mut CodeAssembler)) -> Host {
    let mut host = Host::new(Mode::Long, |a| {
        code(a);
        a.db(VMCALL).unwrap();
    });
    host.add(PIN, 1);
    host.add(PROCESSOR, 1 << 21 | 1 << 28);
    host.add(SECONDARY, secondary);
    host.put(0x2012, VIRTUAL_APIC);
    host.put(0x2014, APIC_ACCESS);
    host
}

#[test]
fn apic_accesses_are_virtualized_or_exit() {
    // `expected` holds the exit reason, the exit qualification, and either the value read or the
    // register's contents after the write.
    for (secondary, offset, written, expected) in [
        (0x001, 0x080, None, [EXIT_VMCALL, 0, 0x55]),
        (0x001, 0x084, None, [44, 0x84, 0]),
        (0x001, 0x030, None, [44, 0x30, 0]),
        (0x101, 0x030, None, [EXIT_VMCALL, 0, 0x55]),
        (0x101, 0x390, None, [44, 0x390, 0]),
        (0x001, 0x080, Some(0x130), [EXIT_VMCALL, 0, 0x30]),
        (0x001, 0x080, Some(0x2f), [43, 0, 0x2f]),
        (0x001, 0x0b0, Some(1), [44, 0x10b0, 0x55]),
        (0x101, 0x0b0, Some(1), [56, 0xb0, 1]),
        (0x201, 0x0b0, Some(1), [EXIT_VMCALL, 0, 0]),
        (
            0x101,
            0x310,
            Some(0x1234_5678),
            [EXIT_VMCALL, 0, 0x1200_0000],
        ),
        (0x201, 0x300, Some(0x4_0041), [EXIT_VMCALL, 0, 0x4_0041]),
        (0x101, 0x300, Some(0x4_0041), [56, 0x300, 0x4_0041]),
        (0x201, 0x300, Some(0x4_0001), [56, 0x300, 0x4_0001]),
        (0x201, 0x300, Some(0x41), [56, 0x300, 0x41]),
    ] {
        let register = dword_ptr(APIC_ACCESS + offset);
        let mut host = with_virtual_apic(secondary, &|a| match written {
            Some(value) => a.mov(register, value).unwrap(),
            None => a.mov(ebx, register).unwrap(),
        });
        host.put(0x401c, 3);
        for at in [0x80, offset] {
            host.guest.load(VIRTUAL_APIC + at, &[0x55]);
        }
        let reason = host.run().unwrap();
        let value = match written {
            Some(_) => host.guest.read_u64(VIRTUAL_APIC + offset),
            None => host.guest.gpr(3),
        };
        assert_eq!(
            [reason, host.get(QUALIFICATION), value],
            expected,
            "{secondary:#x} {offset:#x}"
        );
    }
}

#[test]
fn posted_and_self_interrupts_arrive_by_priority() {
    let write_msr = |a: &mut CodeAssembler, index: u32, value: u32| {
        a.mov(ecx, index).unwrap();
        a.mov(eax, value).unwrap();
        a.wrmsr().unwrap();
    };
    let mut host = with_virtual_apic(0x310, &|a| {
        write_msr(a, 0x808, 0x40);
        write_msr(a, 0x83f, 0x65);
        a.sti().unwrap();
        a.nop().unwrap();
        // Log a zero byte as a marker. Interrupts that the TPR was blocking appear after it.
        a.shl(rbx, 8).unwrap();
        write_msr(a, 0x808, 0x12);
    });
    // The handler appends PPR to a log in RBX.
    let handler = assembled(64, 0x5000, |a| {
        a.mov(ecx, 0x80a).unwrap();
        a.rdmsr().unwrap();
        a.shl(rbx, 8).unwrap();
        a.or(rbx, rax).unwrap();
        write_msr(a, 0x80b, 0);
        a.iretq().unwrap();
    });
    host.guest.load(0x5000, &handler);
    host.guest.load_words(GDT + 16, 8, &[0x00cf_9300_0000_ffff]);
    for vector in [0x43, 0x65, 0xa7] {
        host.guest
            .load_words(IDT + 16 * vector, 2, &[0x5000, 8, 0x8e00]);
    }
    host.writes.extend([
        (0x6816, GDT),
        (0x4810, 23),
        (0x6818, IDT),
        (IDT_LIMIT, 0xfff),
    ]);
    // Post vectors 22h, 43h and A7h, and request an exit on the EOI for 43h.
    host.guest
        .load_words(POSTED, 4, &[0, 1 << 2, 1 << 3, 0, 0, 1 << 7, 0, 0, 3]);
    host.writes
        .extend([(2, 0xf2), (0x2016, POSTED), (0x201e, 1 << 3)]);
    host.add(PIN, 1 << 7);
    host.add(EXIT_CONTROLS, 1 << 15);
    host.guest.platform.vector = Some(0xf2);
    assert_eq!((host.run(), host.get(QUALIFICATION)), (Some(45), 0x43));
    assert_eq!(host.guest.gpr(3), 0xa060_0040);
    assert_eq!(host.guest.read_words(POSTED, 8), [0, 0, 0, 0, 2]);
    assert_eq!(
        host.guest.platform.mmio,
        [(0xb0, 0)],
        "EOI of the notification"
    );
    let ppr_isr_irr = [0xa0, 0x120, 0x210].map(|at| host.guest.read_u32(VIRTUAL_APIC + at));
    assert_eq!(ppr_isr_irr, [0x12, 0, 1 << 2]);
}

#[test]
fn apic_write_completes_before_other_exits() {
    const TIMER: &[(u64, u64)] = &[(PIN, 1 << 6), (0x482e, 100)];
    const MONITOR_TRAP: &[(u64, u64)] = &[(PROCESSOR, 1 << 27)];
    const SINGLE_STEP: &[(u64, u64)] = &[(RFLAGS, 1 << 8), (EXCEPTIONS, 2)];
    let (mut found, mut expected) = (Vec::new(), Vec::new());
    for (fields, reason) in [(TIMER, 52), (MONITOR_TRAP, 37), (SINGLE_STEP, 0)] {
        // A self-IPI sets a bit in IRR. Another IPI, or a TPR below the threshold, exits.
        for (secondary, offset, value, outcome) in [
            (0x201, 0x300, 0x4_0041, (reason, 2)),
            (0x201, 0x300, 0x41, (56, 0)),
            (0x001, 0x080, 0x20, (43, 0)),
        ] {
            let register = dword_ptr(APIC_ACCESS + offset);
            let mut host = with_virtual_apic(secondary, &|a| a.mov(register, value).unwrap());
            host.put(0x401c, 3);
            host.guest.load(VIRTUAL_APIC + 0x80, &[0x30]);
            for &(field, bits) in fields {
                host.add(field, bits);
            }
            if fields == TIMER {
                // Stop after the write, and let the timer expire at that instruction boundary.
                host.load_table(WRITES, host.writes.clone());
                while host.guest.cpu.registers().rip <= GUEST_CODE {
                    let Guest { cpu, platform, .. } = &mut host.guest;
                    assert_eq!(cpu.debug_mut().step(platform), None);
                }
                let mut saved = host.guest.cpu.save();
                saved.ticks += 100 * 32;
                host.guest.cpu.restore(&saved).unwrap();
            }
            let reason = host.run().unwrap();
            found.push((reason, host.guest.read_u32(VIRTUAL_APIC + 0x220)));
            expected.push(outcome);
        }
    }
    assert_eq!(found, expected);
}

#[test]
fn interrupts_posted_by_another_thread_are_not_lost() {
    use std::sync::atomic::{AtomicU32, Ordering};
    use vm_memory::{GuestAddress, GuestMemoryBackend, VolatileMemory};

    // An endless loop with interrupts disabled, so that all vectors stay in IRR.
    let mut host = with_virtual_apic(0x310, &|a| a.db(&[0xeb, 0xfe]).unwrap());
    host.writes.extend([(2, 0xf2), (0x2016, POSTED)]);
    host.add(PIN, 1 << 7);
    host.add(EXIT_CONTROLS, 1 << 15);
    host.load_table(WRITES, host.writes.clone());
    let guest = &mut host.guest;
    guest.platform.deadline = u64::MAX;
    guest.run_for(1_000);
    let memory = guest.memory.clone();
    let post_all = || {
        let requests = memory.get_slice(GuestAddress(POSTED), 32).unwrap();
        for index in 0..256 {
            let word: &AtomicU32 = requests.get_atomic_ref(index % 8 * 4).unwrap();
            word.fetch_or(1 << (index / 8), Ordering::SeqCst);
            (0..200).for_each(|_| std::hint::spin_loop());
        }
    };
    for round in 0..200 {
        guest.load(VIRTUAL_APIC + 0x200, &[0; 0x80]);
        std::thread::scope(|scope| {
            let (sender, mut is_last) = (scope.spawn(post_all), false);
            while !is_last {
                is_last = sender.is_finished();
                guest.platform.vector = Some(0xf2);
                guest.run_for(1);
            }
        });
        let irr = (0..8).map(|word| guest.read_u32(VIRTUAL_APIC + 0x200 + 16 * word));
        assert_eq!(irr.map(u32::count_ones).sum::<u32>(), 256, "round {round}");
    }
}

/// Intel SDM volume 3, 29.4.3.1 and 29.4.3.2.
#[test]
fn unaligned_apic_write_keeps_its_offset() {
    // Without APIC-register virtualization (0x100), the access exits before it writes.
    for (secondary, offset, exit, register) in [
        (0x001, 0x081, (44, 0x1081), 0),
        (0x201, 0x0b1, (44, 0x10b1), 0),
        (0x301, 0x081, (56, 0x081), 0x4100),
        (0x301, 0x0b2, (56, 0x0b2), 0x41_0000),
        (0x301, 0x303, (56, 0x303), 0x4100_0000),
        (0x301, 0x312, (EXIT_VMCALL, 0), 0),
        (0x301, 0x313, (EXIT_VMCALL, 0), 0x4100_0000),
    ] {
        let mut host = with_virtual_apic(secondary, &|a| {
            a.mov(byte_ptr(APIC_ACCESS + offset), 0x41).unwrap();
            a.vmcall().unwrap();
        });
        let found = (host.run().unwrap(), host.get(QUALIFICATION));
        let written = host.guest.read_u32(VIRTUAL_APIC + (offset & !0xf));
        assert_eq!((found, written), (exit, register), "{offset:#x}");
    }
}

/// Intel SDM volume 3, 29.4.2 and 29.4.3.1.
#[test]
fn apic_access_beyond_register_exits() {
    const CONTENTS: u64 = 0x1122_3344_5566_7788;
    for (offset, size) in [(0xd0, 8), (0x300, 8), (0xd1, 4), (0x312, 4), (0x313, 2)] {
        for is_write in [false, true] {
            let operand = ptr(APIC_ACCESS + offset);
            let mut host = with_virtual_apic(0x301, &|a| match (size, is_write) {
                (2, false) => a.mov(bx, operand).unwrap(),
                (4, false) => a.mov(ebx, operand).unwrap(),
                (_, false) => a.mov(rbx, operand).unwrap(),
                (2, true) => a.mov(operand, bx).unwrap(),
                (4, true) => a.mov(operand, ebx).unwrap(),
                (_, true) => a.mov(operand, rbx).unwrap(),
            });
            host.guest
                .load(VIRTUAL_APIC + offset, &CONTENTS.to_le_bytes());
            assert_eq!(
                (host.run(), host.get(QUALIFICATION), host.get(RIP)),
                (Some(44), offset | u64::from(is_write) << 12, GUEST_CODE)
            );
            assert_eq!(host.guest.read_u64(VIRTUAL_APIC + offset), CONTENTS);
        }
    }
}
