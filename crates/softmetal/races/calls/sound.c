/* ALSA's sequencer, timers, raw MIDI and PCM, and their OSS emulations. */
#include "calls.h"
#include <linux/soundcard.h>
#include <sound/asound.h>
#include <sound/asequencer.h>

static int client(int fd)
{
	int number = 0;
	ioctl(fd, SNDRV_SEQ_IOCTL_CLIENT_ID, &number);
	return number;
}

GROUP(seq, "snd-seq snd-seq-dummy", ":")
{
	int fd = open("/dev/snd/seq", DEVICE);
	struct snd_seq_port_info port = { .addr.client = client(fd), .capability = 0x7f };
	ioctl(fd, SNDRV_SEQ_IOCTL_CREATE_PORT, &port);
	return fd;
}
CALL(seq, port)
{
	struct snd_seq_port_info port = { .addr.client = client(fd), .capability = 0x7f };
	ioctl(fd, i & 1 ? SNDRV_SEQ_IOCTL_CREATE_PORT : SNDRV_SEQ_IOCTL_DELETE_PORT, &port);
}
CALL(seq, subscribe)
{
	struct snd_seq_port_subscribe link = { .sender = { 14, 0 }, .dest = { client(fd), 0 } };
	ioctl(fd, i & 1 ? SNDRV_SEQ_IOCTL_UNSUBSCRIBE_PORT : SNDRV_SEQ_IOCTL_SUBSCRIBE_PORT, &link);
}
CALL(seq, queue)
{
	struct snd_seq_queue_info queue = { .owner = client(fd) };
	struct snd_seq_queue_timer timer = { .u.alsa.id = { 1, 0, -1, 0, 0 } };
	ioctl(fd, i & 1 ? SNDRV_SEQ_IOCTL_DELETE_QUEUE : SNDRV_SEQ_IOCTL_CREATE_QUEUE, &queue);
	ioctl(fd, SNDRV_SEQ_IOCTL_SET_QUEUE_TIMER, &timer);
}
CALL(seq, send)
{
	struct snd_seq_event events[2] = {
		{ .type = SNDRV_SEQ_EVENT_START, .queue = SNDRV_SEQ_QUEUE_DIRECT },
		{ .type = SNDRV_SEQ_EVENT_NOTEON, .queue = i & 1 ? 0 : 253, .dest = { 14, 0 } },
	};
	write(fd, events + 1, sizeof *events);
	write(fd, events, sizeof *events);
	read(fd, buffer, 256);
}

GROUP(timer, "snd-timer snd-hrtimer", ":") { return open("/dev/snd/timer", DEVICE); }
CALL(timer, select)
{
	struct snd_timer_select master = { .id = { 1, 0, -1, i & 2 ? 3 : 0, 0 } };
	struct snd_timer_select slave = { .id = { 0, 1, -1, getpid(), 0 } };
	ioctl(fd, SNDRV_TIMER_IOCTL_SELECT, i & 1 ? &slave : &master);
}
CALL(timer, start)
{
	struct snd_timer_params params = { .flags = 1, .ticks = 1000000, .queue_size = 32 + i % 2 };
	timer_select(fd, 2);
	ioctl(fd, SNDRV_TIMER_IOCTL_PARAMS, &params);
	ioctl(fd, SNDRV_TIMER_IOCTL_START);
	ioctl(fd, i & 1 ? SNDRV_TIMER_IOCTL_PAUSE : SNDRV_TIMER_IOCTL_CONTINUE);
}
CALL(timer, read)
{
	ioctl(fd, SNDRV_TIMER_IOCTL_TREAD, INT(i & 1));
	read(fd, buffer, 64);
	read_file("/proc/asound/timers");
}

GROUP(midi, "snd-virmidi snd-seq-midi", ":") { return open("/dev/snd/midiC0D0", DEVICE); }
CALL(midi, write) { write(fd, "\x90\x40\x40\xf0\x01\x02\xf7", 7); read(fd, buffer, 16); }
CALL(midi, params)
{
	struct snd_rawmidi_params params = { i & 1, 64 << i % 3, 1 };
	ioctl(fd, SNDRV_RAWMIDI_IOCTL_PARAMS, &params);
}
CALL(midi, drop) { ioctl(fd, i & 2 ? SNDRV_RAWMIDI_IOCTL_DROP : SNDRV_RAWMIDI_IOCTL_DRAIN, INT(i & 1)); }
CALL(midi, proc) { read_file("/proc/asound/card0/midi0"); }

GROUP(dsp, "snd-aloop snd-pcm-oss snd-mixer-oss", ":") { return open("/dev/dsp", DEVICE); }
CALL(dsp, write) { write(fd, buffer, 512); read(fd, buffer, 512); }
CALL(dsp, format)
{
	ioctl(fd, SNDCTL_DSP_SPEED, INT(i & 1 ? 4000 : 44100));
	ioctl(fd, SNDCTL_DSP_SETFMT, INT(i & 2 ? AFMT_MU_LAW : AFMT_S16_LE));
}
CALL(dsp, trigger) { ioctl(fd, SNDCTL_DSP_SETTRIGGER, INT(i & 3)); ioctl(fd, SNDCTL_DSP_RESET); }
CALL(dsp, status)
{
	ioctl(fd, SNDCTL_DSP_GETOPTR, buffer);
	ioctl(fd, SNDCTL_DSP_GETISPACE, buffer);
	read_file(i & 1 ? "/proc/asound/card0/cable#0" : "/proc/asound/card0/pcm0p/sub0/status");
}
