/*
 * Helpers of the programs in this directory. Each program prints a line for each system call, which must
 * be the same on Linux and in a unikernel.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

/* The result of a call, or the name of its error. */
static const char *result(long value)
{
	static char texts[8][48];
	static int next;
	char *text = texts[next++ % 8];
	if (value < 0)
		snprintf(text, sizeof texts[0], "%s", strerrorname_np(errno));
	else
		snprintf(text, sizeof texts[0], "%ld", value);
	return text;
}

/* Like result(), for a call whose value differs from run to run. */
static const char *done(long value)
{
	return value < 0 ? result(value) : "done";
}

static void say(const char *format, ...)
{
	va_list values;
	va_start(values, format);
	vprintf(format, values);
	va_end(values);
	putchar('\n');
	fflush(stdout);
}

/* Creates a temporary directory from a mkdtemp template, and changes to it. */
static void enter(char *directory)
{
	if (!mkdtemp(directory) || chdir(directory))
		exit(99);
}
