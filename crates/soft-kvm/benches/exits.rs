//! Measures exits to the VMM per second. For comparison, also measures an `ioctl` that does
//! nothing, which bounds the rate of the host's KVM.
#![expect(clippy::print_stdout, reason = "the table is the result")]

use std::fs::File;
use std::os::fd::AsRawFd;
use std::time::Instant;

use kvm_bindings::kvm_userspace_memory_region;
use kvm_ioctls::Kvm;
use soft_kvm as _;

/// The code is at the start of RAM. All addresses outside RAM are MMIO.
const RAM_START: u64 = 0x1000;
const PAGE_DIRECTORY: usize = 0x1000;

#[repr(align(4096))]
struct Ram([u8; 0x4000]);

/// Guest loops that each repeat one device access.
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
        let [paged, real] = [true, false].map(|has_paging| exit_rate(code, has_paging, calls));
        println!("{name:24}{paged:12.1}{real:16.1}");
    }
    let null = File::open("/dev/null").expect("/dev/null");
    // SAFETY: /dev/null rejects every request, and touches no memory.
    #[expect(unsafe_code, reason = "the C library's `ioctl` is replaced")]
    let limit = measure_rate(calls, || unsafe {
        libc::syscall(libc::SYS_ioctl, null.as_raw_fd(), 0, 0);
    });
    println!("{:24}{limit:12.1}", "an empty system call");
}

fn exit_rate(code: &[u8], has_paging: bool, calls: u32) -> f64 {
    let mut ram = Box::new(Ram([0; 0x4000]));
    ram.0[..code.len()].copy_from_slice(code);
    // One large page identity-maps the first 4 MiB.
    ram.0[PAGE_DIRECTORY] = 0x83;
    let vm = Kvm::new().and_then(|kvm| kvm.create_vm()).expect("a VM");
    let region = kvm_userspace_memory_region {
        guest_phys_addr: RAM_START,
        memory_size: size_of::<Ram>() as u64,
        userspace_addr: ram.0.as_mut_ptr() as u64,
        ..Default::default()
    };
    // SAFETY: `ram` outlives the VM, and only the guest accesses it from here on.
    unsafe { vm.set_user_memory_region(region) }.expect("a valid slot");
    let mut vcpu = vm.create_vcpu(0).expect("a vCPU");
    let mut sregs = vcpu.get_sregs().expect("registers");
    (sregs.cs.base, sregs.cs.selector) = (0, 0);
    if has_paging {
        (sregs.cr0, sregs.cr3, sregs.cr4) = (0x8000_0011, RAM_START + PAGE_DIRECTORY as u64, 0x10);
    }
    vcpu.set_sregs(&sregs).expect("valid registers");
    let mut regs = vcpu.get_regs().expect("registers");
    (regs.rip, regs.rdx, regs.rax) = (RAM_START, 0x3f8, 1);
    vcpu.set_regs(&regs).expect("valid registers");
    measure_rate(calls, || {
        vcpu.run().expect("an exit");
    })
}

/// Returns millions of calls per second, as the median of nine rounds.
fn measure_rate(calls: u32, mut call: impl FnMut()) -> f64 {
    let mut rounds = [(); 9].map(|()| {
        let began = Instant::now();
        (0..calls).for_each(|_| call());
        began.elapsed()
    });
    rounds.sort_unstable();
    f64::from(calls) / rounds[4].as_secs_f64() / 1e6
}
