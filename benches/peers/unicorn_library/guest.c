// A Linux program for Qiling. It sorts numbers, formats them, and computes a CRC-32 of the text.
#include <stdio.h>
#include <stdlib.h>

enum { COUNT = 10000, ROUNDS = 6 };

static int compare(const void *a, const void *b) { return *(const int *)a - *(const int *)b; }

int main(void) {
    static int numbers[COUNT];
    unsigned seed = 1, crc = ~0u;
    for (int round = 0; round < ROUNDS; round++) {
        for (int i = 0; i < COUNT; i++)
            numbers[i] = (seed = seed * 1664525 + 1013904223) >> 2;
        qsort(numbers, COUNT, sizeof *numbers, compare);
        for (int i = 0; i < COUNT; i++) {
            char text[16];
            snprintf(text, sizeof text, "%d", numbers[i]);
            for (char *digit = text; *digit; digit++) {
                crc ^= *digit;
                for (int bit = 0; bit < 8; bit++)
                    crc = crc >> 1 ^ (crc & 1 ? 0xedb88320 : 0);
            }
        }
    }
    printf("%08x\n", ~crc);
}
