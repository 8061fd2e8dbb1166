/* File offsets, links, permissions and error codes. */
#include "say.h"
#include <dirent.h>
#include <fcntl.h>
#include <sys/stat.h>
#include <sys/uio.h>

static const char *text_of(const char *name)
{
	static char text[256];
	int file = open(name, O_RDONLY);
	long count = read(file, text, sizeof text - 1);
	close(file);
	text[count < 0 ? 0 : count] = 0;
	return text;
}

static void write_to(const char *name, const char *text)
{
	int file = open(name, O_WRONLY | O_CREAT | O_TRUNC, 0666);
	if (write(file, text, strlen(text)) < 0)
		exit(98);
	close(file);
}

static void appending(void)
{
	write_to("a", "hello");
	int file = open("a", O_RDWR);
	fcntl(file, F_SETFL, O_APPEND);
	say("flags after F_SETFL: %o", fcntl(file, F_GETFL));
	write(file, "XY", 2);
	say("O_APPEND by fcntl: %s, at %ld", text_of("a"), (long)lseek(file, 0, SEEK_CUR));
	pwrite(file, "Z", 1, 0);
	say("pwrite to a file that is appended to: %s", text_of("a"));
	fcntl(file, F_SETFL, 0);
	pwrite(file, "H", 1, 0);
	say("and then not: %s", text_of("a"));
	close(file);
	file = open("a", O_RDWR);
	FILE *stream = fdopen(file, "a");
	fputs("!", stream);
	fclose(stream);
	say("fdopen to append: %s", text_of("a"));
	file = open("a", O_WRONLY | O_APPEND);
	say("flags: %o", fcntl(file, F_GETFL));
	close(file);
	file = open("new", O_RDWR | O_CREAT | O_EXCL | O_TRUNC, 0600);
	say("flags of a new file: %o", fcntl(file, F_GETFL));
	close(file);
}

static void permissions(void)
{
	struct stat status;
	umask(022);
	say("umask: %o", umask(077));
	say("then: %o", umask(027));
	close(open("masked", O_CREAT | O_RDWR, 0666));
	mkdir("folder", 0777);
	stat("masked", &status);
	say("a new file: %o", status.st_mode);
	stat("folder", &status);
	say("a new folder: %o", status.st_mode);
	umask(022);
	say("access to run: %s", result(access("masked", X_OK)));
	chmod("masked", 0700);
	say("access to run after chmod: %s", result(access("masked", X_OK)));
	say("access to a folder: %s", result(access("folder", R_OK | W_OK | X_OK)));
	say("access to nothing: %s", result(access("none", F_OK)));
}

static void links(void)
{
	struct stat status;
	int file = open("masked", O_RDONLY);
	say("link: %s", result(link("masked", "second")));
	fstat(file, &status);
	say("links: %ld", (long)status.st_nlink);
	say("link to what is there: %s", result(link("masked", "second")));
	unlink("masked");
	fstat(file, &status);
	say("links after unlink: %ld", (long)status.st_nlink);
	rename("second", "third");
	fstat(file, &status);
	say("links after rename: %ld", (long)status.st_nlink);
	unlink("third");
	fstat(file, &status);
	say("links of a file without a name: %ld, read: %s", (long)status.st_nlink, result(read(file, &status, 0)));
	close(file);
	symlink("a", "soft");
	lstat("soft", &status);
	say("a symbolic link: %o, %ld bytes", status.st_mode & S_IFMT, (long)status.st_size);
	char target[9] = "";
	say("readlink: %s %s", result(readlink("soft", target, sizeof target)), target);
	say("open a link without following: %s", result(open("soft", O_RDONLY | O_NOFOLLOW)));
	symlink("circle", "circle");
	say("open a circle: %s", result(open("circle", O_RDONLY)));
}

static void offsets(void)
{
	char bytes[16] = "";
	struct stat status;
	write_to("b", "0123456789");
	int file = open("b", O_RDWR);
	struct iovec parts[] = {{bytes, 3}, {bytes + 4, 2}};
	say("readv: %s %s %s", result(readv(file, parts, 2)), bytes, bytes + 4);
	say("lseek from here: %s", result(lseek(file, 2, SEEK_CUR)));
	say("from the end: %s", result(lseek(file, -1, SEEK_END)));
	say("before the beginning: %s", result(lseek(file, -1, SEEK_SET)));
	say("lseek by another rule: %s", result(lseek(file, 0, 77)));
	say("ftruncate: %s", result(ftruncate(file, 4)));
	say("read behind the end: %s", result(read(file, bytes, 4)));
	lseek(file, 100, SEEK_SET);
	write(file, "x", 1);
	fstat(file, &status);
	say("size with a hole: %ld", (long)status.st_size);
	say("in the hole: %s %d", result(pread(file, bytes, 1, 50)), bytes[0]);
	say("ftruncate to less than nothing: %s", result(ftruncate(file, -1)));
	close(file);
	file = open("b", O_RDONLY);
	say("write to what is only read: %s, ftruncate: %s", result(write(file, "x", 1)), result(ftruncate(file, 0)));
	close(file);
	file = open("b", O_WRONLY);
	say("read what is only written: %s", result(read(file, bytes, 1)));
	close(file);
	say("close twice: %s", result(close(file)));
}

static void errors(void)
{
	char byte;
	say("open nothing: %s", result(open("none", O_RDONLY)));
	say("open in a file: %s", result(open("b/x", O_RDONLY)));
	say("open a folder to write: %s", result(open("folder", O_WRONLY)));
	say("make what is there: %s", result(open("b", O_CREAT | O_EXCL, 0600)));
	say("open a file as a folder: %s", result(open("b", O_DIRECTORY)));
	say("read a folder: %s", result(read(open("folder", O_RDONLY), &byte, 1)));
	say("mkdir of what is there: %s", result(mkdir("folder", 0700)));
	say("rmdir of a file: %s", result(rmdir("b")));
	say("unlink a folder: %s", result(unlink("folder")));
	write_to("folder/inner", "");
	say("rmdir of a folder with a file: %s", result(rmdir("folder")));
	say("rename a folder into itself: %s", result(rename("folder", "folder/self")));
	say("rename a file to a folder: %s", result(rename("b", "folder")));
	say("rename a folder to a file: %s", result(rename("folder", "b")));
	say("read to a bad address: %s", result(read(open("b", O_RDONLY), (void *)8, 8)));
	say("an empty name: %s", result(open("", O_RDONLY)));
	say("fcntl unknown: %s", result(fcntl(0, 9999)));
	say("dup2 to a bad number: %s", result(dup2(0, -1)));
	say("dup3 to itself: %s", result(dup3(0, 0, 0)));
}

static int is_visible(const struct dirent *entry)
{
	return entry->d_name[0] != '.';
}

static void lists(void)
{
	struct dirent **entries;
	int count = scandir(".", &entries, is_visible, alphasort);
	for (int at = 0; at < count; at++)
		say("here: %s %d", entries[at]->d_name, entries[at]->d_type);
}

static void close_range_sets_cloexec(void)
{
	int file = open("b", O_RDONLY);
	say("close_range: %s", result(close_range(file, file, CLOSE_RANGE_CLOEXEC)));
	say("descriptor flags: %s", result(fcntl(file, F_GETFD)));
}

int main(void)
{
	char folder[] = "/tmp/callsXXXXXX";
	enter(folder);
	appending();
	permissions();
	links();
	offsets();
	errors();
	lists();
	close_range_sets_cloexec();
	say("/dev/full: %s", result(write(open("/dev/full", O_WRONLY), "x", 1)));
	return 0;
}
