/* vivid: one thread starts and stops a video stream, the other queues a buffer while it stops. */
#include "two.h"
#include <linux/videodev2.h>

static const int type = V4L2_BUF_TYPE_VIDEO_CAPTURE;
static volatile int is_stopping;

static void queue(int index)
{
	ioctl(fd, VIDIOC_QBUF, &(struct v4l2_buffer){ index, type, .memory = V4L2_MEMORY_MMAP });
}

static void one(void)
{
	queue(0);
	queue(1);
	ioctl(fd, VIDIOC_STREAMON, &type);
	is_stopping = 1;
	ioctl(fd, VIDIOC_STREAMOFF, &type);
	is_stopping = 0;
}

static void other(void)
{
	if (is_stopping)
		queue(2);
}

int main(void)
{
	fd = must_open("/dev/video0", O_RDWR | O_NONBLOCK);
	if (ioctl(fd, VIDIOC_REQBUFS, &(struct v4l2_requestbuffers){ 3, type, V4L2_MEMORY_MMAP }))
		err(2, "buffers");
	both();
}
