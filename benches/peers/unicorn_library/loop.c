// usage: loop CASE
// Runs a loop of five instructions on whichever libunicorn.so.2 is loaded. Prints the results that
// both libraries must agree on, then the CPU time for each instruction in nanoseconds.
#include <assert.h>
#include <inttypes.h>
#include <stdio.h>
#include <string.h>
#include <time.h>
#include <unicorn/unicorn.h>

enum { CODE = 0x1000, BESIDE_CODE = 0x1800, DATA = 0x2800, INSTRUCTIONS = 5 };

static const struct {
    const char *name;
    uint64_t iterations, variable, first_hooked, last_hooked;
} CASES[] = {
    {"no hook", 40000000, DATA},
    {"instruction hook", 5000000, DATA, 1, 0},
    {"address hook", 10000000, DATA, CODE + 3, CODE + 3},
    {"store beside code", 40000000, BESIDE_CODE},
    {"self-modifying code", 50000, CODE + 6},
};

static void count(uc_engine *uc, uint64_t address, uint32_t size, void *calls) {
    ++*(uint64_t *)calls;
}

int main(int argc, char **argv) {
    // again: add rax, rdi; xor rax, 5; mov [rsi], rax; dec edi; jnz again
    char code[] = "\x48\x01\xf8\x48\x83\xf0\x05\x48\x89\x06\xff\xcf\x75\xf2";
    size_t i = 0;
    assert(argc == 2);
    while (strcmp(CASES[i].name, argv[1]))
        assert(++i < sizeof CASES / sizeof *CASES);
    // mov [rsi], dil replaces only the immediate of XOR.
    if (CASES[i].variable < CODE + sizeof code)
        memcpy(code + 7, "\x40\x88\x3e", 3);

    uc_engine *uc;
    uc_hook hook;
    uint64_t calls = 0, rax;
    assert(!uc_open(UC_ARCH_X86, UC_MODE_64, &uc));
    // This is Unicorn's fastest setting. With its default, each store takes a slow path.
    assert(!uc_ctl_tlb_mode(uc, UC_TLB_VIRTUAL));
    assert(!uc_mem_map(uc, CODE, 0x2000, UC_PROT_ALL));
    assert(!uc_mem_write(uc, CODE, code, sizeof code));
    assert(!uc_reg_write(uc, UC_X86_REG_RDI, &CASES[i].iterations));
    assert(!uc_reg_write(uc, UC_X86_REG_RSI, &CASES[i].variable));
    if (CASES[i].first_hooked)
        assert(!uc_hook_add(uc, &hook, UC_HOOK_CODE, count, &calls, CASES[i].first_hooked,
                            CASES[i].last_hooked));

    clock_t start = clock();
    assert(!uc_emu_start(uc, CODE, CODE + sizeof code - 1, 0, 0));
    double nanoseconds = 1e9 * (clock() - start) / CLOCKS_PER_SEC;
    assert(!uc_reg_read(uc, UC_X86_REG_RAX, &rax));
    printf("%" PRIu64 " %" PRIu64 " %f\n", rax, calls,
           nanoseconds / INSTRUCTIONS / CASES[i].iterations);
}
