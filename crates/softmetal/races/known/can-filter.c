/* J1939 on a virtual CAN bus: one thread replaces a socket's filters, the other sends to it. */
#include "two.h"
#include <arpa/inet.h>
#include <linux/can.h>
#include <linux/can/j1939.h>
#include <net/if.h>
#include <poll.h>
#include <sys/socket.h>

static int sender;
static struct sockaddr_can to = { .can_family = AF_CAN, .can_addr.j1939 = { .name = J1939_NO_NAME, .addr = 0x20, .pgn = 0x12300 } };

static void one(void)
{
	struct j1939_filter filters[4] = { { .addr = 0x30, .addr_mask = 0xff } };
	setsockopt(fd, SOL_CAN_J1939, SO_J1939_FILTER, filters, sizeof filters);
}

static void other(void)
{
	char byte;
	if (sendto(sender, "x", 1, MSG_DONTWAIT, (struct sockaddr *)&to, sizeof to) != 1)
		return;
	/* The filters always accept the sender. */
	if (poll(&(struct pollfd){ fd, POLLIN }, 1, 1000) == 0)
		errx(1, "WRONG: a frame was filtered out");
	recv(fd, &byte, 1, MSG_DONTWAIT);
}

static int bound(unsigned char address)
{
	struct sockaddr_can at = { .can_family = AF_CAN, .can_ifindex = if_nametoindex("vcan0") };
	int number = socket(PF_CAN, SOCK_DGRAM, CAN_J1939);
	at.can_addr.j1939.name = J1939_NO_NAME;
	at.can_addr.j1939.addr = address;
	at.can_addr.j1939.pgn = J1939_NO_PGN;
	if (number < 0 || bind(number, (struct sockaddr *)&at, sizeof at))
		err(2, "vcan0");
	return number;
}

int main(void)
{
	char byte;
	fd = bound(0x20);
	sender = bound(0x30);
	to.can_ifindex = if_nametoindex("vcan0");
	if (sendto(sender, "x", 1, 0, (struct sockaddr *)&to, sizeof to) != 1 || recv(fd, &byte, 1, 0) != 1)
		err(2, "a frame");
	both();
}
