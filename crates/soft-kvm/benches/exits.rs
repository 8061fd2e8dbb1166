//! Exits to the VMM per second, beside the limit for the host's KVM: an `ioctl` that does nothing.
#![expect(clippy::print_stdout, reason = "the table is the result")]

use std::fs::File;
use std::os::fd::AsRawFd;
use std::time::Instant;

#[path = "../tests/guest/mod.rs"]
#[expect(dead_code, reason = "tests use the rest")]
mod guest;

use guest::{CODE, Guest};

/// Loops around one access to a device.
const LOOPS: [(&str, &[u8]); 4] = [
    ("port write", &[0xee, 0xeb, 0xfd]),
    ("port read", &[0xec, 0xeb, 0xfd]),
    ("MMIO write", &[0xa2, 0x00, 0x80, 0xeb, 0xfb]),
    ("MMIO read", &[0xa0, 0x00, 0x80, 0xeb, 0xfb]),
];

fn main() {
    let is_test = std::env::args().any(|argument| argument == "--test");
    let calls = if is_test { 100 } else { 200_000 };
    println!(
        "{:24}{:>12}{:>16}",
        "millions per second", "with paging", "in real mode"
    );
    for (name, code) in LOOPS {
        let [paged, real] = [with_paging(Guest::new(code)), Guest::new(code)].map(|mut guest| {
            rate(calls, || {
                guest.vcpu.run().expect("an exit");
            })
        });
        println!("{name:24}{paged:12.1}{real:16.1}");
    }
    let null = File::open("/dev/null").expect("/dev/null");
    // SAFETY: /dev/null rejects every request, and touches no memory.
    #[expect(unsafe_code, reason = "the C library's `ioctl` is replaced")]
    let limit = rate(calls, || unsafe {
        libc::syscall(libc::SYS_ioctl, null.as_raw_fd(), 0, 0);
    });
    println!("{:24}{limit:12.1}", "an empty system call");
}

/// Maps the first 4 MiB to themselves.
fn with_paging(mut guest: Guest) -> Guest {
    const DIRECTORY: usize = 0x1000;
    const LARGE_PAGE: u8 = 0x83;
    guest.memory.0[DIRECTORY] = LARGE_PAGE;
    let mut sregs = guest.vcpu.get_sregs().expect("registers");
    (sregs.cr0, sregs.cr3, sregs.cr4) = (0x8000_0011, CODE + DIRECTORY as u64, 0x10);
    guest.vcpu.set_sregs(&sregs).expect("valid registers");
    guest
}

/// Millions of calls per second: the median of nine rounds.
fn rate(calls: u32, mut call: impl FnMut()) -> f64 {
    let mut rounds = [(); 9].map(|()| {
        let began = Instant::now();
        (0..calls).for_each(|_| call());
        began.elapsed()
    });
    rounds.sort_unstable();
    f64::from(calls) / rounds[4].as_secs_f64() / 1e6
}
