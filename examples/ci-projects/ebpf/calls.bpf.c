/* Counts the system calls of the processes in `watched`, by number. */
#include <linux/bpf.h>

#include <bpf/bpf_helpers.h>

struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, 16);
	__type(key, __u32);
	__type(value, __u8);
} watched SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 512);
	__type(key, __u32);
	__type(value, __u64);
} counts SEC(".maps");

/* The tracepoint's arguments are the registers and the call's number. */
SEC("tp_btf/sys_enter")
int count_call(__u64 *arguments)
{
	__u32 process = bpf_get_current_pid_tgid() >> 32, number = arguments[1];
	__u64 *count;

	if (!bpf_map_lookup_elem(&watched, &process))
		return 0;
	count = bpf_map_lookup_elem(&counts, &number);
	if (count)
		__sync_fetch_and_add(count, 1);
	return 0;
}

char LICENSE[] SEC("license") = "Dual BSD/GPL";
