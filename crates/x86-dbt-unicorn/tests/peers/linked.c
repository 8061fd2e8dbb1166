// Checks what only C can: variadic calls, structures, register sizes and the caller's buffers.
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <unicorn/unicorn.h>

#define SHOW(call) printf("%s = %d\n", #call, call)

static uint32_t on_in(uc_engine *uc, uint32_t port, int size, void *data) {
    return port + size + *(int *)data;
}

static void on_memory(uc_engine *uc, uc_mem_type type, uint64_t address, int size, int64_t value,
                      void *data) {
    printf("access %d at %" PRIx64 ", %d bytes: %" PRIx64 "\n", type, address, size, value);
}

static void show_register_sizes(uc_engine *uc) {
    for (int number = 1; number < UC_X86_REG_ENDING; number++) {
        // Unicorn has no MMX registers.
        if (number >= UC_X86_REG_MM0 && number <= UC_X86_REG_MM7)
            continue;
        uc_x86_msr value[8] = {{.rid = 0x174}};
        size_t size = sizeof value;
        uc_err error = uc_reg_read2(uc, number, value, &size);
        printf("register %d: %d, %zu bytes\n", number, error, size % sizeof value);
    }
}

int main(void) {
    // in eax, 0x20; add [rbx], eax; ud2
    const char code[] = "\xe5\x20\x01\x03\x0f\x0b";
    uint32_t *shared = calloc(1024, 4), count;
    uint64_t rbx = 0x8004, rax, exits[] = {0x1004, 0x3000};
    int addend = 100;
    uc_engine *uc;
    uc_hook hook;
    uc_mem_region *regions;

    SHOW(uc_version(NULL, NULL));
    SHOW(uc_open(UC_ARCH_X86, UC_MODE_64, &uc));
    show_register_sizes(uc);
    SHOW(uc_mem_map(uc, 0x1000, 0x2000, UC_PROT_ALL));
    SHOW(uc_mem_map_ptr(uc, 0x8000, 0x1000, UC_PROT_READ | UC_PROT_WRITE, shared));
    SHOW(uc_mem_write(uc, 0x1000, code, sizeof code));
    SHOW(uc_reg_write(uc, UC_X86_REG_RBX, &rbx));
    SHOW(uc_hook_add(uc, &hook, UC_HOOK_INSN, on_in, &addend, 1, 0, UC_X86_INS_IN));
    SHOW(uc_hook_add(uc, &hook, UC_HOOK_INSN, on_in, NULL, 1, 0, UC_X86_INS_ADD));
    SHOW(uc_hook_add(uc, &hook, UC_HOOK_MEM_VALID | UC_HOOK_MEM_READ_AFTER, on_memory, NULL, 1, 0));
    SHOW(uc_emu_start(uc, 0x1000, 0, 0, 0));
    SHOW(uc_ctl_exits_enable(uc));
    SHOW(uc_ctl_set_exits(uc, exits, (size_t)2));
    SHOW(uc_ctl_flush_tb(uc));
    SHOW(uc_emu_start(uc, 0x1000, 0, 0, 0));
    SHOW(uc_reg_read(uc, UC_X86_REG_RAX, &rax));
    printf("rax %" PRIu64 ", memory %u\n", rax, shared[1]);

    SHOW(uc_mem_regions(uc, &regions, &count));
    for (uc_mem_region *it = regions; it < regions + count; it++)
        printf("%" PRIx64 "-%" PRIx64 " %u\n", it->begin, it->end, it->perms);
    SHOW(uc_free(regions));
    SHOW(uc_close(uc));
    free(shared);
}
