/* ALSA timer: both threads select a timer on one file, which closes the previous timer. */
#include "two.h"
#include <sound/asound.h>

static void one(void)
{
	struct snd_timer_select to = { .id = { .dev_class = SNDRV_TIMER_CLASS_GLOBAL, .device = SNDRV_TIMER_GLOBAL_SYSTEM } };
	ioctl(fd, SNDRV_TIMER_IOCTL_SELECT, &to);
}

static void other(void)
{
	one();
}

int main(void)
{
	fd = must_open("/dev/snd/timer", O_RDWR);
	both();
}
