//! PIO and MMIO exits, and ioctls issued during them. The tests use unmodified `kvm-ioctls`, and
//! must also pass on the host's KVM.

use std::sync::mpsc;
use std::time::Duration;

use crate::guest::{CODE, Guest};

#[test]
fn registers_are_unchanged_until_read_completes() {
    // in al, dx; hlt
    let mut guest = Guest::new(&[0xec, 0xf4]);
    assert_eq!(guest.complete_read(&[0x55]), 0x3f8);
    assert_eq!((guest.rip(), guest.rax()), (CODE, 1));
    guest.vcpu.set_kvm_immediate_exit(1);
    assert_eq!(guest.vcpu.run().unwrap_err().errno(), 4, "EINTR");
    assert_eq!((guest.rip(), guest.rax()), (CODE + 1, 0x55));
    guest.vcpu.set_kvm_immediate_exit(0);
    guest.expect_halt();
}

#[test]
fn setting_rip_cancels_pending_read() {
    // in al, dx; hlt; mov al, 0x77; hlt
    let mut guest = Guest::new(&[0xec, 0xf4, 0xb0, 0x77, 0xf4]);
    guest.complete_read(&[0x55]);
    let mut registers = guest.vcpu.get_regs().unwrap();
    registers.rip = CODE + 2;
    guest.vcpu.set_regs(&registers).unwrap();
    guest.expect_halt();
    assert_eq!((guest.rip(), guest.rax()), (CODE + 5, 0x77));
}

#[test]
fn vcpu_can_close_during_pending_read() {
    for _ in 0..50 {
        let mut guest = Guest::new(&[0xec, 0xf4]);
        guest.complete_read(&[0]);
        drop(guest.vcpu);
        drop((guest.vm, guest.memory));
    }
}

#[test]
fn each_access_of_instruction_is_made_once() {
    // xchg [0x8000], al; hlt
    let mut guest = Guest::new(&[0x86, 0x06, 0x00, 0x80, 0xf4]);
    assert_eq!(guest.complete_read(&[0x42]), 0x8000);
    assert_eq!(guest.expect_write(), (0x8000, vec![1]));
    guest.expect_halt();
    assert_eq!(guest.rax(), 0x42);

    // mov si, 0x8000; mov di, 0x9000; mov cx, 3; rep movsb; hlt
    let code = [
        0xbe, 0x00, 0x80, 0xbf, 0x00, 0x90, 0xb9, 0x03, 0x00, 0xf3, 0xa4, 0xf4,
    ];
    let mut guest = Guest::new(&code);
    for byte in 0..3 {
        assert_eq!(guest.complete_read(&[10 + byte]), 0x8000 + u64::from(byte));
        let written = (0x9000 + u64::from(byte), vec![10 + byte]);
        assert_eq!(guest.expect_write(), written);
    }
    guest.expect_halt();
}

#[test]
fn read_across_two_pages_has_two_exits() {
    // mov eax, [0x8ffe]; hlt
    let mut guest = Guest::new(&[0x66, 0xa1, 0xfe, 0x8f, 0xf4]);
    assert_eq!(guest.complete_read(&[0x11, 0x22]), 0x8ffe);
    assert_eq!(guest.complete_read(&[0x33, 0x44]), 0x9000);
    guest.expect_halt();
    assert_eq!(guest.rax(), 0x4433_2211);
}

#[test]
fn pending_read_completes_before_interrupt() {
    // sti; nop; in al, dx; hlt
    let mut guest = Guest::new(&[0xfb, 0x90, 0xec, 0xf4]);
    let mut sregs = guest.vcpu.get_sregs().unwrap();
    sregs.idt.base = 0x2000;
    guest.vcpu.set_sregs(&sregs).unwrap();
    // The handler of vector 0x20 is a HLT at 0:0x1800.
    guest.memory.0[0x1000 + 0x20 * 4..][..4].copy_from_slice(&[0x00, 0x18, 0, 0]);
    guest.memory.0[0x800] = 0xf4;
    guest.complete_read(&[0x66]);
    let mut sregs = guest.vcpu.get_sregs().unwrap();
    sregs.interrupt_bitmap[0] = 1 << 0x20;
    guest.vcpu.set_sregs(&sregs).unwrap();
    guest.expect_halt();
    assert_eq!((guest.rip(), guest.rax() & 0xff), (0x1801, 0x66));
}

#[test]
fn signal_interrupts_kvm_run() {
    extern "C" fn ignore(_: i32) {}
    // jmp $
    let mut guest = Guest::new(&[0xeb, 0xfe]);
    // SAFETY: all zeros is a valid value of this C structure.
    let mut action: libc::sigaction = unsafe { std::mem::zeroed() };
    action.sa_sigaction = ignore as *const () as usize;
    let change = |new: *const libc::sigaction, old: *mut libc::sigaction| {
        // SAFETY: each pointer is null or points to a `sigaction`, and the handler does nothing.
        unsafe { libc::sigaction(libc::SIGUSR1, new, old) }
    };
    assert_eq!(change(&raw const action, std::ptr::null_mut()), 0);
    assert_eq!(change(std::ptr::null(), &raw mut action), 0);
    assert_eq!(action.sa_sigaction, ignore as *const () as usize);
    // SAFETY: the call has no preconditions.
    let thread = unsafe { libc::pthread_self() };
    let (ended, end) = mpsc::channel::<()>();
    let sender = std::thread::spawn(move || {
        // As with KVM, a signal before `KVM_RUN` has no effect, so keep sending.
        while end.recv_timeout(Duration::from_millis(1)).is_err() {
            // SAFETY: the target thread joins this one, so it is still alive.
            unsafe { libc::pthread_kill(thread, libc::SIGUSR1) };
        }
    });
    assert_eq!(guest.vcpu.run().unwrap_err().errno(), libc::EINTR);
    ended.send(()).unwrap();
    sender.join().unwrap();
}

#[test]
fn rep_ins_exits_once_and_rep_outs_exits_per_element() {
    // mov di, 0x1800; mov cx, 5; cld; rep insb; mov si, 0x1800; mov cx, 3; rep outsw; hlt
    let code = [
        0xbf, 0x00, 0x18, 0xb9, 0x05, 0x00, 0xfc, 0xf3, 0x6c, 0xbe, 0x00, 0x18, 0xb9, 0x03, 0x00,
        0xf3, 0x6f, 0xf4,
    ];
    let mut guest = Guest::new(&code);
    assert_eq!(guest.complete_read(b"strin"), 0x3f8);
    for word in [b"st", b"ri", b"n\0"] {
        assert_eq!(guest.expect_write(), (0x3f8, word.to_vec()));
    }
    guest.expect_halt();
    assert_eq!(guest.memory.0[0x800..0x806], *b"strin\0");
}
