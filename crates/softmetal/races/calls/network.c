/* Sockets and network devices. Nothing leaves the guest. */
#include "calls.h"
#include <netinet/in.h>
#include <net/if.h>
#include <linux/can.h>
#include <linux/can/bcm.h>
#include <linux/can/j1939.h>
#include <linux/can/raw.h>
#include <linux/if_tun.h>
#include <linux/llc.h>
#include <linux/ppp_defs.h>
#include <linux/ppp-ioctl.h>
#include <linux/tipc.h>
#include <linux/vm_sockets.h>

#define AT(address) (struct sockaddr *)&(address), sizeof(address)
#define VCAN "ip link add dev vcan0 type vcan; ip link set vcan0 up"

static struct sockaddr_can vcan(void)
{
	return (struct sockaddr_can){ AF_CAN, if_nametoindex("vcan0") };
}

GROUP(bcm, "vcan can-bcm", VCAN)
{
	struct sockaddr_can at = vcan();
	int fd = socket(AF_CAN, SOCK_DGRAM | SOCK_NONBLOCK, CAN_BCM);
	connect(fd, AT(at));
	return fd;
}
static void bcm(int fd, int opcode, int flags)
{
	struct bcm_msg_head *head = memset(buffer, 0, 128);
	*head = (struct bcm_msg_head){ opcode, flags, 2, { 0, 200 }, { 0, 300 }, 5, 1 };
	head->frames[0] = (struct can_frame){ .can_id = 5, .len = 1, .data = { rand() } };
	write(fd, head, sizeof *head + sizeof(struct can_frame));
}
CALL(bcm, transmit) { bcm(fd, i & 1 ? TX_DELETE : TX_SETUP, SETTIMER | STARTTIMER); }
CALL(bcm, receive) { bcm(fd, i & 1 ? RX_DELETE : RX_SETUP, SETTIMER | STARTTIMER); }
CALL(bcm, send) { bcm(fd, TX_SEND, 0); bcm(fd, RX_READ, 0); read(fd, buffer, 128); }
CALL(bcm, proc) { read_file("/proc/net/can/rcvlist_sff"); set_link("vcan0", i % 8); }

GROUP(isotp, "vcan can-isotp", VCAN) { return socket(AF_CAN, SOCK_DGRAM | SOCK_NONBLOCK, CAN_ISOTP); }
CALL(isotp, bind)
{
	struct sockaddr_can at = vcan();
	at.can_addr.tp.rx_id = 1 + (i & 1), at.can_addr.tp.tx_id = 2 - (i & 1);
	bind(fd, AT(at));
}
CALL(isotp, send) { isotp_bind(fd, getpid()); write(fd, buffer, i & 1 ? 4 : 40); read(fd, buffer, 64); }
CALL(isotp, link) { set_link("vcan0", i % 4); }

GROUP(j1939, "vcan can-j1939", VCAN) { return socket(AF_CAN, SOCK_DGRAM | SOCK_NONBLOCK, CAN_J1939); }
static struct sockaddr_can ecu(int name, int address)
{
	struct sockaddr_can at = vcan();
	at.can_addr.j1939.name = name, at.can_addr.j1939.addr = address;
	at.can_addr.j1939.pgn = J1939_NO_PGN;
	return at;
}
CALL(j1939, bind) { struct sockaddr_can at = ecu(i & 2, 0x20 + (i & 1)); bind(fd, AT(at)); }
CALL(j1939, send)
{
	struct sockaddr_can to = ecu(0, 0x21);
	if (sendto(fd, buffer, i & 1 ? 4 : 40, MSG_DONTWAIT, AT(to)) < 0)
		j1939_bind(fd, 0);
	recv(fd, buffer, 64, i & 2 ? MSG_ERRQUEUE : 0);
}
CALL(j1939, options)
{
	setsockopt(fd, SOL_CAN_J1939, SO_J1939_FILTER, buffer, i % 3 * sizeof(struct j1939_filter));
	setsockopt(fd, SOL_CAN_J1939, i & 2 ? SO_J1939_ERRQUEUE : SO_J1939_PROMISC, INT(i & 1), 4);
}
CALL(j1939, link) { set_link("vcan0", i % 4); }

GROUP(vsock, "vsock_loopback", ":") { return socket(AF_VSOCK, SOCK_STREAM | SOCK_NONBLOCK, 0); }
CALL(vsock, listen)
{
	struct sockaddr_vm at = { AF_VSOCK, 0, 99, VMADDR_CID_LOCAL };
	bind(fd, AT(at));
	listen(fd, 2);
	close(accept(fd, NULL, NULL));
}
CALL(vsock, connect)
{
	struct sockaddr_vm at = { AF_VSOCK, 0, 99, VMADDR_CID_LOCAL };
	int own = make_vsock();
	connect(i & 1 ? own : fd, AT(at));
	write(own, buffer, 8);
	close(own);
}
CALL(vsock, options)
{
	setsockopt(fd, AF_VSOCK, SO_VM_SOCKETS_BUFFER_SIZE, &(long){ 4096 + i }, 8);
	read(fd, buffer, 8);
	shutdown(fd, i % 3);
}

GROUP(tipc, "tipc", ":") { return socket(AF_TIPC, SOCK_RDM | SOCK_NONBLOCK, 0); }
CALL(tipc, bind)
{
	struct sockaddr_tipc at = { AF_TIPC, TIPC_SERVICE_RANGE, i & 1 ? -2 : 2, .addr.nameseq = { 99, 1, 5 } };
	bind(fd, AT(at));
}
CALL(tipc, send)
{
	struct sockaddr_tipc to = { AF_TIPC, 1 + (i & 1), 2, .addr.nameseq = { 99, 1, i & 1 ? 0 : 5 } };
	sendto(fd, buffer, 8, MSG_DONTWAIT, AT(to));
	read(fd, buffer, 64);
}
CALL(tipc, group)
{
	struct tipc_group_req group = { 99, 1, 2, 3 };
	setsockopt(fd, SOL_TIPC, i & 1 ? TIPC_GROUP_LEAVE : TIPC_GROUP_JOIN, &group, i & 1 ? 0 : sizeof group);
}
CALL(tipc, poll) { poll(&(struct pollfd){ fd, POLLIN | POLLOUT }, 1, 0); getsockopt(fd, SOL_TIPC, TIPC_GROUP_JOIN, buffer, (socklen_t *)INT(4)); }

GROUP(llc, "llc2 dummy", "ip link add dummy1 type dummy; ip link set dummy1 address 2:0:0:0:0:1 up")
{
	return socket(AF_LLC, (rand() & 1 ? SOCK_DGRAM : SOCK_STREAM) | SOCK_NONBLOCK, 0);
}
static struct sockaddr_llc station = { AF_LLC, 1, .sllc_sap = 0x20, .sllc_mac = { 2, 0, 0, 0, 0, 1 } };
CALL(llc, bind) { bind(fd, AT(station)); listen(fd, 1); }
CALL(llc, send) { i & 1 ? connect(fd, AT(station)) : sendto(fd, buffer, 8, MSG_DONTWAIT, AT(station)); }
CALL(llc, proc) { read_file(i & 1 ? "/proc/net/llc/socket" : "/proc/net/llc/core"); shutdown(fd, 2); }

GROUP(tun, "tun", ":") { return open("/dev/net/tun", DEVICE); }
CALL(tun, attach)
{
	struct ifreq link = { .ifr_name = "tap0", .ifr_flags = IFF_TAP | IFF_NO_PI | IFF_MULTI_QUEUE };
	ioctl(fd, TUNSETIFF, &link);
	ioctl(fd, TUNSETPERSIST, 1);
	set_link("tap0", 1);
}
CALL(tun, queue)
{
	struct ifreq link = { .ifr_flags = i & 1 ? IFF_ATTACH_QUEUE : IFF_DETACH_QUEUE };
	tun_attach(fd, i);
	ioctl(fd, TUNSETQUEUE, &link);
}
CALL(tun, write) { write(fd, buffer, 64); read(fd, buffer + 64, 256); poll(&(struct pollfd){ fd, POLLIN }, 1, 0); }

GROUP(ppp, "ppp_generic ppp_async ppp_deflate", ":") { return open("/dev/ppp", DEVICE); }
CALL(ppp, unit) { ioctl(fd, i & 1 ? PPPIOCATTACH : PPPIOCNEWUNIT, INT(i & 1 ? 0 : -1)); }
CALL(ppp, write) { write(fd, "\0\x21""data", 6); read(fd, buffer, 64); poll(&(struct pollfd){ fd, POLLIN }, 1, 0); }
CALL(ppp, compress)
{
	struct ppp_option_data option = { (__u8 *)"\x1a\x04\x78\0", 4, i & 1 };
	ioctl(fd, PPPIOCSCOMPRESS, &option);
	ioctl(fd, PPPIOCSMAXCID, INT(4));
	ioctl(fd, PPPIOCSFLAGS, INT(i & 2 ? SC_CCP_OPEN | SC_COMP_TCP : 0));
}
