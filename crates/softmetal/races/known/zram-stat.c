/* zram: one thread sets up and resets the empty disk, the other reads how much memory it uses. */
#include "two.h"

static int size, reset;

static void one(void)
{
	pwrite(size, "1M", 2, 0);
	pwrite(reset, "1", 1, 0);
}

static void other(void)
{
	char text[200];
	unsigned long long used;
	for (int i = 0; i < 20; i++) {
		ssize_t length = pread(fd, text, sizeof text - 1, 0);
		text[length > 0 ? length : 0] = 0;
		if (sscanf(text, "%*u %*u %llu", &used) == 1 && used > 1 << 20)
			errx(1, "WRONG: an empty disk uses %llu bytes", used);
	}
}

int main(void)
{
	fd = must_open("/sys/block/zram0/mm_stat", O_RDONLY);
	size = must_open("/sys/block/zram0/disksize", O_WRONLY);
	reset = must_open("/sys/block/zram0/reset", O_WRONLY);
	both();
}
