/* File locks between processes. */
#include "say.h"
#include <fcntl.h>
#include <sys/file.h>
#include <sys/wait.h>

static int file;

static long lock(int kind, long start, long length, int command)
{
	struct flock wanted = {kind, SEEK_SET, start, length, 0};
	long done = fcntl(file, command, &wanted);
	return command == F_GETLK && !done ? wanted.l_type * 100 + wanted.l_start : done;
}

/* Checks the locks from another process. */
static void other(const char *what)
{
	if (!fork()) {
		say("%s: another process writes to 0 to 9: %s", what, result(lock(F_WRLCK, 0, 10, F_SETLK)));
		say("%s: reads 5 to 6: %s", what, result(lock(F_RDLCK, 5, 2, F_SETLK)));
		say("%s: writes from 20 on: %s", what, result(lock(F_WRLCK, 20, 0, F_SETLK)));
		say("%s: conflicting lock: %s", what, result(lock(F_WRLCK, 0, 100, F_GETLK)));
		_exit(0);
	}
	wait(0);
}

/* Takes a lock in a child, which then executes this program to check the lock. */
static void across_exec(const char *what, int flags)
{
	if (!fork()) {
		char *program = realpath("/proc/self/exe", 0);
		fcntl(file, F_SETFD, flags);
		lock(F_WRLCK, 0, 10, F_SETLK);
		execl(program, program, what, (char *)0);
		_exit(1);
	}
	wait(0);
}

int main(int count, char **arguments)
{
	if (count > 1) {
		file = open("l", O_RDWR);
		other(arguments[1]);
		return 0;
	}
	char folder[] = "/tmp/callsXXXXXX";
	enter(folder);
	file = open("l", O_RDWR | O_CREAT, 0600);
	other("no lock");
	say("lock 0 to 9: %s", result(lock(F_WRLCK, 0, 10, F_SETLK)));
	other("a lock to write");
	lock(F_RDLCK, 0, 10, F_SETLK);
	other("one to read");
	lock(F_UNLCK, 4, 4, F_SETLK);
	other("with a gap");
	close(open("l", O_RDONLY));
	other("closed once");
	across_exec("kept on exec", 0);
	across_exec("closed on exec", FD_CLOEXEC);
	if (!fork()) {
		lock(F_WRLCK, 0, 0, F_SETLK);
		usleep(100000);
		write(file, "first", 5);
		_exit(0);
	}
	usleep(30000);
	char text[6] = "";
	say("wait for it: %s", result(lock(F_WRLCK, 0, 0, F_SETLKW)));
	say("then: %s %s", result(pread(file, text, 5, 0)), text);
	wait(0);

	int second = open("l", O_RDWR);
	say("flock: %s", result(flock(file, LOCK_EX)));
	say("of another open file: %s", result(flock(second, LOCK_EX | LOCK_NB)));
	say("shared: %s", result(flock(file, LOCK_SH)));
	say("both: %s", result(flock(second, LOCK_SH | LOCK_NB)));
	say("one alone: %s", result(flock(second, LOCK_EX | LOCK_NB)));
	close(file);
	say("after the other is closed: %s", result(flock(second, LOCK_EX | LOCK_NB)));
	say("no kind: %s", result(flock(second, 0)));
	return 0;
}
