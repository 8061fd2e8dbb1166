/* ALSA timer: one thread changes the size of the event queue, the other reads an event from it. */
#include "two.h"
#include <sound/asound.h>

static void one(void)
{
	static int round;
	struct snd_timer_params params = {
		.flags = SNDRV_TIMER_PSFLG_EARLY_EVENT, .ticks = 1, .queue_size = 32 + round++ % 2 * 64,
	};
	ioctl(fd, SNDRV_TIMER_IOCTL_PARAMS, &params);
}

static void other(void)
{
	struct snd_timer_tread event;
	if (read(fd, &event, sizeof event) > 0 && event.val == POISON)
		errx(1, "WRONG: an event contains freed memory");
}

int main(void)
{
	struct snd_timer_select to = { .id.dev_class = SNDRV_TIMER_CLASS_GLOBAL };
	fd = must_open("/dev/snd/timer", O_RDWR | O_NONBLOCK);
	if (ioctl(fd, SNDRV_TIMER_IOCTL_TREAD, &(int){ 1 }) || ioctl(fd, SNDRV_TIMER_IOCTL_SELECT, &to))
		err(2, "timer");
	both();
}
