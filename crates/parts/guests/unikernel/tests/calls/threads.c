/* Threads and synchronization primitives. */
#include "say.h"
#include <pthread.h>
#include <semaphore.h>
#include <signal.h>
#include <time.h>

static pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER;
static pthread_cond_t changed = PTHREAD_COND_INITIALIZER;
static pthread_barrier_t barrier;
static sem_t semaphore;
static long sum;
static __thread int own = 1;
static volatile sig_atomic_t handled;

static void *add(void *what)
{
	for (int at = 0; at < 1000; at++) {
		pthread_mutex_lock(&mutex);
		long before = sum;
		if (at % 100 == 0)
			sched_yield();
		sum = before + 1;
		pthread_mutex_unlock(&mutex);
	}
	own++;
	pthread_barrier_wait(&barrier);
	return (char *)what + own;
}

static void *signal_later(void *what)
{
	usleep(30000);
	pthread_mutex_lock(&mutex);
	sum = 0;
	pthread_cond_signal(&changed);
	pthread_mutex_unlock(&mutex);
	sem_post(&semaphore);
	return what;
}

static void handle(int signal)
{
	(void)signal;
	handled = own;
}

static void *signal_receiver(void *what)
{
	own = 77;
	sem_post(&semaphore);
	while (!handled)
		usleep(1000);
	return what;
}

static void *sleep_on(void *what)
{
	for (;;)
		sleep(100);
	return what;
}

int main(void)
{
	pthread_t threads[8], other;
	void *value;
	long values = 0;
	pthread_barrier_init(&barrier, 0, 8);
	sem_init(&semaphore, 0, 0);
	for (int at = 0; at < 8; at++)
		pthread_create(&threads[at], 0, add, (void *)(long)at);
	for (int at = 0; at < 8; at++) {
		pthread_join(threads[at], &value);
		values += (long)value;
	}
	say("8 threads add: %ld, they return %ld, own data: %d", sum, values, own);

	pthread_create(&other, 0, signal_later, 0);
	pthread_mutex_lock(&mutex);
	while (sum)
		pthread_cond_wait(&changed, &mutex);
	say("a condition: %ld", sum);
	struct timespec time;
	clock_gettime(CLOCK_REALTIME, &time);
	time.tv_nsec += 20000000;
	if (time.tv_nsec >= 1000000000) {
		time.tv_nsec -= 1000000000;
		time.tv_sec++;
	}
	say("one that does not come: %s", strerrorname_np(pthread_cond_timedwait(&changed, &mutex, &time)));
	pthread_mutex_unlock(&mutex);
	pthread_join(other, 0);
	say("a semaphore: %s", result(sem_wait(&semaphore)));
	say("then: %s", result(sem_trywait(&semaphore)));

	signal(SIGUSR1, handle);
	pthread_create(&other, 0, signal_receiver, 0);
	sem_wait(&semaphore);
	pthread_kill(other, SIGUSR1);
	pthread_join(other, 0);
	say("a signal for one thread: %d", handled);
	pthread_create(&other, 0, sleep_on, 0);
	pthread_cancel(other);
	pthread_join(other, &value);
	say("cancelled: %d", value == PTHREAD_CANCELED);
	return 0;
}
