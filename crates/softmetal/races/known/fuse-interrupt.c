/* FUSE: one thread of a server reads that a request was interrupted, the other answers the request. */
#include "two.h"
#include <errno.h>
#include <linux/fuse.h>
#include <poll.h>
#include <semaphore.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <sys/vfs.h>

static pthread_t client;
static sem_t answer;
static volatile uint64_t request;

static void one(void)
{
	static union { struct fuse_in_header header; char bytes[16384]; } in;
	struct pollfd readable = { fd, POLLIN };
	if (read(fd, &in, sizeof in) < 0) {
		poll(&readable, 1, -1);
	} else if (in.header.opcode == FUSE_INIT) {
		struct { struct fuse_out_header header; struct fuse_init_out init; } out = {
			{ sizeof out, 0, in.header.unique }, { FUSE_KERNEL_VERSION, FUSE_KERNEL_MINOR_VERSION },
		};
		write(fd, &out, sizeof out);
	} else if (in.header.opcode != FUSE_INTERRUPT) {
		request = in.header.unique;
		pthread_kill(client, SIGUSR1);
		poll(&readable, 1, 100);
		sem_post(&answer);
	} else if (in.header.unique >> 32 == POISON) {
		errx(1, "WRONG: an interrupt contains freed memory");
	}
}

static void other(void)
{
	if (sem_wait(&answer) == 0)
		write(fd, &(struct fuse_out_header){ 16, -EINTR, request }, 16);
}

static void *ask(void *unused)
{
	struct statfs status;
	pin(1);
	for (;;)
		statfs("/mnt", &status);
}

static void ignore(int signal)
{
}

int main(void)
{
	char options[80];
	fd = must_open("/dev/fuse", O_RDWR | O_NONBLOCK);
	sprintf(options, "fd=%d,rootmode=40000,user_id=0,group_id=0", fd);
	mkdir("/mnt", 0755);
	if (mount("race", "/mnt", "fuse", 0, options))
		err(2, "/mnt");
	sem_init(&answer, 0, 0);
	signal(SIGUSR1, ignore);
	pthread_create(&client, NULL, ask, NULL);
	both();
}
