/* Process creation, inherited state and exit statuses. */
#include "say.h"
#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <spawn.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/wait.h>

extern char **environ;
static char *program;

static int ended(pid_t child)
{
	int status = -1;
	waitpid(child, &status, 0);
	return status;
}

/* The entry point after this program has re-executed itself. */
static int again(int count, char **arguments)
{
	struct stat status;
	say("started as %s with %d: %s, X is %s", arguments[1], count, arguments[2], getenv("X"));
	say("file 50 is there: %d, file 51: %d", !fstat(50, &status), !fstat(51, &status));
	struct sigaction action;
	sigaction(SIGUSR1, 0, &action);
	say("ignored signals stay so: %d", action.sa_handler == SIG_IGN);
	sigaction(SIGUSR2, 0, &action);
	say("handlers do not: %d", action.sa_handler == SIG_DFL);
	return 9;
}

static void handle(int signal)
{
	(void)signal;
}

static void starts(void)
{
	char *arguments[] = {"name", "again", "two words", 0}, *variables[] = {"X=\"quoted\" text", 0};
	dup2(open("/tmp", O_RDONLY), 50);
	dup3(50, 51, O_CLOEXEC);
	signal(SIGUSR1, SIG_IGN);
	signal(SIGUSR2, handle);
	pid_t child = fork();
	if (!child) {
		execve(program, arguments, variables);
		_exit(1);
	}
	say("execve: %x", ended(child));
	setenv("X", "own", 1);
	arguments[1] = "again";
	int spawned = posix_spawn(&child, program, 0, 0, arguments, environ), status = ended(child);
	say("posix_spawn: %d, it ends: %x", spawned, status);
	say("spawn nothing: %s", strerrorname_np(posix_spawn(&child, "/nonexistent", 0, 0, arguments, environ)));
	say("execve of nothing: %s", result(execve("/nonexistent", arguments, environ)));
	say("execve of a folder: %s", result(execve("/tmp", arguments, environ)));
	int file = open("text", O_CREAT | O_WRONLY, 0600);
	write(file, "text", 4);
	close(file);
	say("execve of what may not run: %s", result(execve("text", arguments, environ)));
	chmod("text", 0700);
	say("execve of a text: %s", result(execve("text", arguments, environ)));
}

static void ends(void)
{
	int codes[] = {0, 1, 255, 256, -1};
	for (int at = 0; at < 5; at++) {
		pid_t child = fork();
		if (!child)
			_exit(codes[at]);
		say("exit with %d: %x", codes[at], ended(child));
	}
	int signals[] = {SIGKILL, SIGTERM, SIGABRT, SIGHUP};
	for (int at = 0; at < 4; at++) {
		pid_t child = fork();
		if (!child) {
			struct rlimit none = {0, 0};
			setrlimit(RLIMIT_CORE, &none);
			raise(signals[at]);
			_exit(0);
		}
		say("signal %d: %x", signals[at], ended(child));
	}
}

static void family(void)
{
	int ends[2];
	volatile int shared = 5;
	pid_t parent = getpid(), told[2] = {0, 0};
	pipe(ends);
	pid_t child = fork();
	if (!child) {
		shared = 6;
		told[0] = getpid();
		told[1] = getppid();
		write(ends[1], told, sizeof told);
		_exit(0);
	}
	read(ends[0], told, sizeof told);
	ended(child);
	say("a child knows itself: %d, and its parent: %d", told[0] == child, told[1] == parent);
	say("its memory is its own: %d", shared);
	int file = open("shared", O_CREAT | O_RDWR, 0600);
	child = fork();
	if (!child) {
		write(file, "child", 5);
		chdir("/");
		_exit(0);
	}
	ended(child);
	write(file, "parent", 6);
	char text[12] = "";
	pread(file, text, 11, 0);
	say("they write to one place: %s, at %ld", text, (long)lseek(file, 0, SEEK_CUR));
	say("but each has its folder: %s", result(access("shared", F_OK)));
	child = vfork();
	if (!child) {
		shared = 7;
		_exit(3);
	}
	say("vfork: %x, it has changed its parent's memory: %d", ended(child), shared);
}

static void *read_byte(void *file)
{
	char byte;
	return (void *)read(*(int *)file, &byte, 1);
}

/* A child of vfork uses the same memory, even if the parent has other threads. */
static void beside_a_thread(void)
{
	static volatile int shared = 1;
	int ends[2];
	pthread_t thread;
	void *count;
	if (pipe(ends) || pthread_create(&thread, 0, read_byte, &ends[0]))
		exit(98);
	pid_t child = vfork();
	if (!child) {
		shared = 2;
		_exit(3);
	}
	int status = ended(child);
	say("vfork beside a thread: %x, it has changed its parent's memory: %d", status, shared);
	if (write(ends[1], "x", 1) != 1 || pthread_join(thread, &count))
		exit(97);
	say("the thread has read %ld byte", (long)count);
	child = fork();
	if (!child)
		syscall(SYS_exit, 7);
	say("the only thread ends: %x", ended(child));
}

int main(int count, char **arguments)
{
	char folder[] = "/tmp/callsXXXXXX";
	if (count > 1)
		return again(count, arguments);
	program = realpath("/proc/self/exe", 0);
	enter(folder);
	starts();
	ends();
	family();
	beside_a_thread();
	return 0;
}
