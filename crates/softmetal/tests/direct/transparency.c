/* Prints values that must not depend on whether a program runs natively. */
#define _GNU_SOURCE
#include <pthread.h>
#include <sched.h>
#include <setjmp.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

#define PAGE 4096
#define RWX (PROT_READ | PROT_WRITE | PROT_EXEC)

/* Its argument is a zeroed buffer. */
typedef unsigned long probe(void *);

/* Each has its own page, so that no other probe has it translated. */
#define PROBE(name, code) \
    probe name; \
    asm(".text; .balign 4096; " #name ": " code "; ret; .balign 4096")
#define WITH_LEAF(code) "push %rbx; mov $0x80000002, %eax; " code "; pop %rbx"

PROBE(operand, "mov $0xa20f, %eax");
PROBE(table, "mov 1f(%rip), %rax; ret; .balign 256; 1: .quad 0x2464ae0fa20fc031");
PROBE(own_code, WITH_LEAF("1: cpuid; movzwl 1b(%rip), %eax"));
PROBE(brand, WITH_LEAF("cpuid"));
PROBE(hidden, WITH_LEAF("jmp 1f; .byte 0xb8; 1: cpuid"));
PROBE(crossing, WITH_LEAF(".fill 4089, 1, 0x90; cpuid"));
PROBE(xgetbv, "xor %ecx, %ecx; xgetbv");
PROBE(xsavec, "mov $-1, %eax; cltd; xsavec (%rdi); mov 520(%rdi), %rax");
PROBE(rdpkru, "xor %ecx, %ecx; rdpkru");
PROBE(rdpid, "rdpid %rax");
PROBE(rdtscp, "rdtscp; mov %ecx, %eax");
PROBE(rdrand, "rdrand %eax; xor %eax, %eax");
PROBE(lsl, "mov $0x7a, %eax; inc %eax; lsl %eax, %eax");
PROBE(sidt, "sidt (%rdi); mov (%rdi), %rax");
/* Linux emulates it without clearing the upper half of RAX, which may hold a random address. */
PROBE(smsw, "xor %eax, %eax; smsw %eax");

/* As `brand`. */
static const char CPUID[] = "\x53\xb8\x02\0\0\x80\x0f\xa2\x5b\xc3";
static sigjmp_buf back;

static void caught(int signal) { siglongjmp(back, signal); }

static unsigned long call(void *code) {
    alignas(64) char buffer[4 * PAGE] = {0};
    /* Long enough to return from the translator. */
    for (volatile int i = 0; i < 200000; i++) {}
    return ((probe *)code)(buffer);
}

static void show(const char *name, probe *code) {
    int signal = sigsetjmp(back, 1);
    if (signal)
        printf("%s signal %d\n", name, signal);
    else
        printf("%s %lx\n", name, call(code));
}
#define SHOW(name) show(#name, name)

static void pin(int cpu) {
    cpu_set_t set = {0};
    CPU_SET(cpu, &set);
    sched_setaffinity(0, sizeof set, &set);
}

static void *write_on_other_cpu(void *code) {
    pin(1);
    return memcpy(code, CPUID, sizeof CPUID);
}

enum writer { ITSELF, ALIAS, KERNEL, PROCESS, THREAD, WRITERS };

/* Writes CPUID to a page that has already run, and runs the page again. */
static unsigned long rewritten(enum writer writer) {
    int file = memfd_create("code", 0);
    pthread_t thread;
    ftruncate(file, PAGE);
    char *code = mmap(0, PAGE, RWX, MAP_SHARED, file, 0);
    char *alias = mmap(0, PAGE, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    *alias = *code = 0xc3;
    call(code);
    if (writer == KERNEL) {
        pwrite(file, CPUID, sizeof CPUID, 0);
    } else if (writer == PROCESS) {
        if (!fork()) _exit(!write_on_other_cpu(alias));
        wait(0);
    } else if (writer == THREAD) {
        pthread_create(&thread, 0, write_on_other_cpu, alias);
        pthread_join(thread, 0);
    } else {
        memcpy(writer == ALIAS ? alias : code, CPUID, sizeof CPUID);
    }
    return call(code);
}

static unsigned long beside_code(void *unused) {
    volatile unsigned long *page = mmap(0, PAGE, RWX, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    page[0] = 0xc3;
    page[32] = 0x7f0d7d6fa20f;
    call((void *)page);
    return page[32];
}

int main(void) {
    pin(0);
    signal(SIGILL, caught);
    signal(SIGSEGV, caught);
    SHOW(operand), SHOW(table), SHOW(own_code), SHOW(beside_code);
    SHOW(brand), SHOW(hidden), SHOW(crossing);
    for (enum writer writer = 0; writer < WRITERS; writer++)
        printf("rewritten %lx\n", rewritten(writer));
    SHOW(xgetbv), SHOW(xsavec), SHOW(rdpkru), SHOW(rdpid), SHOW(rdtscp), SHOW(rdrand);
    SHOW(lsl), SHOW(sidt), SHOW(smsw);
}
