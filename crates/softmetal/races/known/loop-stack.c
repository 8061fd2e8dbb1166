/* loop: one thread puts a loop device on another one, which the other thread attaches and detaches. */
#include "two.h"
#include <linux/loop.h>

static int lower, upper;

static void one(void)
{
	if (ioctl(upper, LOOP_SET_FD, lower) == 0)
		ioctl(upper, LOOP_CLR_FD);
}

static void other(void)
{
	ioctl(lower, LOOP_SET_FD, fd);
	ioctl(lower, LOOP_CLR_FD);
}

int main(void)
{
	fd = memfd_create("disk", 0);
	ftruncate(fd, 1 << 16);
	lower = must_open("/dev/loop0", O_RDWR);
	upper = must_open("/dev/loop1", O_RDWR);
	both();
}
