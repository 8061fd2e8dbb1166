/* n_hdlc on a pseudo terminal: one thread sends a frame that had to wait, the other flushes it. */
#include "two.h"
#include <termios.h>

static void one(void)
{
	tcflow(fd, TCOOFF);
	write(fd, "x", 1);
	tcflow(fd, TCOON);
	write(fd, "y", 1);
}

static void other(void)
{
	tcflush(fd, TCOFLUSH);
}

int main(void)
{
	fd = must_open("/dev/ptmx", O_RDWR | O_NONBLOCK);
	if (ioctl(fd, TIOCSETD, &(int){ N_HDLC }))
		err(2, "n_hdlc");
	both();
}
