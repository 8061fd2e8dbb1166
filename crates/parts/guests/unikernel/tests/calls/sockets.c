/* TCP over loopback, and socket pairs. */
#include "say.h"
#include <arpa/inet.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <poll.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/utsname.h>
#include <sys/wait.h>

static socklen_t length = sizeof(struct sockaddr_in);

/* Returns a socket that is bound to a free loopback port, and stores its address. */
static int bound(struct sockaddr_in *at)
{
	int fd = socket(AF_INET, SOCK_STREAM, 0);
	*at = (struct sockaddr_in){AF_INET, 0, {htonl(INADDR_LOOPBACK)}, {0}};
	if (bind(fd, (void *)at, length) || getsockname(fd, (void *)at, &length))
		exit(99);
	return fd;
}

static void peek(const char *what, int reader, int writer)
{
	char bytes[16] = "", parts[16] = "";
	struct iovec list[] = {{parts, 2}, {parts + 2, 3}, {parts + 5, 4}};
	struct msghdr message = {.msg_iov = list, .msg_iovlen = 3};
	say("%s: peek at nothing: %s", what, result(recv(reader, bytes, 1, MSG_PEEK | MSG_DONTWAIT)));
	write(writer, "hello", 5);
	close(writer);
	say("%s: peek: %s %s", what, result(recv(reader, bytes, 2, MSG_PEEK)), bytes);
	say("%s: peek in parts: %s %s", what, result(recvmsg(reader, &message, MSG_PEEK)), parts);
	say("%s: read: %s %s", what, result(read(reader, bytes, 15)), bytes);
	say("%s: peek at the end: %s", what, result(recv(reader, bytes, 1, MSG_PEEK)));
	close(reader);
}

static void peeks(void)
{
	struct sockaddr_in at;
	int pair[2], listener = bound(&at), client = socket(AF_INET, SOCK_STREAM, 0);
	socketpair(AF_UNIX, SOCK_STREAM, 0, pair);
	peek("pair", pair[0], pair[1]);
	listen(listener, 5);
	connect(client, (void *)&at, length);
	peek("TCP", client, accept(listener, 0, 0));
	close(listener);
}

/* MSG_WAITALL waits for all bytes or the end of the stream, except in a peek at a socket pair. */
static void wait_for_all(void)
{
	struct sockaddr_in at;
	char bytes[16] = "";
	struct iovec list[] = {{bytes, 4}, {bytes + 4, 2}};
	struct msghdr message = {.msg_iov = list, .msg_iovlen = 2};
	int pair[2], listener = bound(&at), client = socket(AF_INET, SOCK_STREAM, 0);
	int flags = MSG_PEEK | MSG_WAITALL;
	socketpair(AF_UNIX, SOCK_STREAM, 0, pair);
	write(pair[1], "ab", 2);
	say("pair: peek at all: %s", result(recv(pair[0], bytes, 4, flags)));
	listen(listener, 5);
	connect(client, (void *)&at, length);
	int server = accept(listener, 0, 0);
	if (!fork()) {
		/* The pauses only split the data: the results do not depend on them. */
		for (const char *next = "abcdefgh"; *next; next += 2) {
			write(server, next, 2);
			usleep(20000);
		}
		_exit(0);
	}
	close(server);
	say("peek at all: %s %s", result(recv(client, bytes, 4, flags)), bytes);
	say("peek at all parts: %s %s", result(recvmsg(client, &message, flags)), bytes);
	say("peek beyond the end: %s %s", result(recv(client, bytes, 15, flags)), bytes);
	wait(0);
}

/* Waits until the connection has ended, and prints its events and its error twice. */
static void say_error(const char *what, int fd)
{
	for (int round = 0; round < 2; round++) {
		struct pollfd asked = {fd, 0, 0};
		int error = -1;
		socklen_t size = sizeof error;
		poll(&asked, 1, 5000);
		getsockopt(fd, SOL_SOCKET, SO_ERROR, &error, &size);
		say("%s: events %x, SO_ERROR %d", what, asked.revents, error);
	}
}

/* Either read or SO_ERROR clears the error of a reset. An orderly close is no error. */
static void resets(void)
{
	const char *names[] = {"reset", "reset and read", "closed"};
	for (int kind = 0; kind < 3; kind++) {
		struct sockaddr_in at;
		char byte;
		int listener = bound(&at), client = socket(AF_INET, SOCK_STREAM | SOCK_NONBLOCK, 0);
		listen(listener, 5);
		connect(client, (void *)&at, length);
		poll(&(struct pollfd){client, POLLOUT, 0}, 1, 5000);
		poll(&(struct pollfd){listener, POLLIN, 0}, 1, 5000);
		fcntl(client, F_SETFL, 0);
		if (kind == 2)
			close(accept(listener, 0, 0));
		/* This resets a connection that was not accepted. */
		close(listener);
		if (kind > 0)
			say("read: %s", result(read(client, &byte, 1)));
		if (kind == 2)
			shutdown(client, SHUT_WR);
		say_error(names[kind], client);
		close(client);
	}
}

/* Data stays readable after both ends have closed, however late the program reads it. */
static void late_read(void)
{
	struct sockaddr_in at;
	struct utsname names;
	char bytes[16] = "";
	int listener = bound(&at), client = socket(AF_INET, SOCK_STREAM, 0);
	listen(listener, 5);
	connect(client, (void *)&at, length);
	int server = accept(listener, 0, 0);
	shutdown(client, SHUT_WR);
	read(server, bytes, 1);
	write(server, "reply", 5);
	close(server);
	/* smoltcp's TIME-WAIT lasts 10 s of the guest's virtual time. */
	uname(&names);
	if (!strcmp(names.nodename, "unikernel"))
		sleep(11);
	say_error("half-closed", client);
	for (int round = 0; round < 2; round++)
		say("late read: %s %s", result(read(client, bytes, 15)), bytes);
	close(client);
	close(listener);
}

/* Either connect or SO_ERROR reports a refused connection, and only once. */
static void errors(void)
{
	struct sockaddr_in at;
	int not_listening = bound(&at);
	for (int waits = 0; waits < 2; waits++) {
		int client = socket(AF_INET, SOCK_STREAM | (waits ? 0 : SOCK_NONBLOCK), 0);
		say("connect, waits %d: %s", waits, result(connect(client, (void *)&at, length)));
		say_error("refused", client);
		close(client);
	}
	close(not_listening);
}

static void accept_order(void)
{
	struct sockaddr_in at;
	char order[4] = "";
	int listener = bound(&at);
	listen(listener, 5);
	for (char name = 'a'; name <= 'c'; name++) {
		int client = socket(AF_INET, SOCK_STREAM, 0);
		connect(client, (void *)&at, length);
		write(client, &name, 1);
	}
	for (int index = 0; index < 3; index++)
		read(accept(listener, 0, 0), order + index, 1);
	say("accepted: %s", order);
}

int main(void)
{
	char bytes[16] = "";
	struct sockaddr_in at = {AF_INET, 0, {htonl(INADDR_LOOPBACK)}, {0}}, other;
	int listener = socket(AF_INET, SOCK_STREAM, 0), second = socket(AF_INET, SOCK_STREAM, 0);
	say("accept before listen: %s", result(accept(listener, 0, 0)));
	say("bind to port 0: %s", result(bind(listener, (void *)&at, length)));
	say("bind again: %s", result(bind(listener, (void *)&at, length)));
	say("listen: %s", result(listen(listener, 5)));
	getsockname(listener, (void *)&at, &length);
	say("it has a port: %d, at %s", at.sin_port != 0, inet_ntoa(at.sin_addr));
	say("bind to the same port: %s", result(bind(second, (void *)&at, length)));
	int client = socket(AF_INET, SOCK_STREAM | SOCK_NONBLOCK, 0);
	say("read before connecting: %s", result(read(client, bytes, 1)));
	say("connect without waiting: %s", result(connect(client, (void *)&at, length)));
	struct pollfd asked = {client, POLLOUT, 0};
	say("poll: %s %x", result(poll(&asked, 1, 5000)), asked.revents);
	int server = accept(listener, (void *)&other, &length);
	say("accept: %s from %s", done(server), inet_ntoa(other.sin_addr));
	getsockname(client, (void *)&at, &length);
	say("both know the port: %d", at.sin_port == other.sin_port);
	say("read without waiting: %s", result(read(client, bytes, 1)));
	fcntl(client, F_SETFL, 0);
	write(server, "hello", 5);
	say("peek: %s %s", result(recv(client, bytes, 2, MSG_PEEK)), bytes);
	say("read: %s %s", result(read(client, bytes, sizeof bytes)), bytes);
	if (!fork()) {
		write(server, "ab", 2);
		usleep(50000);
		write(server, "cd", 2);
		_exit(0);
	}
	say("all of it: %s %.4s", result(recv(client, bytes, 4, MSG_WAITALL)), bytes);
	wait(0);
	say("shutdown: %s", result(shutdown(server, SHUT_WR)));
	say("its end: %s", result(read(client, bytes, 1)));
	write(client, "still", 5);
	say("the other way: %s %.5s", result(read(server, bytes, sizeof bytes)), bytes);
	close(server);
	close(client);
	close(listener);
	getsockname(second, (void *)&at, &length);
	at.sin_port = htons(9);
	at.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
	say("connect to nobody: %s", result(connect(second, (void *)&at, length)));
	say("getsockname of a file: %s", result(getsockname(open("/tmp", O_RDONLY), (void *)&at, &length)));
	say("no such family: %s", result(socket(77, SOCK_STREAM, 0)));
	peeks();
	wait_for_all();
	resets();
	late_read();
	errors();
	accept_order();
	return 0;
}
