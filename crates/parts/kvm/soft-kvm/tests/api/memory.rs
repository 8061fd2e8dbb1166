//! Guest memory follows the VMM's mappings, and the dirty log misses no page.

use std::os::unix::fs::MetadataExt;

use super::*;

fn reader() -> (Vm, Vcpu) {
    let vm = Vm::new(code!("2: mov rax, [0x200000]; out 1, al; jmp 2b"));
    vm.ram.set(DATA, 77);
    let mut vcpu = vm.vcpu(0);
    assert_eq!(vcpu.result(), 77);
    (vm, vcpu)
}

fn discard(memory: Memory, offset: usize) {
    // SAFETY: the test owns this mapping.
    check_libc_result(unsafe {
        libc::madvise(memory.pointer_at(offset), 4096, libc::MADV_DONTNEED)
    })
    .unwrap();
}

#[test]
fn discarded_page_reads_as_zeros() {
    let (vm, mut vcpu) = reader();
    vm.ram.set(DATA + 4096, 5);
    discard(vm.ram, DATA);
    assert_eq!((vcpu.result(), vm.ram.get(DATA + 4096)), (0, 5));
}

#[test]
fn discard_is_not_lost_while_another_thread_changes_mapping() {
    for _ in 0..20 {
        let vm = Vm::new(&[]);
        let ram = vm.ram;
        ram.load(MIB, &vec![1; 3 * MIB]);
        // Call `mprotect` concurrently. Like `fork`, it makes soft-kvm copy the guest memory.
        let protector = thread::spawn(move || {
            // SAFETY: the test owns this mapping.
            check_libc_result(unsafe {
                libc::mprotect(ram.pointer_at(0), ram.length, READ_WRITE | libc::PROT_EXEC)
            })
        });
        while !protector.is_finished() {
            ram.set(DATA, 77);
            discard(ram, DATA);
            assert_eq!(ram.get(DATA), 0);
        }
        assert_eq!(protector.join().unwrap(), Ok(0));
    }
}

#[test]
fn fork_copies_memory_but_not_vm() {
    let (vm, mut vcpu) = reader();
    // SAFETY: the child takes no lock of another thread.
    let child = unsafe { libc::fork() };
    if child == 0 {
        let is_right = vm.ram.get(DATA) == 77 && vcpu.run() == Err(libc::EIO);
        vm.ram.set(DATA, 2);
        // SAFETY: the call has no preconditions.
        unsafe { libc::_exit((!is_right).into()) };
    }
    let mut status = -1;
    // SAFETY: the call writes to `status`.
    unsafe { libc::waitpid(child, &raw mut status, 0) };
    assert_eq!((status, vcpu.result()), (0, 77));
}

#[test]
fn compute_bound_guest_program_sees_memory_remapped_by_vmm() {
    let vm = Vm::new(code!(
        "3: mov ecx, 70000000; 2: dec ecx; jnz 2b",
        "mov rax, [0x200000]; mov [0x200008], rax; out 1, al; jmp 3b"
    ));
    let mut vcpu = vm.vcpu(0);
    // Use Linux's segment selectors, so that the program can run natively.
    let changed = vcpu.change_sregs(|sregs| {
        (
            sregs.cs.selector,
            sregs.ss.selector,
            sregs.cs.dpl,
            sregs.ss.dpl,
        ) = (0x33, 0x2b, 3, 3);
    });
    changed.unwrap();
    // Set CR4.OSXSAVE, which native execution requires on hosts with XSAVE.
    let _ = vcpu.change_sregs(|sregs| sregs.cr4 |= 1 << 18);
    for value in [1, 2] {
        vm.ram.set(DATA, value);
        assert_eq!((vcpu.result(), vm.ram.get(DATA + 8)), (value, value));
        Memory::map(vm.ram.pointer_at(DATA), MIB, libc::MAP_FIXED);
    }
}

#[test]
fn mremap_moves_content_between_guest_addresses() {
    let (vm, mut vcpu) = reader();
    vm.ram.set(MIB, 9);
    let flags = libc::MREMAP_MAYMOVE | libc::MREMAP_FIXED | libc::MREMAP_DONTUNMAP;
    // SAFETY: the test owns this mapping.
    unsafe {
        libc::mremap(
            vm.ram.pointer_at(MIB),
            4096,
            4096,
            flags,
            vm.ram.pointer_at::<u8>(DATA),
        )
    };
    assert_eq!((vcpu.result(), vm.ram.get(MIB)), (9, 0));
}

#[test]
fn unmapped_memory_is_freed() {
    let (vm, more) = (Vm::new(&[]), Memory::new(96 * MIB));
    vm.set_slot(1, 64 * MIB, more, 0).unwrap();
    (0..more.length)
        .step_by(4096)
        .for_each(|offset| more.set(offset, 1));
    vm.set_slot(1, 64 * MIB, Memory { length: 0, ..more }, 0)
        .unwrap();
    // SAFETY: the test owns this mapping.
    unsafe { libc::munmap(more.pointer_at(0), more.length) };
    let files = std::fs::read_dir("/proc/self/fd")
        .unwrap()
        .flat_map(|entry| entry?.path().metadata());
    let blocks = files
        .filter(|file| file.nlink() == 0)
        .map(|file| file.blocks());
    assert!(blocks.max().unwrap_or(0) * 512 < more.length as u64);
}

#[test]
fn protected_memory_is_efault_until_it_is_accessible() {
    for protection in [libc::PROT_READ, libc::PROT_NONE] {
        let vm = Vm::new(code!(
            "add qword ptr [0x200000], 2; mov rax, [0x200000]; out 1, al"
        ));
        let mut vcpu = vm.vcpu(0);
        vm.ram.set(DATA, 40);
        // SAFETY: the test owns this mapping.
        let protect =
            |protection| unsafe { libc::mprotect(vm.ram.pointer_at(DATA), 4096, protection) };
        protect(protection);
        assert_eq!([vcpu.run(), vcpu.run()], [Err(libc::EFAULT); 2]);
        protect(READ_WRITE);
        assert_eq!(vcpu.result(), 42);
    }
}

#[test]
fn userfaultfd_fills_discarded_page() {
    const USER_MODE_ONLY: c_int = 1;
    let (vm, mut vcpu) = reader();
    // SAFETY: the call has no preconditions.
    let fd = unsafe { libc::syscall(libc::SYS_userfaultfd, libc::O_CLOEXEC | USER_MODE_ONLY) };
    test_support::require!("userfaultfd", fd >= 0);
    let file = file_from_new_fd(fd.try_into().unwrap());
    let control = |code, words: &mut [usize]| {
        // SAFETY: each call below passes the structure that its request expects.
        check_libc_result(unsafe { libc::ioctl(file.as_raw_fd(), code, words.as_mut_ptr()) })
    };
    let page = Memory::new(4096);
    page.set(0, 123);
    let copy = |to| {
        control(
            0xc028_aa03,
            &mut [vm.ram.start + to, page.start, 4096, 0, 0],
        )
    };
    discard(vm.ram, DATA);
    control(0xc018_aa3f, &mut [0xaa, 0, 0]).unwrap();
    control(0xc020_aa00, &mut [vm.ram.start, vm.ram.length, 1, 0]).unwrap();
    assert_eq!([copy(DATA), copy(CODE)], [Ok(0), Err(libc::EEXIST)]);
    assert_eq!(vcpu.result(), 123);
}

#[test]
fn dirty_log_is_complete_while_slots_change() {
    const PAGES: usize = 2048;
    let vm = Vm::new(code!(
        "2: mov byte ptr [rdi], 1; mov ecx, 20000; 3: dec ecx; jnz 3b",
        "add rdi, 4096; dec esi; jnz 2b; out 1, al"
    ));
    let (logged, other) = (Memory::new(PAGES * 4096), Memory::new(4096));
    vm.set_slot(1, 64 * MIB, logged, KVM_MEM_LOG_DIRTY_PAGES)
        .unwrap();
    let threads = [0, 1].map(|id| {
        let (mut vcpu, rsi) = (vm.vcpu(id), PAGES as u64 / 2);
        vcpu.0
            .set_regs(&kvm_regs {
                rsi,
                rdi: (64 << 20) + id * rsi * 4096,
                ..vcpu.regs()
            })
            .unwrap();
        thread::spawn(move || vcpu.run())
    });
    let mut all = [0; PAGES / 64];
    for length in [4096, 0].into_iter().cycle() {
        let is_last = threads.iter().all(thread::JoinHandle::is_finished);
        vm.set_slot(2, 32 * MIB, Memory { length, ..other }, 0)
            .unwrap();
        let log = vm.fd.get_dirty_log(1, logged.length).unwrap();
        all.iter_mut().zip(log).for_each(|(all, new)| *all |= new);
        if is_last {
            break;
        }
        thread::yield_now();
    }
    assert_eq!(all, [u64::MAX; PAGES / 64]);
}

#[test]
fn code_written_by_vmm_replaces_translated_code() {
    // Vary the number of code pages, which determines how soft-kvm detects the change.
    for (pages, sets_registers) in [(1, false), (9, false), (9, true)] {
        let vm = Vm::new(code!(
            "2: mov esi, 0x200000; call rsi; out 1, al; cpuid; jmp 2b"
        ));
        vm.ram.load(DATA, &vec![0x90; pages * 4096]);
        let mut vcpu = vm.vcpu(0);
        for value in 1..4 {
            // mov eax, value; ret
            vm.ram
                .load(DATA + pages * 4096, &[0xb8, value, 0, 0, 0, 0xc3]);
            if sets_registers {
                vcpu.jump(CODE);
            }
            assert_eq!(vcpu.result(), u64::from(value));
        }
    }
}
