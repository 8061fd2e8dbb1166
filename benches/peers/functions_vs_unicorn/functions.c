/* Functions for both emulators. They are linked as a flat binary that starts with `entry`. */
#include <stddef.h>
#include <stdint.h>

/* Arithmetic and loads. */
static uint64_t crc32(const uint8_t *data, size_t size) {
    uint32_t crc = ~0u;
    for (size_t i = 0; i < size; i++) {
        crc ^= data[i];
        for (int bit = 0; bit < 8; bit++)
            crc = crc >> 1 ^ (0xedb88320 & -(crc & 1));
    }
    return ~crc;
}

/* Branches and loads: counts words, and sums numbers. */
static uint64_t scan(const uint8_t *data, size_t size) {
    uint64_t sum = 0;
    for (size_t i = 0; i < size; i++) {
        if (data[i] >= '0' && data[i] <= '9') {
            uint64_t number = 0;
            while (i < size && data[i] >= '0' && data[i] <= '9')
                number = number * 10 + data[i++] - '0';
            sum += number;
        } else if (data[i] >= 'a' && data[i] <= 'z') {
            while (i < size && data[i] >= 'a' && data[i] <= 'z')
                i++;
            sum++;
        }
    }
    return sum;
}

/* Calls, loads and stores. */
static void quicksort(uint32_t *first, uint32_t *last) {
    if (first >= last)
        return;
    uint32_t pivot = first[(last - first) / 2], *left = first, *right = last;
    while (left <= right) {
        while (*left < pivot)
            left++;
        while (*right > pivot)
            right--;
        if (left <= right) {
            uint32_t value = *left;
            *left++ = *right;
            *right-- = value;
        }
    }
    quicksort(first, right);
    quicksort(left, last);
}

__attribute__((section(".init"))) uint64_t entry(int function, void *data, size_t size) {
    if (function == 0)
        return crc32(data, size);
    if (function == 1)
        return scan(data, size);
    uint32_t *words = data;
    quicksort(words, words + size / 4 - 1);
    return words[size / 8];
}
