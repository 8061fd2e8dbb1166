/* uhid: one thread creates a device that the kernel refuses, the other sends input to it. */
#include "two.h"
#include <linux/uhid.h>

static int send_input(void)
{
	static const struct uhid_event input = { UHID_INPUT2, .u.input2.size = 1 };
	return write(fd, &input, 8);
}

static void one(void)
{
	/* A tablet that HID leaves to another driver. */
	static const struct uhid_event create = {
		UHID_CREATE2, .u.create2 = { .rd_size = 1, .bus = BUS_USB, .vendor = 0x8ca, .product = 0x10 },
	};
	write(fd, &create, sizeof create);
	do
		sched_yield();
	while (send_input() > 0);
	write(fd, &(__u32){ UHID_DESTROY }, 4);
}

static void other(void)
{
	send_input();
}

int main(void)
{
	fd = must_open("/dev/uhid", O_RDWR);
	both();
}
