/* Runs the call that the program is named after. Under another name it lists all calls. */
#include "calls.h"
#include <net/if.h>
#include <signal.h>
#include <sys/syscall.h>

extern const struct call __start_calls[], __stop_calls[];
char buffer[4096];

enum { SHARED = 20, ROUNDS = 2000, RENEWAL = 6 };

void read_file(const char *path)
{
	int fd = open(path, O_RDONLY);
	read(fd, buffer, sizeof buffer);
	close(fd);
}

void write_file(const char *path, const char *text)
{
	int fd = open(path, O_WRONLY);
	write(fd, text, strlen(text));
	close(fd);
}

void set_link(const char *name, int is_up)
{
	struct ifreq link = { .ifr_flags = is_up ? IFF_UP : 0 };
	int fd = socket(AF_INET, SOCK_DGRAM, 0);
	strcpy(link.ifr_name, name);
	ioctl(fd, SIOCSIFFLAGS, &link);
	close(fd);
}

static void repeat(const struct call *call)
{
	int slot = open("/run/owner", O_RDWR | O_CREAT, 0600);
	ftruncate(slot, sizeof(pid_t));
	volatile pid_t *owner = mmap(0, sizeof(pid_t), PROT_READ | PROT_WRITE, MAP_SHARED, slot, 0);
	signal(SIGPIPE, SIG_IGN);
	alarm(2);
	for (int i = 0; i < ROUNDS; i++) {
		int process = syscall(SYS_pidfd_open, *owner, 0);
		int fd = i % RENEWAL ? syscall(SYS_pidfd_getfd, process, SHARED, 0) : -1;
		close(process);
		if (fd < 0) {
			close(SHARED);
			fd = call->group->make();
			if (dup2(fd, SHARED) >= 0)
				*owner = getpid();
		}
		call->run(fd, i);
		close(fd);
	}
}

int main(int count, char **arguments)
{
	for (const struct call *call = __start_calls; call < __stop_calls; call++) {
		snprintf(buffer, sizeof buffer, "%s.%s", call->group->name, call->name);
		if (!strcmp(buffer, basename(arguments[0]))) {
			repeat(call);
			return 0;
		}
	}
	for (const struct call *call = __start_calls; call < __stop_calls; call++)
		printf("%s|%s|%s|%s\n", call->group->name, call->name, call->group->modules,
		       call->group->prepare);
}
