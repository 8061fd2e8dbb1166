//! Linux's system calls on x86-64.

use core::ffi::CStr;
use core::fmt::{self, Arguments, Write};

pub type Fd = i64;
/// The result of a system call. The error value is an `errno`.
pub type Result<T> = core::result::Result<T, i64>;

/// Makes a system call. Omitted arguments are zero. Buffers must have the size that it expects.
macro_rules! syscall {
    ($number:expr $(, $argument:expr)*) => {
        $crate::linux::call($number, &[$($crate::linux::Argument::register($argument)),*])
    };
}

pub trait Argument {
    /// Converts the argument to the value that is passed in a register: a number or an address.
    fn register(self) -> i64;
}

impl Argument for i64 {
    fn register(self) -> i64 {
        self
    }
}

impl<T: ?Sized> Argument for &T {
    fn register(self) -> i64 {
        core::ptr::from_ref(self).expose_provenance() as i64
    }
}

impl<T: ?Sized> Argument for &mut T {
    fn register(self) -> i64 {
        core::ptr::from_mut(self).expose_provenance() as i64
    }
}

pub fn call(mut number: i64, arguments: &[i64]) -> Result<i64> {
    let at = |index| arguments.get(index).copied().unwrap_or(0_i64);
    // SAFETY: This program's calls write only to the buffers that they get as `&mut`.
    unsafe {
        core::arch::asm!(
            "syscall", inout("rax") number, in("rdi") at(0), in("rsi") at(1), in("rdx") at(2),
            in("r10") at(3), in("r8") at(4), in("r9") at(5), out("rcx") _, out("r11") _,
        );
    }
    if number < 0 { Err(-number) } else { Ok(number) }
}

pub const TEXT_MAX: i64 = 1023;
type Buffer = [u8; TEXT_MAX as usize + 1];

/// A NUL-terminated string on the stack.
pub struct Text {
    bytes: Buffer,
    length: usize,
}

impl Text {
    const EMPTY: Self = Self {
        bytes: [0; size_of::<Buffer>()],
        length: 0,
    };

    pub fn of(arguments: Arguments<'_>) -> Self {
        let mut text = Self::EMPTY;
        let _ = text.write_fmt(arguments);
        text
    }

    pub fn filled(fill: impl FnOnce(&mut Buffer) -> Result<i64>) -> Result<Self> {
        let mut text = Self::EMPTY;
        text.length = fill(&mut text.bytes)? as usize;
        Ok(text)
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[..self.length]
    }

    pub fn as_str(&self) -> &str {
        str::from_utf8(self.as_bytes()).unwrap_or_default()
    }

    pub fn as_c_str(&self) -> &CStr {
        CStr::from_bytes_until_nul(&self.bytes).unwrap_or_default()
    }
}

impl Write for Text {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        let free = &mut self.bytes[self.length..TEXT_MAX as usize];
        free.get_mut(..text.len())
            .ok_or(fmt::Error)?
            .copy_from_slice(text.as_bytes());
        self.length += text.len();
        Ok(())
    }
}

pub fn open(directory: Fd, path: Arguments<'_>, flags: i64) -> Result<Fd> {
    let path = Text::of(path);
    syscall!(OPENAT, directory, path.as_c_str(), flags)
}

pub fn close(file: Fd) {
    let _ = syscall!(CLOSE, file);
}

/// Reads the beginning of a file.
pub fn read(directory: Fd, path: Arguments<'_>) -> Result<Text> {
    let file = open(directory, path, O_RDONLY)?;
    let text = Text::filled(|buffer| syscall!(READ, file, buffer, TEXT_MAX));
    close(file);
    text
}

/// Writes to a file of `/proc` or `/sys`.
pub fn write(directory: Fd, path: &CStr, bytes: &[u8]) -> Result<()> {
    let file = syscall!(OPENAT, directory, path, O_WRONLY)?;
    let result = write_all(file, bytes);
    close(file);
    result
}

/// Enough for the tables of mounts, disks and counters.
pub const TABLE_MAX: usize = 1 << 20;

/// Reads a file of `/proc` as far as it fits into `buffer`, and is text.
pub fn read_proc<'a>(name: &str, buffer: &'a mut [u8]) -> Result<&'a str> {
    let file = open(AT_FDCWD, format_args!("/proc/{name}"), O_RDONLY)?;
    let length = read_full(file, buffer);
    close(file);
    let first_chunk = buffer[..length?].utf8_chunks().next();
    Ok(first_chunk.map_or("", |chunk| chunk.valid()))
}

/// Reads until `buffer` is full or the file ends, and returns the length.
pub fn read_full(file: Fd, buffer: &mut [u8]) -> Result<usize> {
    let mut filled = 0;
    while let free @ 1.. = buffer.len() - filled {
        match syscall!(READ, file, &mut buffer[filled..], free as i64)? {
            0 => break,
            length => filled += length as usize,
        }
    }
    Ok(filled)
}

pub fn write_all(file: Fd, mut bytes: &[u8]) -> Result<()> {
    while !bytes.is_empty() {
        bytes = &bytes[syscall!(WRITE, file, bytes, bytes.len() as i64)? as usize..];
    }
    Ok(())
}

/// Creates a pipe, and returns its read and write ends.
pub fn pipe() -> Result<[Fd; 2]> {
    let mut ends = [0_i32; 2];
    syscall!(PIPE2, &mut ends, O_CLOEXEC)?;
    Ok(ends.map(Fd::from))
}

/// Visits the remaining entries of a directory, except `.` and `..`.
pub fn for_each_name(directory: Fd, mut visit: impl FnMut(&mut [u8])) {
    for_each_entry(directory, |name, _| visit(name));
}

/// Like [`for_each_name`], with each entry's `d_type`.
pub fn for_each_entry(directory: Fd, mut visit: impl FnMut(&mut [u8], u8)) {
    let mut buffer = [0_u8; 1024];
    while let Ok(length @ 1..) = syscall!(GETDENTS64, directory, &mut buffer, 1024) {
        let mut rest = &mut buffer[..length as usize];
        // `struct linux_dirent64` has its length at offset 16, then the type and the name.
        while let Some(&[low, high, kind]) = rest.get(16..19)
            && let Some(entry) = rest.split_off_mut(..usize::from(u16::from_le_bytes([low, high])))
            && let Some(name) = entry[19..].split_mut(|&byte| byte == 0).next()
        {
            if !matches!(&*name, b"." | b"..") {
                visit(name, kind);
            }
        }
    }
}

/// Maps zeroed memory. Its pages are allocated on first use.
pub fn allocate(length: usize) -> Result<&'static mut [u8]> {
    let flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
    let address = syscall!(MMAP, 0, length as i64, PROT_READ_WRITE, flags, -1)?;
    let _ = syscall!(MADVISE, address, length as i64, MADV_NOHUGEPAGE);
    // SAFETY: The mapping is new, has this size, and is never removed.
    Ok(unsafe { core::slice::from_raw_parts_mut(address as *mut u8, length) })
}

/// Shields this process from signals meant for the command, and from the OOM killer.
pub fn protect() {
    let _ = syscall!(RT_SIGPROCMASK, SIG_SETMASK, &u64::MAX, 0, 8);
    set_oom_score(b"-1000");
}

pub fn set_oom_score(score: &[u8]) {
    let _ = write(AT_FDCWD, c"/proc/self/oom_score_adj", score);
}

pub fn now_ms() -> i64 {
    let mut time = [0_i64; 2];
    let _ = syscall!(CLOCK_GETTIME, CLOCK_MONOTONIC, &mut time);
    time[0] * 1000 + time[1] / 1_000_000
}

pub fn sleep(milliseconds: i64) {
    let _ = syscall!(POLL, 0, 0, milliseconds);
}

/// Runs `child` in a new process, and returns its ID.
pub fn spawn(child: impl FnOnce() -> Result<()>) -> Result<i64> {
    match syscall!(FORK)? {
        0 => exit(child()),
        pid => Ok(pid),
    }
}

pub fn exit(result: Result<()>) -> ! {
    loop {
        let _ = syscall!(EXIT, result.err().unwrap_or(0));
    }
}

// System calls.
pub const READ: i64 = 0;
pub const WRITE: i64 = 1;
pub const CLOSE: i64 = 3;
pub const FSTAT: i64 = 5;
pub const POLL: i64 = 7;
pub const LSEEK: i64 = 8;
pub const MMAP: i64 = 9;
pub const RT_SIGPROCMASK: i64 = 14;
pub const IOCTL: i64 = 16;
pub const PREAD64: i64 = 17;
pub const ACCESS: i64 = 21;
pub const MADVISE: i64 = 28;
pub const DUP2: i64 = 33;
pub const GETPID: i64 = 39;
pub const SOCKET: i64 = 41;
pub const RECVFROM: i64 = 45;
pub const BIND: i64 = 49;
pub const LISTEN: i64 = 50;
pub const SETSOCKOPT: i64 = 54;
pub const FORK: i64 = 57;
pub const EXECVE: i64 = 59;
pub const EXIT: i64 = 60;
pub const WAIT4: i64 = 61;
pub const KILL: i64 = 62;
pub const FCNTL: i64 = 72;
pub const FLOCK: i64 = 73;
pub const CHDIR: i64 = 80;
pub const FCHDIR: i64 = 81;
pub const MKDIR: i64 = 83;
pub const READLINK: i64 = 89;
pub const CHMOD: i64 = 90;
pub const CHOWN: i64 = 92;
pub const PTRACE: i64 = 101;
pub const SYSLOG: i64 = 103;
pub const SETPGID: i64 = 109;
pub const GETPGRP: i64 = 111;
pub const SETSID: i64 = 112;
pub const GETPGID: i64 = 121;
pub const FSTATFS: i64 = 138;
pub const FLOCK_I386: i64 = 143;
pub const SCHED_SETSCHEDULER: i64 = 144;
pub const MLOCKALL: i64 = 151;
pub const CHROOT: i64 = 161;
pub const SYNC: i64 = 162;
pub const SWAPON: i64 = 167;
pub const REBOOT: i64 = 169;
pub const IOPERM: i64 = 173;
pub const SETXATTR: i64 = 188;
pub const LGETXATTR: i64 = 192;
pub const FGETXATTR: i64 = 193;
pub const LLISTXATTR: i64 = 195;
pub const SCHED_SETAFFINITY: i64 = 203;
pub const GETDENTS64: i64 = 217;
pub const CLOCK_SETTIME: i64 = 227;
pub const CLOCK_GETTIME: i64 = 228;
pub const TGKILL: i64 = 234;
pub const INOTIFY_ADD_WATCH: i64 = 254;
pub const OPENAT: i64 = 257;
pub const NEWFSTATAT: i64 = 262;
pub const SPLICE: i64 = 275;
pub const UTIMENSAT: i64 = 280;
pub const SIGNALFD4: i64 = 289;
pub const PIPE2: i64 = 293;
pub const INOTIFY_INIT1: i64 = 294;
pub const PERF_EVENT_OPEN: i64 = 298;
pub const SYNCFS: i64 = 306;
pub const STATX: i64 = 332;
pub const OPEN_TREE: i64 = 428;
pub const FSOPEN: i64 = 430;
pub const FSCONFIG: i64 = 431;
pub const FSMOUNT: i64 = 432;
pub const FSPICK: i64 = 433;
pub const PIDFD_OPEN: i64 = 434;
pub const PIDFD_GETFD: i64 = 438;

// Errors.
pub const ENOENT: i64 = 2;
pub const EIO: i64 = 5;
pub const ENXIO: i64 = 6;
pub const E2BIG: i64 = 7;
pub const EAGAIN: i64 = 11;
pub const ENODEV: i64 = 19;
pub const EINVAL: i64 = 22;
pub const EPIPE: i64 = 32;
pub const ENOLCK: i64 = 37;
pub const ENOSYS: i64 = 38;
pub const ENODATA: i64 = 61;
pub const EOPNOTSUPP: i64 = 95;
pub const ERESTARTSYS: i64 = 512;

// Constants for files and mounts.
pub const PATH_MAX: usize = 4096;
pub const SEEK_DATA: i64 = 3;
pub const SEEK_CUR: i64 = 1;
pub const SEEK_END: i64 = 2;
pub const SEEK_HOLE: i64 = 4;
pub const AT_FDCWD: i64 = -100;
pub const AT_SYMLINK_NOFOLLOW: i64 = 0x100;
pub const AT_EMPTY_PATH: i64 = 0x1000;
pub const AT_STATX_DONT_SYNC: i64 = 0x4000;
pub const O_RDONLY: i64 = 0;
pub const O_WRONLY: i64 = 1;
pub const O_RDWR: i64 = 2;
pub const O_CREAT: i64 = 0o100;
pub const O_EXCL: i64 = 0o200;
pub const O_NOCTTY: i64 = 0o400;
pub const O_CLOEXEC: i64 = 0o2_000_000;
pub const O_APPEND: i64 = 0o2000;
pub const O_DIRECT: i64 = 0o40_000;
pub const O_DIRECTORY: i64 = 0o200_000;
pub const O_NOFOLLOW: i64 = 0o400_000;
pub const O_PATH: i64 = 0o10_000_000;
pub const O_DSYNC: i64 = 0o10_000;
pub const O_NOATIME: i64 = 0o1_000_000;
pub const O_NONBLOCK: i64 = 0o4000;
pub const O_ASYNC: i64 = 0o20_000;
pub const F_SETFL: i64 = 4;
pub const F_SETOWN: i64 = 8;
pub const F_SETPIPE_SZ: i64 = 1031;
pub const LOCK_SH: i64 = 1;
pub const LOCK_EX: i64 = 2;
pub const LOCK_NB: i64 = 4;
pub const LOCK_UN: i64 = 8;
pub const FL_CLOSE: i64 = 64;
pub const OPEN_TREE_CLONE: i64 = 1;
pub const FSPICK_EMPTY_PATH: i64 = 8;
pub const FSCONFIG_CMD_CREATE: i64 = 6;
pub const FSCONFIG_CMD_RECONFIGURE: i64 = 7;
pub const PROT_READ_WRITE: i64 = 3;
pub const MAP_SHARED: i64 = 1;
pub const MAP_PRIVATE: i64 = 2;
pub const MAP_ANONYMOUS: i64 = 0x20;
pub const MAP_NORESERVE: i64 = 0x4000;
pub const MADV_NOHUGEPAGE: i64 = 15;
pub const MCL_CURRENT: i64 = 1;
pub const MCL_FUTURE: i64 = 2;
pub const MCL_ONFAULT: i64 = 4;
pub const DT_DIR: u8 = 4;
pub const S_IFMT: u32 = 0o170_000;
pub const S_IFLNK: u32 = 0o120_000;
pub const S_IFREG: u32 = 0o100_000;
pub const S_IFDIR: u32 = 0o040_000;
pub const S_IFIFO: u32 = 0o010_000;
pub const S_IWUSR: u32 = 0o200;

// Constants for devices and clocks.
pub const TCGETS: i64 = 0x5401;
pub const TCSETS: i64 = 0x5402;
pub const TCSBRK: i64 = 0x5409;
pub const TIOCSCTTY: i64 = 0x540e;
pub const TIOCGPGRP: i64 = 0x540f;
pub const TIOCSWINSZ: i64 = 0x5414;
pub const FIONREAD: i64 = 0x541b;
pub const TIOCGPTN: i64 = 0x8004_5430;
pub const TIOCSPTLCK: i64 = 0x4004_5431;
pub const OPOST: u32 = 1;
pub const ONLCR: u32 = 4;
pub const ISIG: u32 = 1;
pub const ECHO: u32 = 8;
pub const SYSLOG_ACTION_CONSOLE_LEVEL: i64 = 8;
pub const RNDRESEEDCRNG: i64 = 0x5207;
pub const CLOCK_REALTIME: i64 = 0;
pub const CLOCK_MONOTONIC: i64 = 1;
pub const REBOOT_MAGIC1: i64 = 0xfee1_dead;
pub const REBOOT_MAGIC2: i64 = 0x2812_1969;
pub const REBOOT_POWER_OFF: i64 = 0x4321_fedc;

// Events.
pub const POLLIN: i32 = 1;
pub const POLLOUT: i32 = 4;
pub const IN_CREATE: i64 = 0x100;
pub const AF_UNIX: i64 = 1;
pub const AF_NETLINK: i64 = 16;
pub const SOCK_DGRAM: i64 = 2;
pub const SOCK_RAW: i64 = 3;
pub const SOCK_SEQPACKET: i64 = 5;
pub const SOL_SOCKET: i64 = 1;
pub const SO_PASSCRED: i64 = 16;
pub const SO_RCVBUFFORCE: i64 = 33;
pub const MSG_PEEK: i64 = 2;
pub const NETLINK_KOBJECT_UEVENT: i64 = 15;
pub const PERF_EVENT_IOC_SET_OUTPUT: i64 = 0x2405;
pub const PERF_EVENT_IOC_SET_FILTER: i64 = 0x4008_2406;
pub const PERF_FLAG_FD_CLOEXEC: i64 = 8;
pub const PERF_DISABLED: u64 = 1;
pub const PERF_TYPE_TRACEPOINT: u64 = 2;
pub const PERF_SAMPLE_TID: u64 = 2;
pub const PERF_RECORD_SAMPLE: u32 = 9;

// Processes.
pub const SIG_SETMASK: i64 = 2;
pub const SIGKILL: i64 = 9;
pub const SIGTERM: i64 = 15;
pub const SIGCHLD: i64 = 17;
pub const SIGCONT: i64 = 18;
pub const SIGIO: i64 = 29;
pub const SCHED_FIFO: i64 = 1;
pub const WNOHANG: i64 = 1;
pub const WALL: i64 = 0x4000_0000;
pub const PTRACE_POKEUSER: i64 = 6;
pub const PTRACE_GETREGS: i64 = 12;
pub const PTRACE_DETACH: i64 = 17;
pub const PTRACE_SEIZE: i64 = 0x4206;
pub const PTRACE_INTERRUPT: i64 = 0x4207;
pub const PTRACE_EVENT_STOP: i64 = 128;
pub const USER32_CS: i64 = 0x23;
pub const USER_CS: i64 = 0x33;

// Indexes in `struct user_regs_struct`.
pub const RBX: usize = 5;
pub const RAX: usize = 10;
pub const RCX: usize = 11;
pub const RSI: usize = 13;
pub const RDI: usize = 14;
pub const ORIG_RAX: usize = 15;
pub const CS: usize = 17;

// Indexes in `struct perf_event_mmap_page`.
pub const DATA_HEAD: usize = 128;
pub const DATA_TAIL: usize = 129;
