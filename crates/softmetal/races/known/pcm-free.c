/* ALSA PCM: one thread sets up the buffer, the other frees it. */
#include "two.h"
#include <sound/asound.h>

static void one(void)
{
	struct snd_pcm_hw_params any = { .rmask = ~0u };
	memset(any.masks, 0xff, sizeof any.masks);
	for (int i = 0; i <= SNDRV_PCM_HW_PARAM_LAST_INTERVAL - SNDRV_PCM_HW_PARAM_FIRST_INTERVAL; i++)
		any.intervals[i].max = ~0u;
	ioctl(fd, SNDRV_PCM_IOCTL_HW_PARAMS, &any);
}

static void other(void)
{
	ioctl(fd, SNDRV_PCM_IOCTL_HW_FREE);
}

int main(void)
{
	fd = must_open("/dev/snd/pcmC0D0p", O_RDWR);
	both();
}
