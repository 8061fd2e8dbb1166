// Compares the vDSO's time with the kernel's, and checks that the vDSO's bytes never change.
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/auxv.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static void forbidden(int signal) { _exit(write(1, "forbidden\n", 10) != 10); }

int main(void) {
    static char before[4096];
    const char *vdso = (const char *)getauxval(AT_SYSINFO_EHDR);
    memcpy(before, vdso, sizeof before);
    long last = 0, backwards = 0, repeated = 0, changed = 0;
    struct timespec time;
    for (int i = 0; i < 100000; i++) {
        if (i % 100 == 0) syscall(SYS_clock_gettime, CLOCK_MONOTONIC, &time);
        else clock_gettime(CLOCK_MONOTONIC, &time);
        long now = time.tv_sec * 1000000000 + time.tv_nsec;
        backwards += now < last;
        repeated += now == last;
        last = now;
        if (i % 25000 == 0) changed += memcmp(before, vdso, sizeof before) != 0;
    }
    printf("backwards %ld, stands still %d, changed %ld\n", backwards, repeated > 90000, changed);
    fflush(stdout);
    signal(SIGSEGV, forbidden);
    prctl(PR_SET_TSC, PR_TSC_SIGSEGV);
    clock_gettime(CLOCK_MONOTONIC, &time);
}
