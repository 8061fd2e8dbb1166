/* Changes files in ways that depend on the page cache. With an argument, it gets itself killed. */
#include <assert.h>
#include <fcntl.h>
#include <sched.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

/* Linux sends other flags when it creates a file than when it opens one. */
static int reopens;

static int create(const char *name, const char *text, int flags) {
    int file = open(name, flags | O_CREAT, 0666);
    assert(write(file, text, strlen(text)) >= 0 && fsync(file) == 0);
    if (!reopens)
        return file;
    close(file);
    return open(name, flags);
}

static char *map(int file) {
    return mmap(NULL, 3, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
}

static void append_between_reads(void) {
    char buffer[64];
    int file = create("appended", "old", O_RDWR | O_APPEND);
    for (int round = 1; round <= 3; round++) {
        assert(pread(file, buffer, sizeof buffer, 0) == 3 * round);
        assert(write(file, "new", 3) == 3);
    }
}

static void append_and_overwrite(const char *name, int append_first) {
    int first = create(name, "old", append_first ? O_WRONLY | O_APPEND : O_RDWR);
    int second = open(name, append_first ? O_RDWR : O_WRONLY | O_APPEND);
    for (int offset = 0; offset < 2; offset++) {
        assert(pwrite(append_first ? second : first, "X", 1, offset) == 1);
        assert(write(append_first ? first : second, "new", 3) == 3);
    }
}

static void write_to_mapped_page(const char *name, int flags) {
    int file = create(name, "...", flags);
    char *view = map(file);
    view[0] = view[1] = 'A';
    assert(pwrite(file, "B", 1, 1) == 1);
    view[2] = 'C';
    assert(msync(view, 3, MS_SYNC) == 0);
}

static void map_after_extending(void) {
    int file = create("extended", "", O_RDWR | O_APPEND);
    assert(ftruncate(file, 3) == 0);
    memcpy(map(file), "abc", 3);
}

/* The first descriptor's position lags a page behind the end of the file. */
static void append_in_turns(void) {
    int first = create("in-turns", "old", O_RDWR | O_APPEND);
    int second = open("in-turns", O_WRONLY | O_APPEND);
    for (int line = 0; line < 520; line++)
        assert(write(second, "1234567\n", 8) == 8);
    assert(write(first, "first", 5) == 5 && write(second, "second", 6) == 6);
}

/* The parent opens the files, because the order of the access modes matters to a 9P server. */
static void append_concurrently(const char *name, int first_mode, int later_mode) {
    for (int child = 0; child < 4; child++) {
        int file = open(name, (child < 2 ? first_mode : later_mode) | O_CREAT | O_APPEND, 0666);
        if (fork() != 0)
            continue;
        struct stat status;
        for (int line = 0; line < 150; line++)
            assert(write(file, "1234567\n", 8) == 8 && stat(name, &status) == 0);
        _exit(0);
    }
    for (int status; wait(&status) > 0;)
        assert(status == 0);
}

static void write_during_stat(void) {
    int file = create("watched", "", O_WRONLY);
    if (fork() == 0) {
        for (int line = 0; line < 200; line++)
            assert(write(file, "1234567\n", 8) == 8 && sched_yield() == 0);
        _exit(0);
    }
    for (struct stat status; waitpid(-1, NULL, WNOHANG) == 0;)
        assert(fstat(file, &status) == 0);
}

int main(int count, char **arguments) {
    if (count > 1 && strcmp(arguments[1], "illegal") == 0)
        __builtin_trap();
    while (count > 1)
        mmap(NULL, 1 << 24, PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_POPULATE, -1, 0);
    for (reopens = 0; reopens < 2; reopens++) {
        const char *directory = reopens ? "opened" : "created";
        assert(mkdir(directory, 0777) == 0 && chdir(directory) == 0);
        append_in_turns();
        append_between_reads();
        write_during_stat();
        write_to_mapped_page("mapped", O_RDWR);
        write_to_mapped_page("mapped-appending", O_RDWR | O_APPEND);
        map_after_extending();
        append_and_overwrite("append-first", 1);
        append_and_overwrite("append-second", 0);
        assert(chdir("..") == 0);
    }
    append_concurrently("read-write-first", O_RDWR, O_WRONLY);
    append_concurrently("write-only-first", O_WRONLY, O_RDWR);
}
