//! The system calls that a VM's process and its stubs may make. All others fail with `EPERM`.

use libc::*;

use super::confine::SCOPED_SIGNALS;
use crate::bpf::{Filter, equal, equal64, masked};

/// These act only on the process's own memory, threads and descriptors.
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
const SYS_MSEAL: c_long = 462;
/// These start stubs, which then confine themselves further.
const NATIVE: &[c_long] = &[
    SYS_execve,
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

const fn fail(errno: c_int) -> u32 {
    SECCOMP_RET_ERRNO | errno.cast_unsigned()
}

pub(super) fn filter(landlock: u64) -> Filter {
    let mut filter = Filter::new(fail(EPERM));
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
    if landlock != 0 {
        allow_native_execution(&mut filter, landlock);
    }
    // A filter cannot read this call's flags. The C library falls back to `clone`.
    filter.add(SYS_clone3, &[], fail(ENOSYS));
    filter
}

fn allow_native_execution(filter: &mut Filter, landlock: u64) {
    let mut allow = |number, conditions: &[_]| filter.add(number, conditions, SECCOMP_RET_ALLOW);
    // The requests of a seccomp listener.
    allow(SYS_ioctl, &[masked(1, 0xff00, c_int::from(b'!') << 8)]);
    NATIVE.iter().for_each(|&number| allow(number, &[]));
    allow(SYS_clone, &[equal(0, CLONE_VM | CLONE_VFORK | SIGCHLD)]);
    allow(SYS_sched_setaffinity, &[equal(0, 0)]);
    // Unlike a datagram socket, a stream cannot send to an address.
    allow(
        SYS_socketpair,
        &[equal(0, AF_UNIX), masked(1, !SOCK_CLOEXEC, SOCK_STREAM)],
    );
    allow(SYS_prctl, &[equal(0, PR_SET_TSC)]);
    for (option, value) in [
        (PR_SET_PDEATHSIG, SIGKILL),
        (PR_SET_DUMPABLE, 0),
        (PR_SET_NO_NEW_PRIVS, 1),
    ] {
        allow(SYS_prctl, &[equal(0, option), equal(1, value)]);
    }
    filter.add(
        SYS_kill,
        &[],
        if landlock >= SCOPED_SIGNALS {
            SECCOMP_RET_ALLOW
        } else {
            SECCOMP_RET_TRAP
        },
    );
    // Report success, but keep stubs in the process group that the broker kills.
    filter.add(SYS_setpgid, &[], fail(0));
}
