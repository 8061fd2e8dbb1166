/* Loads calls.bpf.o, and checks its counts. This needs root, so run it in a guest. */
#include <bpf/bpf.h>
#include <bpf/libbpf.h>
#include <err.h>
#include <sys/syscall.h>
#include <unistd.h>

static void check(struct bpf_object *object, const char *name, __u32 number, __u64 expected)
{
	__u64 count;

	if (bpf_map_lookup_elem(bpf_object__find_map_fd_by_name(object, "counts"), &number, &count))
		err(1, "cannot read a count");
	if (count != expected)
		errx(1, "FAILED: %s was called %llu times, not %llu", name, count, expected);
	printf("ok: %s was called %llu times\n", name, count);
}

int main(void)
{
	struct bpf_object *object = bpf_object__open("calls.bpf.o");
	__u32 process = getpid();
	__u8 yes = 1;

	if (!object || bpf_object__load(object))
		err(1, "cannot load calls.bpf.o");
	if (bpf_map_update_elem(bpf_object__find_map_fd_by_name(object, "watched"), &process, &yes, 0))
		err(1, "cannot watch this process");
	if (!bpf_program__attach(bpf_object__next_program(object, NULL)))
		err(1, "cannot attach the program");
	for (int i = 0; i < 100; i++)
		getppid();
	check(object, "getppid", SYS_getppid, 100);
	check(object, "getuid", SYS_getuid, 0);
	return 0;
}
