/* Pipes, socket pairs, eventfd, epoll and select. */
#include "say.h"
#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/select.h>
#include <sys/socket.h>

static int events_of(int file, int wanted)
{
	struct pollfd asked = {file, wanted, 0};
	int count = poll(&asked, 1, 0);
	return count < 0 ? -1 : asked.revents;
}

static void pipes(void)
{
	int ends[2];
	char bytes[8192];
	memset(bytes, 'x', sizeof bytes);
	pipe(ends);
	say("an empty pipe: %x, to write: %x", events_of(ends[0], POLLIN), events_of(ends[1], POLLOUT));
	say("seek: %s, pread: %s", result(lseek(ends[0], 0, SEEK_SET)), result(pread(ends[0], bytes, 1, 0)));
	say("read at the wrong end: %s", result(read(ends[1], bytes, 1)));
	fcntl(ends[0], F_SETFL, O_NONBLOCK);
	say("read without waiting: %s", result(read(ends[0], bytes, 1)));
	fcntl(ends[1], F_SETFL, O_NONBLOCK);
	long all = 0, count;
	while ((count = write(ends[1], bytes, 4096)) > 0)
		all += count;
	say("fill a pipe: %ld, then %s", all, result(count));
	say("a full pipe: %x, to write: %x", events_of(ends[0], POLLIN), events_of(ends[1], POLLOUT));
	say("read: %s", result(read(ends[0], bytes, sizeof bytes)));
	close(ends[1]);
	while (read(ends[0], bytes, sizeof bytes) > 0)
		;
	say("its end: %s, %x", result(read(ends[0], bytes, 1)), events_of(ends[0], POLLIN));
	close(ends[0]);
	pipe(ends);
	close(ends[0]);
	signal(SIGPIPE, SIG_IGN);
	say("write to nobody: %s, %x", result(write(ends[1], "x", 1)), events_of(ends[1], POLLOUT));
	close(ends[1]);
}

static void pairs(void)
{
	int ends[2];
	char bytes[8] = "";
	say("socketpair: %s", result(socketpair(AF_UNIX, SOCK_STREAM, 0, ends)));
	write(ends[0], "ping", 4);
	say("one way: %s %s", result(read(ends[1], bytes, 8)), bytes);
	write(ends[1], "pong", 4);
	say("and back: %s %s", result(read(ends[0], bytes, 8)), bytes);
	close(ends[1]);
	say("its end: %s", result(read(ends[0], bytes, 8)));
	close(ends[0]);
}

static void counters(void)
{
	unsigned long value = 0;
	int counter = eventfd(3, EFD_NONBLOCK);
	say("eventfd: %s %lu", result(read(counter, &value, 8)), value);
	say("then: %s", result(read(counter, &value, 8)));
	value = 5;
	write(counter, &value, 8);
	write(counter, &value, 8);
	say("after two writes: %s %lu", result(read(counter, &value, 8)), value);
	say("read too little: %s", result(read(counter, &value, 4)));
	close(counter);
}

static void epolls(void)
{
	int ends[2], file = open("/tmp", O_RDONLY), epoll = epoll_create1(0);
	struct epoll_event event = {EPOLLIN, {.u32 = 7}}, come;
	pipe(ends);
	say("epoll: %s", result(epoll_ctl(epoll, EPOLL_CTL_ADD, ends[0], &event)));
	say("twice: %s", result(epoll_ctl(epoll, EPOLL_CTL_ADD, ends[0], &event)));
	say("a folder: %s", result(epoll_ctl(epoll, EPOLL_CTL_ADD, file, &event)));
	say("itself: %s", result(epoll_ctl(epoll, EPOLL_CTL_ADD, epoll, &event)));
	say("change what is not there: %s", result(epoll_ctl(epoll, EPOLL_CTL_MOD, ends[1], &event)));
	say("nothing has come: %s", result(epoll_wait(epoll, &come, 1, 0)));
	write(ends[1], "ab", 2);
	int count = epoll_wait(epoll, &come, 1, -1);
	say("something has: %d %x %u", count, come.events, come.data.u32);
	say("it still has: %s", result(epoll_wait(epoll, &come, 1, -1)));
	event.events = EPOLLIN | EPOLLET;
	epoll_ctl(epoll, EPOLL_CTL_MOD, ends[0], &event);
	say("by edge: %s", result(epoll_wait(epoll, &come, 1, 0)));
	say("and then: %s", result(epoll_wait(epoll, &come, 1, 0)));
	event.events = EPOLLIN | EPOLLONESHOT;
	epoll_ctl(epoll, EPOLL_CTL_MOD, ends[0], &event);
	say("once: %s", result(epoll_wait(epoll, &come, 1, 0)));
	say("not again: %s", result(epoll_wait(epoll, &come, 1, 0)));
	say("room for none: %s", result(epoll_wait(epoll, &come, 0, 0)));
	say("remove: %s", result(epoll_ctl(epoll, EPOLL_CTL_DEL, ends[0], 0)));
	say("again: %s", result(epoll_ctl(epoll, EPOLL_CTL_DEL, ends[0], 0)));
}

static void selects(void)
{
	int ends[2];
	fd_set wanted;
	struct timeval none = {0, 0};
	pipe(ends);
	FD_ZERO(&wanted);
	FD_SET(ends[0], &wanted);
	say("select: %s", result(select(ends[0] + 1, &wanted, 0, 0, &none)));
	write(ends[1], "x", 1);
	FD_SET(ends[0], &wanted);
	say("select then: %s %d", result(select(ends[0] + 1, &wanted, 0, 0, &none)), !!FD_ISSET(ends[0], &wanted));
	struct pollfd closed = {999, POLLIN, 0};
	say("poll of no file: %s %x", result(poll(&closed, 1, 0)), closed.revents);
}

int main(void)
{
	pipes();
	pairs();
	counters();
	epolls();
	selects();
	return 0;
}
