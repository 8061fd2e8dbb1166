// A module that commits the fault whose name is written to /sys/module/faults/parameters/commit.
#include <linux/delay.h>
#include <linux/kthread.h>
#include <linux/module.h>

static int *volatile nowhere;

// This gets its own thread, because a dead worker can stall the guest's other work items.
static int dereference(void *unused)
{
	return *nowhere;
}

static int commit(const char *name, const struct kernel_param *parameter)
{
	int i;

	// A task that dies here must not keep the lock.
	kernel_param_unlock(THIS_MODULE);
	if (sysfs_streq(name, "oops")) {
		kthread_run(dereference, NULL, "faults");
		while (!test_taint(TAINT_DIE))
			msleep(1);
	} else if (sysfs_streq(name, "bug")) {
		BUG();
	} else if (sysfs_streq(name, "warning")) {
		WARN(1, "planted warning\n");
	} else if (sysfs_streq(name, "atomic")) {
		preempt_disable();
		schedule();
	} else if (sysfs_streq(name, "hang")) {
		set_current_state(TASK_UNINTERRUPTIBLE);
		schedule();
	} else if (sysfs_streq(name, "lockup")) {
		preempt_disable();
		for (;;)
			cpu_relax();
	} else if (sysfs_streq(name, "buried")) {
		// On one vCPU, no reader of the log runs before the warning is overwritten.
		preempt_disable();
		WARN_ON(1);
		for (i = 0; i < 400; i++)
			pr_info("%500d\n", i);
		preempt_enable();
	} else if (sysfs_streq(name, "panic")) {
		pr_info("last words\n");
		panic("planted panic");
	}
	kernel_param_lock(THIS_MODULE);
	return 0;
}
module_param_call(commit, commit, NULL, NULL, 0200);
MODULE_DESCRIPTION("Faults on request");
MODULE_LICENSE("GPL");
