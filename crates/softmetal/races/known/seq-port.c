/* ALSA sequencer: one thread creates a port, the other deletes it while it is being filled in. */
#include "two.h"
#include <sound/asequencer.h>

static int client;

static void other(void)
{
	struct snd_seq_port_info port = { .addr = { client, 5 } };
	ioctl(fd, SNDRV_SEQ_IOCTL_DELETE_PORT, &port);
}

static void one(void)
{
	struct snd_seq_port_info port = { .addr = { client, 5 }, .flags = SNDRV_SEQ_PORT_FLG_GIVEN_PORT, .name = "port" };
	ioctl(fd, SNDRV_SEQ_IOCTL_CREATE_PORT, &port);
	other();
}

int main(void)
{
	fd = must_open("/dev/snd/seq", O_RDWR);
	if (ioctl(fd, SNDRV_SEQ_IOCTL_CLIENT_ID, &client))
		err(2, "seq");
	both();
}
