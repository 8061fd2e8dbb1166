/* Checks a shared directory in a guest. The host acts after each line of output. */
#define _GNU_SOURCE
#include <assert.h>
#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/file.h>
#include <sys/inotify.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

static void wait_for_host(const char *request) {
    assert(dprintf(1, "%s\n", request) > 0 && getchar() == '\n');
}

static int contains(int file, const char *text) {
    char buffer[64] = {0};
    return pread(file, buffer, 63, 0) >= 0 && strcmp(buffer, text) == 0;
}

static void local_semantics(void) {
    int events = inotify_init1(IN_NONBLOCK);
    assert(mkdir("watched", 0777) == 0 && inotify_add_watch(events, "watched", IN_CREATE) >= 0);
    int file = open(".", O_TMPFILE | O_RDWR, 0644);
    assert(fallocate(file, 0, 0, 5000) == 0);
    assert(linkat(file, "", AT_FDCWD, "watched/new", AT_EMPTY_PATH) == 0);
    assert(read(events, (char[64]){0}, 64) > 0);
    assert(renameat2(AT_FDCWD, "watched/new", AT_FDCWD, "dated", RENAME_NOREPLACE) == 0);
    assert(futimens(file, (struct timespec[]){{1, 0}, {1000, 500000000}}) == 0);

    assert(link("dated", "linked") == 0);
    int other = open("linked", O_RDWR);
    struct flock lock = {.l_type = F_WRLCK};
    assert(fcntl(file, F_OFD_SETLK, &lock) == 0 && fcntl(other, F_OFD_SETLK, &lock) < 0);
    assert(flock(file, LOCK_EX) == 0 && flock(other, LOCK_EX | LOCK_NB) < 0);
    assert(close(file) == 0 && flock(other, LOCK_EX | LOCK_NB) == 0);
}

static double seconds(struct timespec time) { return time.tv_sec + time.tv_nsec / 1e9; }

static double host_time(void) {
    struct stat status;
    assert(utimensat(AT_FDCWD, ".", NULL, 0) == 0 && stat(".", &status) == 0);
    return seconds(status.st_mtim);
}

/* A slow host only widens the interval. The RTC alone would put the guest 0.1 s ahead or more. */
static void clock_matches_timestamps(void) {
    struct timespec now;
    double before = host_time();
    /* The clock catches up between time slices. */
    for (int request = 0; request < 100; request++)
        host_time();
    assert(clock_gettime(CLOCK_REALTIME, &now) == 0);
    assert(before <= seconds(now) && seconds(now) < host_time() + 0.09);
}

static void more_nodes_than_descriptors(void) {
    char name[32];
    for (int step = 0; step < 2; step++) {
        for (int number = 0; number < 300; number++) {
            sprintf(name, step == 0 ? "watched/%d" : "watched/%d/file", number);
            assert((step == 0 ? mkdir(name, 0777) : close(creat(name, 0666))) == 0);
        }
    }
}

static void on_alarm(int signal) {}

static void changes_of_the_host(void) {
    int lock = open("lock", O_RDONLY);
    assert(flock(lock, LOCK_EX | LOCK_NB) < 0 && errno == EAGAIN);
    sigaction(SIGALRM, &(struct sigaction){.sa_handler = on_alarm}, NULL);
    ualarm(50000, 50000);
    assert(flock(lock, LOCK_EX) < 0 && errno == EINTR);
    ualarm(0, 0);

    assert(contains(open("rewritten", O_RDONLY), "old"));
    assert(contains(open("replaced", O_RDONLY), "old"));
    const char *view = mmap(NULL, 3, PROT_READ, MAP_SHARED, open("viewed", O_RDONLY), 0);
    assert(*view == 'o');
    int log = open("log", O_WRONLY | O_APPEND);
    assert(access("created", F_OK) < 0);
    wait_for_host("change");
    assert(flock(lock, LOCK_EX) == 0);
    assert(contains(open("rewritten", O_RDONLY), "newer"));
    assert(contains(open("replaced", O_RDONLY), "newer"));
    assert(write(log, " guest", 6) == 6);
    while (access("created", F_OK) < 0 || *view != 'n')
        usleep(50000);
}

static void store(off_t offset) {
    int file = open("mapped", O_RDWR);
    memcpy(mmap(NULL, 3, PROT_WRITE, MAP_SHARED, file, offset), "new", 3);
}

int main(int count, char **arguments) {
    if (count > 1) {
        store(3L << 30);
        return 0;
    }
    clock_matches_timestamps();
    local_semantics();
    more_nodes_than_descriptors();
    changes_of_the_host();
    store(0);
    wait_for_host("terminate");
}
