// A guest for Qiling that uses the heap, thread-local storage, strings and floating point.
#include <math.h>
#include <setjmp.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

enum { COUNT = 2000, LENGTH = 16 };
static __thread unsigned seed = 1;

static int compare(const void *a, const void *b) { return strcmp(a, b); }

int main(void) {
    char(*words)[LENGTH] = calloc(COUNT, LENGTH);
    double sum = 0;
    for (int i = 0; i < COUNT; i++) {
        seed = seed * 1664525 + 1013904223;
        snprintf(words[i], LENGTH, "%x", seed);
        sum += sqrt(seed) + log(i + 1);
    }
    qsort(words, COUNT, LENGTH, compare);
    printf("%s %s %s %.3f\n", words[0], words[COUNT / 2], words[COUNT - 1], sum);
    free(words);

    jmp_buf target;
    if (!setjmp(target))
        longjmp(target, 1);
    printf("%Lg\n", strtold("1.25e300", NULL) * 1e100L);
}
