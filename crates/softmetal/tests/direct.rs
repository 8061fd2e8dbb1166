//! Native execution from each program's first instruction. Skipped without apt or gcc.

mod toolchains;
mod transparency;

use std::process::Command;

use test_support::{require, skip};

use crate::common::{RunOutput, TempFile, boot, compile, run};

const NO_CPUID_FAULT: &str = "USER_STUBS_NO_CPUID_FAULT";
const NO_MASKS: &str = "NATIVE_PROGRAMS_NO_MASKS";

/// The value in a row of `--counters`.
fn counter(ended: &RunOutput, label: &str) -> u64 {
    let row = ended.errors.lines().find(|line| line.contains(label));
    let number = row.and_then(|row| row.split('┆').nth(1));
    number
        .expect(&ended.errors)
        .trim()
        .replace(',', "")
        .parse()
        .unwrap()
}

/// Exercises paging, signals and scheduling: threads, forks, mapped files, handled faults,
/// self-modifying code and timers. Also reads the CPU number, features and time without system
/// calls.
const PROGRAM: &[u8] = br#"
#define _GNU_SOURCE
#include <cpuid.h>
#include <fcntl.h>
#include <math.h>
#include <pthread.h>
#include <sched.h>
#include <setjmp.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>
static volatile sig_atomic_t ticks;
static sigjmp_buf back;
static void tick(int s) { ticks++; }
static void fault(int s, siginfo_t *i, void *c) { siglongjmp(back, 1 + ((uintptr_t)i->si_addr >> 12 & 15)); }
static uint64_t mix(uint64_t x, int n) { while (n--) x = (x ^ x >> 29) * 0xbf58476d1ce4e5b9 + n; return x; }
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static uint64_t sum;
static void *worker(void *p) {
    for (int i = 0; i < 200; i++) { uint64_t x = mix((uintptr_t)p + i, 500); pthread_mutex_lock(&lock); sum += x; pthread_mutex_unlock(&lock); }
    return 0;
}
/* On a page of its own, which is not executed for long between two calls. */
__attribute__((noipa, aligned(4096), section(".text.asks"))) static unsigned features(void) {
    unsigned a, b = 0, c, d; __get_cpuid_count(7, 0, &a, &b, &c, &d); return b;
}
__attribute__((noipa, aligned(4096), section(".text.asks"))) static uint64_t counter(void) { return __builtin_ia32_rdtsc(); }
__asm__(".pushsection .text.asks, 1; .balign 4096; .popsection");
int main(void) {
    unsigned early = 0;
    uint64_t counted = 0;
    for (int i = 0; i < 300; i++) { syscall(SYS_getpid); if (i % 100 == 99) early |= features(); if (i == 250) counted = counter(); }
    pthread_t t[4];
    for (intptr_t i = 0; i < 4; i++) pthread_create(&t[i], 0, worker, (void *)i);
    for (int i = 0; i < 4; i++) pthread_join(t[i], 0);
    printf("threads %lx\n", sum);

    char *own = mmap(0, 1 << 22, 3, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0), *all = mmap(0, 4096, 3, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    for (int i = 0; i < 1 << 22; i += 512) own[i] = i >> 9;
    for (int i = 0; i < 3; i++) if (!fork()) { for (int k = 0; k < 1 << 22; k += 4096) own[k] += i + 1; all[i] = mix(own[4096 * 7], 90); _exit(own[4096 * 5]); }
    int status, ends = 0; while (wait(&status) > 0) ends += WEXITSTATUS(status);
    printf("forks %d %d %d %d %d\n", ends, all[0], all[1], all[2], own[4096 * 5]);

    int fd = open("/tmp/direct", O_RDWR | O_CREAT | O_TRUNC, 0600); ftruncate(fd, 1 << 20);
    uint64_t *file = mmap(0, 1 << 20, 3, MAP_SHARED, fd, 0), seen = 0, x;
    for (int turn = 0; turn < 3; turn++) {
        for (int i = 0; i < 1 << 17; i += 64) file[i] += mix(i + turn, 3);
        fsync(fd); x = 5; pwrite(fd, &x, 8, 4096 * 9); seen += file[512 * 9];
        for (int i = 0; i < 256; i++) { pread(fd, &x, 8, i * 4096); seen = seen * 31 + x; }
    }
    printf("file %lx\n", seen);

    struct sigaction handler = { .sa_sigaction = fault, .sa_flags = SA_SIGINFO | SA_NODEFER }; sigaction(SIGSEGV, &handler, 0);
    int caught = 0, where = 0;
    for (int i = 0; i < 16; i++) {
        mprotect(own + i * 4096, 4096, i % 2 ? PROT_READ : PROT_NONE);
        if (!(where = sigsetjmp(back, 1))) own[i * 4096] = 1; else caught += where;
        mprotect(own + i * 4096, 4096, 3); own[i * 4096]++;
    }
    madvise(own, 1 << 21, MADV_DONTNEED); munmap(own + (1 << 21), 1 << 20);
    char *moved = mremap(own, 1 << 20, 1 << 23, MREMAP_MAYMOVE); moved[5 << 20] = 3;
    printf("faults %d %d %d\n", caught, moved[4096], moved[5 << 20]);

    uint8_t *code = mmap(0, 4096, 7, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0); int made = 0;
    for (int i = 0; i < 100; i++) { memcpy(code, "\xb8\0\0\0\0\xc3", 6); code[1] = i; made += ((int (*)(void))code)(); }
    /* A loop that counts on its own page: mov ecx, 1000; inc dword [rip + 53]; dec ecx; jnz; ret */
    memcpy(code + 128, "\xb9\xe8\3\0\0\xff\5\x35\0\0\0\xff\xc9\x75\xf6\xc3", 16); ((void (*)(void))(code + 128))();
    printf("code %d %d\n", made, *(int *)(code + 192));

    signal(SIGALRM, tick); struct itimerval v = { { 0, 2000 }, { 0, 2000 } }; setitimer(ITIMER_REAL, &v, 0);
    uint64_t before = mix(1, 1000), same = 1; long double y = 2;
    while (ticks < 5) { same &= mix(1, 1000) == before; y = sqrtl(y + 2); }
    printf("timers %d %d\n", (int)same, (int)(y * 1000 + 0.5));

    unsigned here, told; syscall(SYS_getcpu, &here, 0, 0);
    cpu_set_t one; CPU_ZERO(&one); CPU_SET(here, &one); sched_setaffinity(0, sizeof one, &one);
    syscall(SYS_getcpu, &here, 0, 0); getcpu(&told, 0);
    struct timespec now[3]; int ordered = 0;
    for (int i = 0; i < 100; i++) {
        syscall(SYS_clock_gettime, CLOCK_MONOTONIC, now); clock_gettime(CLOCK_MONOTONIC, now + 1); syscall(SYS_clock_gettime, CLOCK_MONOTONIC, now + 2);
        int64_t ns[3]; for (int k = 0; k < 3; k++) ns[k] = now[k].tv_sec * 1000000000 + now[k].tv_nsec;
        ordered += ns[0] <= ns[1] && ns[1] <= ns[2];
    }
    printf("vdso %d %d\n", here == told, ordered);

    unsigned a, b = 0, c, d, known = 0; char word[64];
    __get_cpuid_count(7, 0, &a, &b, &c, &d);
    FILE *info = fopen("/proc/cpuinfo", "r"); while (fscanf(info, "%63s", word) == 1) known |= !strcmp(word, "avx2");
    /* The same in code that was made here: push rbx; mov eax, 7; xor ecx, ecx; cpuid; mov eax, ebx; pop rbx; ret */
    memcpy(code + 64, "\x53\xb8\7\0\0\0\x31\xc9\x0f\xa2\x89\xd8\x5b\xc3", 14);
    /* rdtsc; shl rdx, 32; or rax, rdx; ret. The host's counter would be ahead of the guest's. */
    memcpy(code + 256, "\x0f\x31\x48\xc1\xe2\x20\x48\x09\xd0\xc3", 10);
    printf("rdtsc %d\n", counted < ((uint64_t (*)(void))(code + 256))());
    printf("cpuid %d %d %d\n", known == (b >> 5 & 1), early == b, ((unsigned (*)(void))(code + 64))() == b);
}
"#;

#[test]
#[ignore = "system test"]
fn native_programs_match_host() {
    require!(program "apt-get");
    let given = TempFile::new("all.c", PROGRAM);
    let Some(program) = compile(&given, &["-O2", "-static", "-pthread", "-lm"]) else {
        return;
    };
    let expected = Command::new(&program).output().unwrap().stdout;
    let expected = String::from_utf8(expected).unwrap();
    assert_eq!(expected.lines().count(), 9, "{expected}");
    let dir = given.dir().to_str().unwrap();
    // With `BOOT_DIRECT_CHECK`, the translator re-executes the first 500 intervals of native
    // execution, and must get the same results.
    let ended: RunOutput =
        pin_to_last_cpu(&boot(&["--direct=0", "--share", dir, "--run", "./program"]))
            .env("BOOT_DIRECT_CHECK", "500")
            .output()
            .unwrap()
            .into();
    if ended.code == Some(2) && ended.errors.contains("does not let a stub process") {
        return skip("native-execution", &ended.errors);
    }
    assert_eq!(ended.out, expected, "{}", ended.errors);
    let count = |label| counter(&ended, label);
    assert!(count("same result") > 200, "{}", ended.errors);
    assert_eq!(count("DIFFERENT"), 0, "{}", ended.errors);
    assert!(count("system calls and exceptions") > 1_000);
}

/// By default only host programs run natively, and only where the options allow it.
#[test]
#[ignore = "system test"]
fn host_programs_run_natively_by_default() {
    require!(program "apt-get");
    let given = TempFile::new("file", b"");
    let dir = given.dir().to_str().unwrap();
    let work = "i=0; while [ $i -lt 30000 ]; do i=$((i+1)); done; echo $i";
    let has_run = |more: &[&str]| {
        let ended = run(&[&["--counters", "--share", dir, "--run", work], more].concat());
        assert!(ended.out.starts_with("30000\n"), "{}", ended.errors);
        ended
            .errors
            .contains("programs switched to native execution")
    };
    require!("native-execution", has_run(&["--host-tools"]));
    assert!(!has_run(&["--host-tools", "--direct=off"]));
    assert!(!has_run(&["--host-tools", "--icount"]));
    assert!(!has_run(&[]), "they are the guest's own");
}

/// Pins the command to the last host CPU. The vCPU is number 0, so this reveals whether programs
/// see the host's CPU number or the guest's.
fn pin_to_last_cpu(command: &Command) -> Command {
    let allowed = std::fs::read_to_string("/proc/self/status").unwrap();
    let allowed = allowed
        .lines()
        .find(|line| line.starts_with("Cpus_allowed_list"));
    let last = allowed.unwrap().rsplit(['\t', ',', '-']).next().unwrap();
    let mut pinned = Command::new("taskset");
    pinned.args(["-c", last]).arg(command.get_program());
    pinned.args(command.get_args());
    pinned
}

#[test]
fn deterministic_options_reject_native_execution() {
    for (option, why) in [
        (["--icount", "--cpus=1"], "--icount"),
        (["--svm", "--cpus=1"], "--svm"),
        (["--gdb=1", "--cpus=1"], "--gdb"),
        (["--cpus=2", "--quiet"], "--threads"),
    ] {
        let ended = run(&["--direct", option[0], "--run", "true"]);
        assert_eq!(ended.code, Some(2), "{}", ended.errors);
        assert!(ended.errors.contains(why), "{}", ended.errors);
    }
}

/// Computes until it runs natively, then uses state that a stub process cannot hold: 32-bit code,
/// other segments, flags that signals do not preserve, and trapping instructions.
const UNUSUAL_STATE: &[u8] = br#"
#define _GNU_SOURCE
#include <setjmp.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>
static sigjmp_buf back;
static void caught(int s) { siglongjmp(back, s); }
#define SIGNAL(code) ({ int s = sigsetjmp(back, 1); if (!s) __asm__ volatile(code); s; })
int main(void) {
    uint8_t *low = mmap((void *)0x20000000, 8192, 7, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, -1, 0);
    /* xor eax, eax; inc eax, three times; retf: REX prefixes in 64-bit code. */
    memcpy(low, "\x31\xc0\x40\x40\x40\xcb", 6);
    uint32_t *stack = (uint32_t *)(low + 8000);
    volatile uint64_t sum = 0; int counted = 0;
    for (int round = 0; round < 3; round++) {
        for (int i = 0; i < 60000000; i++) sum += i;
        uint64_t count; stack[0] = 0x20000000; stack[1] = 0x23;
        __asm__ volatile("lea 1f(%%rip), %%rax; mov %%eax, 8(%1); movl $0x33, 12(%1); mov %%rsp, %%r12; mov %1, %%rsp; lretl; 1: mov %%r12, %%rsp"
            : "=&a"(count) : "r"(stack) : "r12", "memory", "cc");
        counted += count;
    }
    printf("32-bit code %d\n", counted);

    uint64_t flags, segment;
    __asm__ volatile("pushfq; orl $0x4000, (%%rsp); popfq" ::: "memory", "cc"); getppid();
    __asm__ volatile("pushfq; pop %0; pushq $0x202; popfq" : "=r"(flags) :: "memory", "cc");
    __asm__ volatile("mov %0, %%ds; mov %0, %%es" :: "r"(0x2b)); getppid();
    __asm__ volatile("mov %%ds, %0" : "=r"(segment));
    printf("kept %d %x\n", (int)(flags >> 14 & 1), (int)segment);

    signal(SIGSEGV, caught); signal(SIGTRAP, caught);
    printf("traps %d %d %d %d\n", SIGNAL("int $4"), SIGNAL(".byte 0xcd, 3"), SIGNAL("int3"), SIGNAL(".byte 0xf1"));
}
"#;

#[test]
#[ignore = "system test"]
fn unsupported_state_falls_back_to_translator() {
    require!(program "apt-get");
    let given = TempFile::new("awkward.c", UNUSUAL_STATE);
    let Some(program) = compile(&given, &["-O1", "-static", "-mno-red-zone"]) else {
        return;
    };
    let expected = Command::new(&program).output().unwrap().stdout;
    let expected = String::from_utf8(expected).unwrap();
    assert_eq!(expected, "32-bit code 9\nkept 1 2b\ntraps 11 5 5 5\n");
    let dir = given.dir().to_str().unwrap();
    let all_modes = vec!["--direct=off", "--direct", "--direct=0"];
    for direct in test_support::sized(vec!["--direct=0"], all_modes) {
        let ended: RunOutput = boot(&[direct, "--share", dir, "--run", "./program"])
            .output()
            .unwrap()
            .into();
        if ended.errors.contains("does not let a stub process") {
            return skip("native-execution", &ended.errors);
        }
        assert_eq!(ended.out, expected, "{direct}: {}", ended.errors);
    }
}
