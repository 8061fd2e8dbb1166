//! Tests of the KVM behaviour that VMMs rely on. [`crate::differential`] runs each test on Linux's
//! own KVM, too.

/// Assembles guest code, which the host never executes.
macro_rules! code {
    ($($line:literal),+) => {{
        let (start, end): (*const u8, *const u8);
        // SAFETY: only two addresses are computed.
        unsafe {
            std::arch::asm!(
                ".pushsection .rodata", "77:", $($line,)+ "78:", ".popsection",
                "lea {}, [rip + 77b]", "lea {}, [rip + 78b]", out(reg) start, out(reg) end,
            );
        }
        // SAFETY: the slice covers the read-only bytes between the two labels.
        unsafe { std::slice::from_raw_parts(start, end.addr() - start.addr()) }
    }};
}

mod descriptors;
mod interrupts;
mod memory;
pub(crate) mod sequences;
mod state;

use std::ffi::c_int;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsRawFd, FromRawFd};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;
use std::{ptr, thread};

use kvm_bindings::*;
use kvm_ioctls::{Kvm, VcpuFd, VmFd};

const MIB: usize = 1 << 20;
const CODE: usize = 0x1_0000;
const DATA: usize = 0x20_0000;
const READ_WRITE: c_int = libc::PROT_READ | libc::PROT_WRITE;
const IO: Result<u32, c_int> = Ok(KVM_EXIT_IO);

fn check_libc_result(result: c_int) -> Result<c_int, c_int> {
    if result < 0 {
        Err(io::Error::last_os_error().raw_os_error().unwrap())
    } else {
        Ok(result)
    }
}

/// Issues a KVM `_IOW` ioctl directly, for requests that `kvm-ioctls` does not provide.
fn request<T>(fd: &impl AsRawFd, number: u64, argument: &T) -> Result<c_int, c_int> {
    let code = 0x4000_ae00 | (size_of::<T>() as u64) << 16 | number;
    // SAFETY: the size in the request code is the size of the argument.
    check_libc_result(unsafe { libc::ioctl(fd.as_raw_fd(), code, ptr::from_ref(argument)) })
}

pub(crate) fn file_from_new_fd(fd: c_int) -> File {
    // SAFETY: callers have just created the descriptor.
    unsafe { File::from_raw_fd(check_libc_result(fd).unwrap()) }
}

fn eventfd() -> File {
    // SAFETY: the call has no preconditions.
    file_from_new_fd(unsafe { libc::eventfd(0, libc::EFD_NONBLOCK | libc::EFD_CLOEXEC) })
}

fn take_count(mut event: &File) -> u64 {
    let mut count = [0; 8];
    event
        .read(&mut count)
        .map_or(0, |_| u64::from_ne_bytes(count))
}

/// Private anonymous memory, which stays mapped.
#[derive(Clone, Copy)]
struct Memory {
    start: usize,
    length: usize,
}

impl Memory {
    fn new(length: usize) -> Self {
        Self::map(ptr::null_mut(), length, 0)
    }

    fn map(at: *mut libc::c_void, length: usize, flags: c_int) -> Self {
        let flags = flags | libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
        // SAFETY: this either creates a new mapping, or replaces memory that the test owns.
        let start = unsafe { libc::mmap(at, length, READ_WRITE, flags, -1, 0) };
        assert_ne!(start, libc::MAP_FAILED);
        Self {
            start: start.expose_provenance(),
            length,
        }
    }

    fn pointer_at<T>(self, offset: usize) -> *mut T {
        assert!(offset + size_of::<T>() <= self.length);
        ptr::with_exposed_provenance_mut(self.start + offset)
    }

    fn get(self, offset: usize) -> u64 {
        // SAFETY: the access is inside the mapping.
        unsafe { self.pointer_at::<u64>(offset).read_volatile() }
    }

    fn set(self, offset: usize, value: u64) {
        self.load(offset, &value.to_le_bytes());
    }

    fn load(self, offset: usize, bytes: &[u8]) {
        assert!(offset + bytes.len() <= self.length);
        // SAFETY: the access is inside the mapping.
        unsafe {
            self.pointer_at::<u8>(offset)
                .copy_from(bytes.as_ptr(), bytes.len());
        }
    }
}

/// A VM with 4 MiB of RAM and page tables that map the first 4 GiB one to one.
struct Vm {
    fd: VmFd,
    ram: Memory,
    cpuid: CpuId,
}

impl Vm {
    fn new(code: &[u8]) -> Self {
        let kvm = Kvm::new().unwrap();
        let cpuid = kvm.get_supported_cpuid(KVM_MAX_CPUID_ENTRIES).unwrap();
        let vm = Self {
            fd: kvm.create_vm().unwrap(),
            ram: Memory::new(4 * MIB),
            cpuid,
        };
        vm.ram.load(CODE, code);
        vm.set_slot(0, 0, vm.ram, 0).unwrap();
        vm.ram.set(0x1000, 0x2027);
        (0..4).for_each(|index| {
            vm.ram
                .set(0x2000 + 8 * index, 0x3027 + 0x1000 * index as u64);
        });
        (0..2048).for_each(|index| vm.ram.set(0x3000 + 8 * index, (index as u64) << 21 | 0xe7));
        // The GDT: code and data.
        vm.ram.set(0x7008, 0x00af_9b00_0000_ffff);
        vm.ram.set(0x7010, 0x00cf_9300_0000_ffff);
        vm
    }

    fn with_irqchip(code: &[u8]) -> Self {
        let vm = Self::new(code);
        vm.fd.create_irq_chip().unwrap();
        vm
    }

    fn set_slot(&self, slot: u32, gpa: usize, memory: Memory, flags: u32) -> Result<c_int, c_int> {
        let region = kvm_userspace_memory_region {
            slot,
            flags,
            guest_phys_addr: gpa as u64,
            memory_size: memory.length as u64,
            userspace_addr: memory.start as u64,
        };
        request(&self.fd, 0x46, &region)
    }

    fn set_handler(&self, vector: usize, code: &[u8]) {
        self.ram.load(0x8000, code);
        self.ram.set(16 * vector, 0x8e00_0008_8000);
    }

    /// A vCPU in 64-bit mode at `CODE`.
    fn vcpu(&self, id: u64) -> Vcpu {
        let vcpu = Vcpu(self.fd.create_vcpu(id).unwrap());
        vcpu.0.set_cpuid2(&self.cpuid).unwrap();
        vcpu.enter_long_mode();
        vcpu
    }
}

struct Vcpu(VcpuFd);

impl Vcpu {
    fn enter_long_mode(&self) {
        let flat = kvm_segment {
            limit: u32::MAX,
            present: 1,
            s: 1,
            g: 1,
            ..Default::default()
        };
        let changed = self.change_sregs(|sregs| {
            sregs.cs = kvm_segment {
                selector: 8,
                type_: 11,
                l: 1,
                ..flat
            };
            sregs.ss = kvm_segment {
                selector: 16,
                type_: 3,
                db: 1,
                ..flat
            };
            (sregs.cr0, sregs.cr3, sregs.cr4, sregs.efer) = (0x8005_0033, 0x1000, 0x660, 0x500);
            sregs.gdt.base = 0x7000;
        });
        changed.unwrap();
        self.jump(CODE);
    }

    fn change_sregs(&self, change: impl FnOnce(&mut kvm_sregs)) -> Result<(), c_int> {
        let mut sregs = self.0.get_sregs().unwrap();
        change(&mut sregs);
        self.0.set_sregs(&sregs).map_err(|error| error.errno())
    }

    fn jump(&self, rip: usize) {
        let regs = kvm_regs {
            rip: rip as u64,
            rsp: 0xf000,
            rflags: 0x3002,
            ..Default::default()
        };
        self.0.set_regs(&regs).unwrap();
    }

    fn regs(&self) -> kvm_regs {
        self.0.get_regs().unwrap()
    }

    fn msr(&self, index: u32) -> Option<u64> {
        let mut msrs = Msrs::from_entries(&[kvm_msr_entry {
            index,
            ..Default::default()
        }])
        .unwrap();
        (self.0.get_msrs(&mut msrs).unwrap() == 1).then(|| msrs.as_slice()[0].data)
    }

    fn set_msr(&self, index: u32, data: u64) -> bool {
        let msrs = Msrs::from_entries(&[kvm_msr_entry {
            index,
            data,
            reserved: 0,
        }])
        .unwrap();
        self.0.set_msrs(&msrs).unwrap() == 1
    }

    /// Runs the vCPU, and returns the exit reason or the errno.
    fn run(&mut self) -> Result<u32, c_int> {
        // SAFETY: `KVM_RUN` has no argument.
        check_libc_result(unsafe { libc::ioctl(self.0.as_raw_fd(), 0xae80, 0_usize) })?;
        Ok(self.0.get_kvm_run().exit_reason)
    }

    /// Runs to a port exit, and returns RAX.
    #[track_caller]
    fn result(&mut self) -> u64 {
        assert_eq!(self.run(), IO);
        self.regs().rax
    }

    /// Runs the vCPU while another thread keeps signalling it. The handler is installed with
    /// `signal`.
    fn run_with_signals(&mut self) -> Result<u32, c_int> {
        extern "C" fn ignore(_: c_int) {}
        // SAFETY: the handler does nothing.
        unsafe { libc::signal(libc::SIGURG, ignore as *const () as usize) };
        // SAFETY: the call has no preconditions.
        let own = unsafe { libc::pthread_self() };
        thread::scope(|scope| {
            let (_running, ended) = mpsc::channel::<()>();
            scope.spawn(move || {
                while ended.recv_timeout(Duration::from_millis(20))
                    == Err(RecvTimeoutError::Timeout)
                {
                    // SAFETY: the thread outlives the scope.
                    unsafe { libc::pthread_kill(own, libc::SIGURG) };
                }
            });
            self.run()
        })
    }
}
