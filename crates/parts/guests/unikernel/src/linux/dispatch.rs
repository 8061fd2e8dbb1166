//! Dispatches system calls to the functions that handle them.

use alloc::sync::Arc;

use linux_raw_sys::general::{
    AT_REMOVEDIR, AT_SYMLINK_NOFOLLOW, MAP_ANONYMOUS, MAP_PRIVATE, MAP_SHARED, O_CREAT, O_TRUNC,
    O_WRONLY, PROT_WRITE,
};
use syscalls::{Errno, Sysno};

use super::contents::FileContents;
use super::entry::Registers;
use super::process::Process;
use super::task::Task;
use super::tree::{Device, Kind};
use super::{
    Result, alarm, clone, control, entry, epoll, execute, exit, files, flock, frames, futex, pipe,
    poll, random, signal, socket, system, task, time, timers, transfer, unsupported,
};

/// The system call handler. Executes the call, delivers pending signals, and ends the thread if it
/// must exit.
pub(super) extern "C" fn call(registers: &mut Registers, task: &Arc<Task>) {
    if handle_syscall(task, registers) {
        return;
    }
    // SAFETY: neither this function nor its callers have values to drop.
    #[expect(unsafe_code, reason = "ends the thread")]
    unsafe {
        entry::leave(registers)
    }
}

/// Executes a system call and delivers pending signals. Returns `false` if the thread must exit.
fn handle_syscall(task: &Arc<Task>, registers: &mut Registers) -> bool {
    let (raw_number, number) = (registers.rax, Sysno::new(registers.rax));
    let result = match number {
        Some(Sysno::exit) => {
            exit::exit_thread(task, registers.rdi);
            return false;
        }
        Some(Sysno::exit_group) => {
            exit::exit_process(&task.process, exit::wait_status(registers.rdi));
            return false;
        }
        Some(Sysno::clone) => clone::clone(task, registers),
        Some(Sysno::fork) => clone::fork(task, registers),
        Some(Sysno::vfork) => clone::vfork(task, registers),
        Some(Sysno::execve) => execute::execve(task, registers),
        Some(Sysno::rt_sigreturn) => signal::rt_sigreturn(task, registers),
        _ => {
            let arguments = [
                registers.rdi,
                registers.rsi,
                registers.rdx,
                registers.r10,
                registers.r8,
                registers.r9,
            ];
            dispatch(task, number, arguments)
        }
    };
    // The system call ABI returns errors as negated `errno` values.
    registers.rax = match result {
        Ok(value) => value,
        Err(error) => (error.into_raw() as isize).wrapping_neg().cast_unsigned(),
    };
    let is_interrupted = result == Err(Errno::EINTR) && number.is_some_and(signal::is_restartable);
    let ended = signal::deliver(task, registers, is_interrupted.then_some(raw_number));
    if let Some(signal) = ended {
        exit::exit_process(&task.process, signal);
    }
    ended.is_none()
}

/// Handles a page fault of the program, or of a system call that accesses its memory.
pub(super) extern "C" fn fault(address: usize, is_write: bool) -> bool {
    let is_handled = task::fault(address, is_write);
    if !is_handled && frames::is_out_of_memory() {
        println!("\nunikernel: the program has used up the machine's memory");
        crate::exit(crate::ExitCode::from(SIGKILL_EXIT_CODE));
    }
    is_handled
}

/// The exit code that a shell reports after SIGKILL.
const SIGKILL_EXIT_CODE: u8 = 137;

fn dispatch(task: &Arc<Task>, number: Option<Sysno>, arguments: [usize; 6]) -> Result {
    use Sysno as S;
    const CWD_FD: usize = files::CWD_FD;
    const NOFOLLOW: usize = AT_SYMLINK_NOFOLLOW as usize;
    let [a, b, c, d, e, f] = arguments;
    let process = &*task.process;
    let Some(number) = number else {
        return unsupported::reject_syscall(None, &arguments);
    };
    match number {
        S::read => transfer::read(task, a, b, c),
        S::write => transfer::write(task, a, b, c),
        S::readv => transfer::readv(task, a, b, c),
        S::writev => transfer::writev(task, a, b, c),
        S::pread64 => transfer::pread(process, a, b, c, d),
        S::pwrite64 => transfer::pwrite(process, a, b, c, d),
        S::preadv => transfer::preadv(process, a, b, c, d),
        S::pwritev => transfer::pwritev(process, a, b, c, d),
        S::sendfile => transfer::sendfile(task, a, b, c, d),
        S::lseek => transfer::lseek(process, a, b, c),
        S::close => control::close(process, a),
        S::close_range => control::close_range(process, a, b, c),
        S::dup => control::dup(process, a),
        S::dup2 => control::dup2(process, a, b, 0),
        S::dup3 if a == b => Err(Errno::EINVAL),
        S::dup3 => control::dup2(process, a, b, c),
        S::fcntl => control::fcntl(task, a, b, c),
        S::ioctl => control::ioctl(process, a, b, c),

        S::open => files::openat(process, CWD_FD, a, b, c),
        S::openat => files::openat(process, a, b, c, d),
        S::creat => files::openat(
            process,
            CWD_FD,
            a,
            (O_CREAT | O_TRUNC | O_WRONLY) as usize,
            b,
        ),
        S::getdents64 => files::getdents(process, a, b, c),
        S::stat => files::fstatat(process, CWD_FD, a, b, 0),
        S::lstat => files::fstatat(process, CWD_FD, a, b, NOFOLLOW),
        S::fstat => files::fstat(process, a, b),
        S::newfstatat => files::fstatat(process, a, b, c, d),
        S::statx => files::statx(process, a, b, c, e),
        S::statfs | S::fstatfs => files::statfs(process, b),
        S::access => files::faccessat(process, CWD_FD, a, b),
        S::faccessat | S::faccessat2 => files::faccessat(process, a, b, c),
        S::readlink => files::readlinkat(process, CWD_FD, a, b, c),
        S::readlinkat => files::readlinkat(process, a, b, c, d),
        S::mkdir => files::mkdirat(process, CWD_FD, a, b),
        S::mkdirat => files::mkdirat(process, a, b, c),
        S::rmdir => files::unlinkat(process, CWD_FD, a, AT_REMOVEDIR as usize),
        S::unlink => files::unlinkat(process, CWD_FD, a, 0),
        S::unlinkat => files::unlinkat(process, a, b, c),
        S::rename => files::renameat(process, [CWD_FD, a], [CWD_FD, b], 0),
        S::renameat => files::renameat(process, [a, b], [c, d], 0),
        S::renameat2 => files::renameat(process, [a, b], [c, d], e),
        S::link => files::linkat(process, [CWD_FD, a], [CWD_FD, b]),
        S::linkat => files::linkat(process, [a, b], [c, d]),
        S::symlink => files::symlinkat(process, a, CWD_FD, b),
        S::symlinkat => files::symlinkat(process, a, b, c),
        S::truncate => files::truncate(process, a, b),
        S::ftruncate => files::ftruncate(process, a, b),
        S::fallocate => files::fallocate(process, a, b, c, d),
        S::chmod => files::fchmodat(process, CWD_FD, a, b),
        S::fchmod => files::fchmod(process, a, b),
        S::fchmodat => files::fchmodat(process, a, b, c),
        S::utimensat => files::utimensat(process, a, b, c, d),
        S::getcwd => files::getcwd(process, a, b),
        S::chdir => files::chdir(process, a),
        S::fchdir => files::fchdir(process, a),
        S::fsync | S::fdatasync | S::syncfs | S::sync_file_range => transfer::fsync(process, a),
        // These calls have nothing to do, because mapped files live in memory and every process is
        // root.
        S::sync | S::msync => Ok(0),
        S::chown | S::lchown | S::fchown | S::fchownat | S::fadvise64 => Ok(0),
        S::flock => flock::flock(task, a, b),
        S::getxattr | S::lgetxattr | S::fgetxattr => Err(Errno::ENODATA),
        S::listxattr | S::llistxattr | S::flistxattr => Ok(0),

        // Reject a mapping that has neither `MAP_SHARED` nor `MAP_PRIVATE`.
        S::mmap if d as u32 & (MAP_SHARED | MAP_PRIVATE) == 0 => Err(Errno::EINVAL),
        S::mmap => {
            let file = if d as u32 & MAP_ANONYMOUS == 0 {
                mmap_source(
                    process,
                    e,
                    f,
                    c as u32 & PROT_WRITE != 0 && d as u32 & MAP_SHARED != 0,
                )?
            } else {
                None
            };
            process.with_address_space(|space| space.mmap(arguments, file))
        }
        S::munmap => process.with_address_space(|space| space.munmap(a, b)),
        S::mprotect => process.with_address_space(|space| space.mprotect(a, b, c)),
        S::mremap => process.with_address_space(|space| space.mremap(arguments)),
        S::brk => Ok(process.with_address_space(|space| space.brk(a))),
        S::mincore => mincore(process, a, b, c),
        S::madvise => madvise(process, a, b, c),
        S::mlock | S::munlock | S::mlockall | S::munlockall | S::mlock2 => Ok(0),

        S::socket => socket::socket(process, a, b),
        S::socketpair => socket::socketpair(process, a, b, d),
        S::bind => socket::bind(process, a, b, c),
        S::listen => socket::listen(process, a),
        S::accept => socket::accept(task, a, b, c, 0),
        S::accept4 => socket::accept(task, a, b, c, d),
        S::connect => socket::connect(task, a, b, c),
        S::shutdown => socket::shutdown(process, a, b),
        S::getsockname => socket::getsockname(process, a, b, c),
        S::getpeername => socket::getpeername(process, a, b, c),
        S::setsockopt => socket::setsockopt(process, a, b, c, d),
        S::getsockopt => socket::getsockopt(process, a, b, c, d, e),
        S::recvfrom => socket::recv(task, a, b, c, d),
        S::sendto => socket::send(task, a, b, c, d),
        S::recvmsg => socket::recvmsg(task, a, b, c),
        S::sendmsg => socket::sendmsg(task, a, b, c),

        S::pipe => pipe::pipe(process, a, 0),
        S::pipe2 => pipe::pipe(process, a, b),
        S::eventfd => pipe::eventfd(process, a, 0),
        S::eventfd2 => pipe::eventfd(process, a, b),
        S::epoll_create => epoll::epoll_create(process, 0),
        S::epoll_create1 => epoll::epoll_create(process, a),
        S::epoll_ctl => epoll::epoll_ctl(process, a, b, c, d),
        S::epoll_wait => epoll::wait(task, a, b, c, time::timeout_from_millis(d)),
        S::epoll_pwait => signal::with_mask(task, e, || {
            epoll::wait(task, a, b, c, time::timeout_from_millis(d))
        }),
        S::poll => poll::poll(task, a, b, time::timeout_from_millis(c)),
        S::ppoll => signal::with_mask_restarting(task, d, || {
            poll::poll(task, a, b, optional_timeout(process, c)?)
        }),
        S::select => {
            let time = if e == 0 {
                None
            } else {
                Some(time::read_timeval(process, e)?)
            };
            poll::select(task, a, [b, c, d], time)
        }
        S::pselect6 => {
            // The last argument points to the mask's address and size.
            let mask = if f == 0 {
                0
            } else {
                process.read::<[usize; 2]>(f)?[0]
            };
            signal::with_mask_restarting(task, mask, || {
                poll::select(task, a, [b, c, d], optional_timeout(process, e)?)
            })
        }

        S::alarm => alarm::alarm(process, a),
        S::setitimer => alarm::setitimer(process, a, b, c),
        S::getitimer => alarm::getitimer(process, a, b),
        S::timer_create => timers::timer_create(task, a, b, c),
        S::timer_settime => timers::timer_settime(task, a, b, c, d),
        S::timer_gettime => timers::timer_gettime(process, a, b),
        S::timer_getoverrun => timers::timer_getoverrun(process, a),
        S::timer_delete => timers::timer_delete(process, a),
        S::clock_gettime => time::clock_gettime(task, a, b),
        S::clock_getres => time::clock_getres(task, a, b),
        S::clock_nanosleep => time::clock_nanosleep(task, a, b, c),
        S::nanosleep => time::nanosleep(task, a),
        S::gettimeofday => time::gettimeofday(process, a, b),
        S::time => time::time(process, a),
        S::times => time::times(task, a),

        S::arch_prctl => task::arch_prctl(task, a, b),
        S::set_tid_address => task::set_tid_address(task, a),
        S::gettid => Ok(task.id as usize),
        S::getpid | S::getpgrp | S::getpgid | S::getsid | S::setsid => Ok(process.id as usize),
        S::getppid => Ok(process.parent as usize),
        S::setpgid => Ok(0),
        S::wait4 => exit::wait4(task, a, b, c, d),
        S::sched_yield => {
            task.yield_now();
            Ok(0)
        }
        S::futex => futex::futex(task, arguments),
        // Robust futex lists are accepted but not processed at thread exit.
        S::set_robust_list => Ok(0),
        // Fail these system calls with `ENOSYS` and no warning, because programs have fallbacks for
        // them.
        S::clone3 | S::rseq | S::membarrier | S::copy_file_range => Err(Errno::ENOSYS),

        S::rt_sigaction => signal::rt_sigaction(process, a, b, c),
        S::rt_sigprocmask => signal::rt_sigprocmask(task, a, b, c),
        S::rt_sigpending => signal::rt_sigpending(task, a),
        S::rt_sigsuspend => signal::rt_sigsuspend(task, a),
        S::pause => signal::pause(task),
        S::sigaltstack => signal::sigaltstack(task, a, b),
        S::kill => signal::kill(task, a, b),
        S::tkill => signal::tgkill(a, b),
        S::tgkill => signal::tgkill(b, c),

        S::getuid | S::geteuid | S::getgid | S::getegid | S::getgroups => Ok(0),
        S::setuid | S::setgid | S::setreuid | S::setregid | S::setresuid | S::setresgid => Ok(0),
        S::setgroups | S::capset | S::setpriority => Ok(0),
        S::umask => files::umask(process, a),
        S::getpriority => Ok(20),
        S::getrandom => random::getrandom(process, a, b),
        S::uname => system::uname(process, a),
        S::sysinfo => system::sysinfo(process, a),
        S::getrlimit => system::prlimit(process, a, 0, b),
        S::setrlimit => system::prlimit(process, a, b, 0),
        S::prlimit64 => system::prlimit(process, b, c, d),
        S::getrusage => system::getrusage(task, a, b),
        S::sched_getaffinity => system::sched_getaffinity(process, b, c),
        S::sched_setaffinity | S::sched_setscheduler | S::sched_getscheduler => Ok(0),
        S::getcpu => system::getcpu(process, a, b),
        S::prctl => system::prctl(process, a, b),
        _ => unsupported::reject_syscall(Some(number), &arguments),
    }
}

/// Returns the file and offset for `mmap`; `None` for `/dev/zero`.
fn mmap_source(
    process: &Process,
    number: usize,
    offset: usize,
    is_shared_writable: bool,
) -> Result<Option<(Arc<FileContents>, usize)>> {
    let open = process.files.get(number)?;
    let (node, _) = open.object.node().ok_or(Errno::ENODEV)?;
    if !open.may_read() || is_shared_writable && !open.may_write() {
        return Err(Errno::EACCES);
    }
    match &node.kind {
        Kind::File(contents) if offset.is_multiple_of(4096) => {
            Ok(Some((Arc::clone(contents), offset)))
        }
        Kind::File(_) => Err(Errno::EINVAL),
        // The host cannot see guest memory, so a host file is mapped as a copy of its current
        // contents. Writes to the copy never reach the host, which rules out shared writable
        // mappings.
        Kind::Host {
            is_directory: false,
            ..
        } if is_shared_writable => Err(Errno::EINVAL),
        Kind::Host {
            fid,
            is_directory: false,
        } => Ok(Some((fid.contents()?, offset))),
        Kind::Device(Device::Zero) => Ok(None),
        _ => Err(Errno::ENODEV),
    }
}

/// Reports all mapped pages as resident, since there is no swap.
fn mincore(process: &Process, start: usize, length: usize, to: usize) -> Result {
    process
        .with_address_space(|space| space.check(start, length, false))
        .map_err(|_| Errno::ENOMEM)?;
    process
        .bytes_mut(to, length.div_ceil(frames::PAGE))?
        .fill(1);
    Ok(0)
}

fn madvise(process: &Process, start: usize, length: usize, advice: usize) -> Result {
    const MADV_DONTNEED: usize = 4;
    const MADV_FREE: usize = 8;
    match advice {
        MADV_DONTNEED | MADV_FREE => {
            process.with_address_space(|space| space.discard_pages(start, length))
        }
        _ => Ok(0),
    }
}

fn optional_timeout(process: &Process, address: usize) -> Result<Option<crate::time::Duration>> {
    (address != 0)
        .then(|| time::read_timespec(process, address))
        .transpose()
}
