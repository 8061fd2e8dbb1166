/* vsock: one thread sets the buffer size, the other changes the transport. No connection succeeds. */
#include "two.h"
#include <sys/socket.h>
#include <linux/vm_sockets.h>

static void one(void)
{
	static unsigned long long round;
	unsigned long long size = 4096 + round++ % 2;
	setsockopt(fd, AF_VSOCK, SO_VM_SOCKETS_BUFFER_SIZE, &size, sizeof size);
}

static void other(void)
{
	struct sockaddr_vm local = { .svm_family = AF_VSOCK, .svm_cid = VMADDR_CID_LOCAL, .svm_port = 9 };
	struct sockaddr_vm no_guest = { .svm_family = AF_VSOCK, .svm_cid = 5, .svm_port = 9 };
	connect(fd, (struct sockaddr *)&local, sizeof local);
	connect(fd, (struct sockaddr *)&no_guest, sizeof no_guest);
}

int main(void)
{
	fd = socket(AF_VSOCK, SOCK_SEQPACKET, 0);
	if (fd < 0)
		err(2, "vsock");
	both();
}
