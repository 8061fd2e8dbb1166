/* Signals, timers that send them, and children. */
#include "say.h"
#include <poll.h>
#include <signal.h>
#include <sys/epoll.h>
#include <sys/select.h>
#include <sys/time.h>
#include <sys/wait.h>
#include <time.h>

static volatile sig_atomic_t count;

static void handle(int signal)
{
	(void)signal;
	count++;
}

static void on(int signal, int flags)
{
	struct sigaction action = {0};
	action.sa_handler = handle;
	action.sa_flags = flags;
	sigaction(signal, &action, 0);
}

static void rest(long ms)
{
	struct timespec time = {ms / 1000, ms % 1000 * 1000000};
	while (nanosleep(&time, &time) && errno == EINTR)
		;
}

/* A child that sends a signal to its parent, and writes a byte later. */
static void read_while(int flags, const char *what)
{
	int ends[2];
	char byte;
	pipe(ends);
	on(SIGUSR1, flags);
	count = 0;
	pid_t child = fork();
	if (!child) {
		rest(30);
		kill(getppid(), SIGUSR1);
		rest(60);
		write(ends[1], "x", 1);
		_exit(0);
	}
	say("read %s: %s, handled %d", what, result(read(ends[0], &byte, 1)), count);
	waitpid(child, 0, 0);
	close(ends[0]);
	close(ends[1]);
}

static void wait_while(int flags, const char *what)
{
	on(SIGUSR1, flags);
	count = 0;
	pid_t child = fork();
	if (!child) {
		rest(30);
		kill(getppid(), SIGUSR1);
		rest(60);
		_exit(7);
	}
	int status = 0;
	pid_t ended = waitpid(child, &status, 0);
	say("waitpid %s: %s, status %x", what, ended == child ? "the child" : result(ended), status);
	if (ended != child)
		waitpid(child, 0, 0);
}

static void children(void)
{
	int status;
	signal(SIGCHLD, SIG_DFL);
	say("without children: %s", result(wait(0)));
	pid_t child = fork();
	if (!child)
		for (;;)
			pause();
	say("it runs: %s", result(waitpid(child, &status, WNOHANG)));
	kill(child, SIGTERM);
	waitpid(child, &status, 0);
	say("ended by signal %d", WTERMSIG(status));
	signal(SIGCHLD, SIG_IGN);
	child = fork();
	if (!child)
		_exit(3);
	say("children that nobody wants: %s", result(waitpid(child, 0, 0)));
	signal(SIGCHLD, SIG_DFL);
	say("kill nobody: %s", result(kill(99999, 0)));
	say("kill by no signal: %s, %s", result(kill(getpid(), 0)), result(kill(getpid(), 99)));
}

static void masks(void)
{
	sigset_t set, waiting;
	on(SIGUSR2, 0);
	count = 0;
	sigemptyset(&set);
	sigaddset(&set, SIGUSR2);
	sigprocmask(SIG_BLOCK, &set, 0);
	raise(SIGUSR2);
	sigpending(&waiting);
	say("blocked: handled %d, waits %d", count, sigismember(&waiting, SIGUSR2));
	sigprocmask(SIG_UNBLOCK, &set, 0);
	say("then: handled %d", count);
	say("block what cannot be: %s", result(signal(SIGKILL, SIG_IGN) == SIG_ERR ? -1 : 0));
	on(SIGUSR2, SA_RESETHAND);
	raise(SIGUSR2);
	struct sigaction action;
	sigaction(SIGUSR2, 0, &action);
	say("a handler for once: %d", action.sa_handler == SIG_DFL);
}

static void timers(void)
{
	on(SIGALRM, 0);
	count = 0;
	struct itimerval timer = {{0, 20000}, {0, 20000}}, left;
	say("setitimer: %s", result(setitimer(ITIMER_REAL, &timer, 0)));
	while (count < 3)
		pause();
	getitimer(ITIMER_REAL, &left);
	say("it repeats every %ld us", (long)left.it_interval.tv_usec);
	/* Signals must interrupt a loop without system calls, and preserve its registers. */
	count = 0;
	double sum = 0;
	long turns = 0, wrong = 0;
	while (count < 5) {
		double next = sum + 0.5;
		long one = turns * 3 + 1, other = turns * 3 + 1;
		__asm__ volatile("" : "+r"(one), "+r"(other), "+x"(next));
		wrong += one != other || next != sum + 0.5;
		sum = next;
		turns++;
	}
	say("signals while it computes: wrong %ld, sum %d", wrong, sum == turns * 0.5);
	memset(&timer, 0, sizeof timer);
	setitimer(ITIMER_REAL, &timer, 0);
	struct timespec second = {5, 0};
	ualarm(20000, 0);
	say("a sleep that is cut short: %s, %d", result(nanosleep(&second, &second)), second.tv_sec == 4);
	timer_t made;
	struct sigevent event = {0};
	event.sigev_notify = SIGEV_SIGNAL;
	event.sigev_signo = SIGUSR2;
	on(SIGUSR2, 0);
	count = 0;
	say("timer_create: %s", result(timer_create(CLOCK_MONOTONIC, &event, &made)));
	struct itimerspec every = {{0, 10000000}, {0, 10000000}}, then;
	say("timer_settime: %s", result(timer_settime(made, 0, &every, 0)));
	while (count < 3)
		;
	timer_gettime(made, &then);
	say("it repeats every %ld ns", then.it_interval.tv_nsec);
	say("timer_delete: %s, again: %s", result(timer_delete(made)), result(timer_delete(made)));
	alarm(100);
	say("alarm: %s", result(alarm(0)));
	say("alarm again: %s", result(alarm(0)));
}

/* Reports a wait that unblocked the pending SIGUSR1, and makes the signal pending again. */
static void after_wait(const char *call, long value)
{
	const char *text = result(value);
	sigset_t blocked;
	sigprocmask(SIG_BLOCK, 0, &blocked);
	say("%s: %s, handled %d, blocked %d", call, text, count, sigismember(&blocked, SIGUSR1));
	raise(SIGUSR1);
}

static void temporary_masks(void)
{
	struct timespec second = {1, 0};
	struct epoll_event event;
	sigset_t none, usr1;
	sigemptyset(&none);
	sigemptyset(&usr1);
	sigaddset(&usr1, SIGUSR1);
	sigprocmask(SIG_SETMASK, &usr1, 0);
	on(SIGUSR1, 0);
	count = 0;
	raise(SIGUSR1);
	after_wait("ppoll", ppoll(0, 0, &second, &none));
	after_wait("pselect", pselect(0, 0, 0, 0, &second, &none));
	after_wait("epoll_pwait", epoll_pwait(epoll_create1(0), &event, 1, 1000, &none));
	after_wait("sigsuspend", sigsuspend(&none));
}

/* Reports a wait that unblocked the pending SIGCHLD, and makes the signal pending again. */
static void after_ignored(const char *call, long value)
{
	const char *text = result(value);
	sigset_t pending;
	sigpending(&pending);
	say("%s, ignored signal: %s, handled %d, pending %d", call, text, count,
	    sigismember(&pending, SIGCHLD));
	raise(SIGCHLD);
}

static void ignored_signals(void)
{
	struct timespec time = {0, 10000000};
	struct epoll_event event;
	sigset_t none, blocked;
	sigemptyset(&none);
	sigemptyset(&blocked);
	sigaddset(&blocked, SIGCHLD);
	sigaddset(&blocked, SIGALRM);
	sigprocmask(SIG_SETMASK, &blocked, 0);
	on(SIGALRM, 0);
	count = 0;
	raise(SIGCHLD);
	after_ignored("ppoll", ppoll(0, 0, &time, &none));
	after_ignored("pselect", pselect(0, 0, 0, 0, &time, &none));
	after_ignored("epoll_pwait", epoll_pwait(epoll_create1(0), &event, 1, 1000, &none));
	ualarm(20000, 0);
	after_ignored("sigsuspend", sigsuspend(&none));
}

int main(void)
{
	read_while(SA_RESTART, "with SA_RESTART");
	read_while(0, "without");
	wait_while(SA_RESTART, "with SA_RESTART");
	wait_while(0, "without");
	children();
	masks();
	timers();
	temporary_masks();
	ignored_signals();
	return 0;
}
