/* /dev/tally adds up the numbers that are written to it. A read returns their sum. */
#include <linux/fs.h>
#include <linux/miscdevice.h>
#include <linux/module.h>
#include <linux/slab.h>
#include <linux/workqueue.h>

struct request {
	struct work_struct work;
	long number;
};

static struct workqueue_struct *queue;
static atomic_long_t sum, pending;

static void add(struct work_struct *work)
{
	struct request *request = container_of(work, struct request, work);

	atomic_long_add(request->number, &sum);
	atomic_long_dec(&pending);
	kfree(request);
}

static ssize_t tally_write(struct file *file, const char __user *text, size_t size, loff_t *offset)
{
	struct request *request;
	long number;
	int error = kstrtol_from_user(text, size, 10, &number);

	if (error)
		return error;
	request = kmalloc(sizeof(*request), GFP_KERNEL);
	if (!request)
		return -ENOMEM;
	request->number = number;
	atomic_long_inc(&pending);
	INIT_WORK(&request->work, add);
	queue_work(queue, &request->work);
	return size;
}

static ssize_t tally_read(struct file *file, char __user *buffer, size_t size, loff_t *offset)
{
	char text[24];
	int length;

	flush_workqueue(queue);
	length = scnprintf(text, sizeof(text), "%ld\n", atomic_long_read(&sum));
	return simple_read_from_buffer(buffer, size, offset, text, length);
}

static const struct file_operations operations = {
	.owner = THIS_MODULE,
	.read = tally_read,
	.write = tally_write,
};

static struct miscdevice device = {
	.minor = MISC_DYNAMIC_MINOR,
	.name = "tally",
	.fops = &operations,
};

static int __init tally_init(void)
{
	int error;

	queue = alloc_ordered_workqueue("tally", 0);
	if (!queue)
		return -ENOMEM;
	error = misc_register(&device);
	if (error)
		destroy_workqueue(queue);
	return error;
}

static void __exit tally_exit(void)
{
	misc_deregister(&device);
	destroy_workqueue(queue);
	WARN(atomic_long_read(&pending), "tally: requests were not completed\n");
}

module_init(tally_init);
module_exit(tally_exit);
MODULE_DESCRIPTION("Adds up numbers");
MODULE_LICENSE("Dual BSD/GPL");
