/* Anonymous and file-backed mappings. */
#include "say.h"
#include <fcntl.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/wait.h>

static const char *mapped(void *place)
{
	return place == MAP_FAILED ? result(-1) : "done";
}

int main(void)
{
	char folder[] = "/tmp/callsXXXXXX", byte = 0;
	enter(folder);
	int file = open("m", O_RDWR | O_CREAT, 0600), only_read, only_written;
	ftruncate(file, 8192);
	char *shared = mmap(0, 8192, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
	shared[1] = 'z';
	pread(file, &byte, 1, 1);
	say("what is written to a shared map is in the file: %c", byte);
	pwrite(file, "y", 1, 1);
	say("and the other way: %c", shared[1]);
	char *own = mmap(0, 8192, PROT_READ | PROT_WRITE, MAP_PRIVATE, file, 0);
	own[1] = 'p';
	pread(file, &byte, 1, 1);
	say("a map of its own is not: %c", byte);
	if (!fork()) {
		shared[2] = 'c';
		own[2] = 'c';
		_exit(0);
	}
	wait(0);
	say("a child writes to one of them: %d %d", shared[2] == 'c', own[2] == 'c');
	only_read = open("m", O_RDONLY);
	only_written = open("m", O_WRONLY);
	say("write to a file that is only read: %s", mapped(mmap(0, 4096, PROT_READ | PROT_WRITE, MAP_SHARED, only_read, 0)));
	say("to a copy of it: %s", mapped(mmap(0, 4096, PROT_READ | PROT_WRITE, MAP_PRIVATE, only_read, 0)));
	say("read what is only written: %s", mapped(mmap(0, 4096, PROT_READ, MAP_SHARED, only_written, 0)));
	say("no file: %s", mapped(mmap(0, 4096, PROT_READ, MAP_SHARED, 999, 0)));
	say("no kind: %s", mapped(mmap(0, 4096, PROT_READ, MAP_ANONYMOUS, -1, 0)));
	say("no length: %s", mapped(mmap(0, 0, PROT_READ, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0)));
	say("an odd offset: %s", mapped(mmap(0, 4096, PROT_READ, MAP_PRIVATE, file, 5)));
	say("munmap at an odd place: %s", result(munmap(shared + 1, 4096)));
	char *grown = mremap(own, 8192, 16384, MREMAP_MAYMOVE);
	say("mremap: %s %c", mapped(grown), grown[1]);
	say("munmap: %s", result(munmap(shared, 8192)));
	char *fixed = mmap(0, 12288, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
	memset(fixed, 'f', 12288);
	say("a map in the middle: %d", mmap(fixed + 4096, 4096, PROT_READ, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, -1, 0) == fixed + 4096);
	say("around it: %c %d %c", fixed[0], fixed[4096], fixed[8192]);
	say("madvise: %s %d", result(madvise(fixed, 4096, MADV_DONTNEED)), fixed[0]);
	say("mprotect: %s", result(mprotect(fixed, 4096, PROT_READ)));
	return 0;
}
