/* Calls one() and other() in loops, on a processor each, for ten seconds. */
#define _GNU_SOURCE
#include <err.h>
#include <fcntl.h>
#include <pthread.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <unistd.h>

/* With slub_debug=P, the kernel fills freed memory with this byte. */
#define POISON 0x6b6b6b6b

static int fd;
static void one(void), other(void);

static int must_open(const char *path, int flags)
{
	int opened = open(path, flags);
	if (opened < 0)
		err(2, "%s", path);
	return opened;
}

static void pin(int processor)
{
	cpu_set_t set;
	CPU_ZERO(&set);
	CPU_SET(processor, &set);
	sched_setaffinity(0, sizeof set, &set);
}

static void *repeat(void *is_other)
{
	pin(is_other != NULL);
	for (;;)
		is_other ? other() : one();
}

static void end(int signal)
{
	/* A client of FUSE cannot exit while its server is open. */
	close(fd);
	_exit(0);
}

static void both(void)
{
	pthread_t thread;
	signal(SIGALRM, end);
	alarm(10);
	pthread_create(&thread, NULL, repeat, "");
	repeat(NULL);
}
