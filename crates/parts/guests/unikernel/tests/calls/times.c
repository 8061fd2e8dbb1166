/* Clocks: which of them run while the program sleeps. */
#include "say.h"
#include <sys/resource.h>
#include <sys/times.h>
#include <time.h>

static long ms(clockid_t clock)
{
	struct timespec time;
	clock_gettime(clock, &time);
	return time.tv_sec * 1000 + time.tv_nsec / 1000000;
}

/* The CPU time of this process in microseconds. */
static long used_time(void)
{
	struct rusage usage;
	getrusage(RUSAGE_SELF, &usage);
	return usage.ru_utime.tv_sec * 1000000 + usage.ru_utime.tv_usec;
}

int main(void)
{
	struct timespec time = {0, 200000000};
	clockid_t clocks[] = {CLOCK_MONOTONIC, CLOCK_REALTIME, CLOCK_PROCESS_CPUTIME_ID, CLOCK_THREAD_CPUTIME_ID};
	long before[4];
	clock_t used = clock();
	/* A busy host may take a long time to start the program. */
	long user = used_time();
	for (int at = 0; at < 4; at++)
		before[at] = ms(clocks[at]);
	say("nanosleep: %s", result(nanosleep(&time, 0)));
	for (int at = 0; at < 4; at++)
		say("clock %d has advanced by 0.2 s: %d", clocks[at], ms(clocks[at]) - before[at] >= 200);
	say("clock() has not: %d", clock() - used < CLOCKS_PER_SEC / 10);
	say("nor has getrusage: %d", used_time() - user < 150000);
	struct rusage usage;
	say("getrusage of nobody: %s", result(getrusage(77, &usage)));
	volatile long sum = 0;
	long busy = ms(CLOCK_PROCESS_CPUTIME_ID);
	while (ms(CLOCK_PROCESS_CPUTIME_ID) - busy < 30)
		sum++;
	say("work takes the processor's time: %d", ms(CLOCK_PROCESS_CPUTIME_ID) - busy >= 30);
	say("no clock: %s", result(clock_gettime(99, &time)));
	time.tv_nsec = 2000000000;
	say("no time: %s", result(nanosleep(&time, 0)));
	return 0;
}
