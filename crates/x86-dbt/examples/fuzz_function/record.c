/* A parser with a bug for the example to find: it trusts the length in the record's header. */
#include <stddef.h>
#include <stdint.h>
#include <string.h>

uint8_t payload[256];

int parse_record(const uint8_t *data, size_t size) {
    if (size < 4 || data[0] != 'R' || data[1] != 'E' || data[2] != 'C')
        return -1;
    size_t length = data[3];
    memcpy(payload, data + 4, length);
    return (int)length;
}
