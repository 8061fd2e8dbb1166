//! The system calls that a VM's process and its stubs (the child processes of `native-programs`)
//! may make. All others fail with `EPERM`.

use libc::*;

use crate::bpf::{Filter, equal, equal64, masked};

/// A group of system calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Calls {
    /// Open, read, write, lock and watch files, and read metadata.
    Files,
    /// Create, move and remove names in directories.
    ChangeNames,
    /// Change modes, owners, times and extended attributes.
    ChangeMetadata,
    /// Poll and configure open sockets, pipes and terminals, and accept connections.
    Streams,
    /// Create TCP and UDP sockets, and connect them.
    Connect,
    /// KVM's ioctls.
    Kvm,
    /// Start and signal the processes of `native-programs`. Only Landlock limits this to memfds and
    /// to descendants, because seccomp cannot check the targets of `execve` and `kill`.
    NativeExecution,
}

/// The system calls that are always allowed. They act only on the process's own memory, threads and
/// descriptors.
const EMULATOR: &[c_long] = &[
    SYS_rt_sigreturn,
    SYS_getppid,
    SYS_mmap,
    SYS_munmap,
    SYS_futex,
    SYS_recvmsg,
    SYS_sendmsg,
    SYS_recvfrom,
    SYS_sendto,
    SYS_read,
    SYS_write,
    SYS_pread64,
    SYS_pwrite64,
    SYS_poll,
    SYS_ppoll,
    SYS_clock_gettime,
    SYS_clock_getres,
    SYS_clock_nanosleep,
    SYS_sched_yield,
    SYS_madvise,
    SYS_mprotect,
    SYS_mremap,
    SYS_brk,
    SYS_close,
    SYS_lseek,
    SYS_fstat,
    SYS_fstatfs,
    SYS_ftruncate,
    SYS_memfd_create,
    SYS_eventfd2,
    SYS_getrandom,
    SYS_getpid,
    SYS_gettid,
    SYS_getcpu,
    SYS_rt_sigaction,
    SYS_rt_sigprocmask,
    SYS_sigaltstack,
    SYS_restart_syscall,
    SYS_set_robust_list,
    SYS_rseq,
    SYS_exit,
    SYS_exit_group,
];
const FILES: &[c_long] = &[
    SYS_open,
    SYS_openat,
    SYS_statx,
    SYS_newfstatat,
    SYS_stat,
    SYS_lstat,
    SYS_statfs,
    SYS_access,
    SYS_faccessat,
    SYS_faccessat2,
    SYS_getdents64,
    SYS_getcwd,
    SYS_readlink,
    SYS_readlinkat,
    SYS_preadv,
    SYS_preadv2,
    SYS_pwritev,
    SYS_pwritev2,
    SYS_fallocate,
    SYS_fadvise64,
    SYS_copy_file_range,
    SYS_fsync,
    SYS_fdatasync,
    SYS_syncfs,
    SYS_msync,
    SYS_mincore,
    SYS_flock,
    SYS_inotify_init1,
    SYS_inotify_add_watch,
    SYS_inotify_rm_watch,
    SYS_getxattr,
    SYS_lgetxattr,
    SYS_fgetxattr,
    SYS_listxattr,
    SYS_llistxattr,
    SYS_flistxattr,
    SYS_getuid,
    SYS_geteuid,
    SYS_getgid,
    SYS_getegid,
    SYS_getgroups,
];
const CHANGE_NAMES: &[c_long] = &[
    SYS_mkdir,
    SYS_mkdirat,
    SYS_mknodat,
    SYS_symlink,
    SYS_symlinkat,
    SYS_linkat,
    SYS_unlink,
    SYS_unlinkat,
    SYS_rmdir,
    SYS_rename,
    SYS_renameat,
    SYS_renameat2,
];
const CHANGE_METADATA: &[c_long] = &[
    SYS_chmod,
    SYS_fchmod,
    SYS_fchmodat,
    SYS_chown,
    SYS_fchown,
    SYS_fchownat,
    SYS_utimensat,
    SYS_setxattr,
    SYS_lsetxattr,
    SYS_fsetxattr,
    SYS_removexattr,
    SYS_lremovexattr,
    SYS_fremovexattr,
];
const STREAMS: &[c_long] = &[
    SYS_readv,
    SYS_writev,
    SYS_dup,
    SYS_pipe2,
    SYS_tee,
    SYS_epoll_create1,
    SYS_epoll_ctl,
    SYS_epoll_wait,
    SYS_epoll_pwait,
    SYS_accept4,
    SYS_shutdown,
    SYS_getsockname,
    SYS_getpeername,
    SYS_getsockopt,
    SYS_getpgrp,
    SYS_getpgid,
    SYS_nanosleep,
    SYS_gettimeofday,
    SYS_getrusage,
];
const PR_GET_AUXV: c_int = 0x4155_5856;
const F_SETSIG: c_int = 10;
const SYS_MSEAL: c_long = 462;
/// The system calls that are needed to start stub processes. The stubs then confine themselves
/// further.
const NATIVE: &[c_long] = &[
    SYS_uname,
    SYS_execve,
    SYS_kill,
    SYS_setpgid,
    SYS_wait4,
    SYS_dup2,
    SYS_close_range,
    SYS_seccomp,
    SYS_arch_prctl,
    SYS_MSEAL,
];
const THREAD: c_int = CLONE_VM
    | CLONE_FS
    | CLONE_FILES
    | CLONE_SIGHAND
    | CLONE_THREAD
    | CLONE_SYSVSEM
    | CLONE_SETTLS
    | CLONE_PARENT_SETTID
    | CLONE_CHILD_CLEARTID;

const fn errno_action(errno: c_int) -> u32 {
    SECCOMP_RET_ERRNO | errno.cast_unsigned()
}

pub(crate) fn filter(groups: &[Calls], is_supervised: bool, traps_kill: bool) -> Filter {
    let mut filter = Filter::new(errno_action(EPERM));
    let mut allow = |number, conditions: &[_]| filter.add(number, conditions, SECCOMP_RET_ALLOW);
    EMULATOR.iter().for_each(|&number| allow(number, &[]));
    allow(SYS_clone, &[equal(0, THREAD)]);
    allow(SYS_prctl, &[equal(0, PR_SET_NAME)]);
    allow(SYS_tgkill, &[equal(0, std::process::id().cast_signed())]);
    allow(SYS_sched_getaffinity, &[equal(0, 0)]);
    let [low, high] = equal64(2, 0);
    allow(SYS_prlimit64, &[equal(0, 0), low, high]);
    for command in [F_DUPFD_CLOEXEC, F_GETFD, F_SETFD, F_GETFL, F_SETFL] {
        allow(SYS_fcntl, &[equal(1, command)]);
    }
    // Add these rules before those of the groups, because the first matching rule applies.
    if groups.contains(&Calls::NativeExecution) {
        if traps_kill {
            filter.add(SYS_kill, &[], SECCOMP_RET_TRAP);
        }
        if is_supervised {
            // Make `setpgid` a successful no-op, so that stubs stay in the process group that the
            // supervisor kills.
            filter.add(SYS_setpgid, &[], errno_action(0));
        }
    }
    for group in groups {
        group.allow(&mut filter);
    }
    // Fail `clone3` with `ENOSYS`, because seccomp cannot inspect its flags. The C library then
    // falls back to `clone`.
    filter.add(SYS_clone3, &[], errno_action(ENOSYS));
    filter
}

impl Calls {
    fn allow(self, filter: &mut Filter) {
        let mut allow =
            |number, conditions: &[_]| filter.add(number, conditions, SECCOMP_RET_ALLOW);
        let ioctl_type = |kind: u8| [masked(1, 0xff00, c_int::from(kind) << 8)];
        let socket_type = |kind| masked(1, !(SOCK_CLOEXEC | SOCK_NONBLOCK), kind);
        // Allow only stream socket pairs, because a datagram socket could send to any address.
        let stream_pair = [equal(0, AF_UNIX), socket_type(SOCK_STREAM)];
        let unconditional = match self {
            Self::Files => {
                for command in [
                    F_OFD_GETLK,
                    F_OFD_SETLK,
                    F_OFD_SETLKW,
                    F_GETLEASE,
                    F_SETLEASE,
                    F_SETSIG,
                    F_ADD_SEALS,
                    F_GET_SEALS,
                ] {
                    allow(SYS_fcntl, &[equal(1, command)]);
                }
                allow(SYS_prctl, &[equal(0, PR_GET_AUXV)]);
                FILES
            }
            Self::ChangeNames => CHANGE_NAMES,
            Self::ChangeMetadata => {
                // A program that replaces a file must find out which flags it had.
                allow(SYS_ioctl, &[equal(1, FS_IOC_GETFLAGS as c_int)]);
                CHANGE_METADATA
            }
            Self::Streams => {
                // Omit `TIOCSTI`, which could inject commands into the user's shell.
                for request in [
                    TCGETS, TCSETS, TCGETS2, TCSETS2, TIOCGPGRP, TIOCGWINSZ, FIONBIO, FIONREAD,
                ] {
                    allow(SYS_ioctl, &[equal(1, request as c_int)]);
                }
                // Allow only socket-level and TCP options, because other levels let root change the
                // firewall.
                for level in [SOL_SOCKET, IPPROTO_TCP] {
                    allow(SYS_setsockopt, &[equal(1, level)]);
                }
                allow(SYS_socketpair, &stream_pair);
                STREAMS
            }
            Self::Connect => {
                for family in [AF_INET, AF_INET6] {
                    for kind in [SOCK_STREAM, SOCK_DGRAM] {
                        allow(
                            SYS_socket,
                            &[equal(0, family), socket_type(kind), equal(2, 0)],
                        );
                    }
                }
                &[SYS_bind, SYS_connect]
            }
            Self::Kvm => {
                allow(SYS_ioctl, &ioctl_type(0xae));
                // Allow the calls that `soft-kvm` uses to copy ioctl arguments when it is preloaded
                // into this process.
                for number in [SYS_process_vm_readv, SYS_process_vm_writev] {
                    allow(number, &[equal(0, std::process::id().cast_signed())]);
                }
                &[SYS_rt_sigpending, SYS_rt_sigtimedwait]
            }
            Self::NativeExecution => {
                // Allow the ioctls of a seccomp listener.
                allow(SYS_ioctl, &ioctl_type(b'!'));
                allow(SYS_clone, &[equal(0, CLONE_VM | CLONE_VFORK | SIGCHLD)]);
                allow(SYS_sched_setaffinity, &[equal(0, 0)]);
                allow(SYS_socketpair, &stream_pair);
                allow(SYS_prctl, &[equal(0, PR_SET_TSC)]);
                for (option, value) in [
                    (PR_SET_PDEATHSIG, SIGKILL),
                    (PR_SET_DUMPABLE, 0),
                    (PR_SET_NO_NEW_PRIVS, 1),
                ] {
                    allow(SYS_prctl, &[equal(0, option), equal(1, value)]);
                }
                NATIVE
            }
        };
        unconditional.iter().for_each(|&number| allow(number, &[]));
    }
}
