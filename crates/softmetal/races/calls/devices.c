/* Input, block and video devices, and line disciplines of terminals. */
#include "calls.h"
#include <linux/hidraw.h>
#include <linux/loop.h>
#include <linux/tty.h>
#include <linux/uhid.h>
#include <linux/uinput.h>
#include <linux/videodev2.h>

GROUP(uinput, "uinput evdev joydev", ":") { return open("/dev/uinput", DEVICE); }
CALL(uinput, create)
{
	struct uinput_setup setup = { .name = "keys" };
	ioctl(fd, UI_SET_EVBIT, EV_KEY);
	ioctl(fd, UI_SET_KEYBIT, BTN_TRIGGER);
	ioctl(fd, UI_DEV_SETUP, &setup);
	ioctl(fd, i % 3 == 2 ? UI_DEV_DESTROY : UI_DEV_CREATE);
}
CALL(uinput, write)
{
	struct input_event events[2] = { { .type = EV_KEY, .code = BTN_TRIGGER, .value = i & 1 } };
	write(fd, events, sizeof events);
	read(fd, buffer, 64);
}
CALL(uinput, reader)
{
	int reader = open(i & 1 ? "/dev/input/js0" : "/dev/input/event1", DEVICE);
	ioctl(reader, EVIOCGRAB, 1);
	read(reader, buffer, 64);
	close(reader);
}

GROUP(uhid, "uhid hid-generic evdev", ":") { return open("/dev/uhid", DEVICE); }
CALL(uhid, create)
{
	static const char mouse[] = "\5\1\x09\2\xa1\1\x09\x30\x15\x81\x25\x7f\x75\x08\x95\1\x81\6\xc0";
	static struct uhid_event event = { .u.create2 = { "mouse", .rd_size = sizeof mouse - 1, .bus = 3 } };
	memcpy(event.u.create2.rd_data, mouse, sizeof mouse);
	event.type = i % 3 == 2 ? UHID_DESTROY : UHID_CREATE2;
	write(fd, &event, sizeof event);
}
CALL(uhid, input)
{
	static struct uhid_event event = { UHID_INPUT2, .u.input2 = { 1, { 1 } } };
	write(fd, &event, sizeof event);
	read(fd, buffer, 64);
}
CALL(uhid, reader)
{
	int reader = open("/dev/hidraw0", DEVICE);
	ioctl(reader, HIDIOCGRDESCSIZE, buffer);
	read(reader, buffer, 8);
	close(reader);
}

GROUP(loop, "loop", "dd if=/dev/zero of=/run/disk bs=4k count=16") { return open("/dev/loop0", DEVICE); }
CALL(loop, attach)
{
	int file = open("/run/disk", O_RDONLY);
	ioctl(fd, i % 3 ? LOOP_SET_FD : LOOP_CLR_FD, file);
	ioctl(fd, LOOP_CHANGE_FD, file);
	close(file);
}
CALL(loop, status)
{
	struct loop_info64 status = { .lo_offset = i % 2 * 4096 };
	ioctl(fd, i & 2 ? LOOP_GET_STATUS64 : LOOP_SET_STATUS64, &status);
	ioctl(fd, LOOP_SET_BLOCK_SIZE, 512 << i % 2);
}
CALL(loop, read) { pread(fd, buffer, 512, 0); read_file("/sys/block/loop0/loop/backing_file"); }

GROUP(zram, "zram", ":") { return open("/sys/block/zram0/mm_stat", O_RDONLY); }
CALL(zram, reset) { i & 1 ? write_file("/sys/block/zram0/reset", "1") : write_file("/sys/block/zram0/disksize", "1M"); }
CALL(zram, write) { write_file("/dev/zram0", "some text"); }
CALL(zram, compact) { pread(fd, buffer, 256, 0); write_file(i & 1 ? "/sys/block/zram0/compact" : "/sys/block/zram0/idle", "all"); }

GROUP(video, "vivid", ":") { return open("/dev/video0", DEVICE); }
CALL(video, buffers)
{
	struct v4l2_format format = { 1, .fmt.pix = { 320, 180 } };
	ioctl(fd, VIDIOC_S_FMT, &format);
	ioctl(fd, VIDIOC_REQBUFS, &(struct v4l2_requestbuffers){ i % 3 ? 2 : 0, 1, V4L2_MEMORY_MMAP });
}
CALL(video, stream)
{
	for (unsigned index = 0; index < 2; index++)
		ioctl(fd, VIDIOC_QBUF, &(struct v4l2_buffer){ index, 1, .memory = V4L2_MEMORY_MMAP });
	ioctl(fd, i & 1 ? VIDIOC_STREAMOFF : VIDIOC_STREAMON, INT(1));
}
CALL(video, map) { munmap(mmap(0, 4096, PROT_READ, MAP_SHARED, fd, 0), 4096); poll(&(struct pollfd){ fd, POLLIN }, 1, 0); }
CALL(video, events)
{
	struct v4l2_event_subscription events = { V4L2_EVENT_CTRL, V4L2_CID_BRIGHTNESS, 3 };
	ioctl(fd, i & 1 ? VIDIOC_UNSUBSCRIBE_EVENT : VIDIOC_SUBSCRIBE_EVENT, &events);
	ioctl(fd, VIDIOC_S_CTRL, &(struct v4l2_control){ V4L2_CID_BRIGHTNESS, i & 127 });
	ioctl(fd, VIDIOC_DQEVENT, buffer);
}

GROUP(tty, "n_hdlc slip ppp_async", "mkdir -p /dev/pts; mount -t devpts none /dev/pts")
{
	int fd = open("/dev/ptmx", DEVICE);
	unlockpt(fd);
	ioctl(fd, TIOCSETD, INT(N_HDLC));
	return fd;
}
CALL(tty, discipline) { ioctl(fd, TIOCSETD, INT(((int[]){ N_HDLC, N_SLIP, N_PPP })[i % 3])); set_link("sl0", 1); }
CALL(tty, write) { write(fd, buffer, 16); read(fd, buffer, 64); ioctl(fd, TCFLSH, i % 3); }
CALL(tty, peer)
{
	int peer = ioctl(fd, TIOCGPTPEER, DEVICE);
	write(peer, "\xc0\x45 some text \xc0\x7e", 15);
	ioctl(fd, FIONREAD, buffer);
	close(peer);
}
