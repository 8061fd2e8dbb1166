# An ELF file. Its guest adds 40 from a port to 2 in memory, and the sum is the exit code.
# A failed system call ends in UD2.

.macro vmm_call number, first=0, second=0, third=0, fourth=0, fifth=0
    mov eax, \number
    mov rdi, \first
    mov rsi, \second
    mov rdx, \third
    mov r10, \fourth
    mov r8, \fifth
    xor r9d, r9d
    call .Lvmm_syscall
.endm

.pushsection .rodata
.globl STATIC_VMM
STATIC_VMM:
    .ascii "\177ELF\2\1\1\0\0\0\0\0\0\0\0\0"
    .short 2, 62, 1, 0                      # executable, x86-64
    .quad 0x400000 + 120, 64, 0             # entry point, program header
    .short 0, 0, 64, 56, 1, 0, 0, 0
    .long 1, 5                              # one segment, readable and executable
    .quad 0, 0x400000, 0, 1024, 1024, 4096

    lea rbx, [rip + .Lvmm_path]
    vmm_call 2, rbx, 2                      # open
    mov r12, rax
    vmm_call 157, 38, 1                     # prctl(PR_SET_NO_NEW_PRIVS)
    lea rbx, [rip + .Lvmm_filter]
    push rbx
    push 10
    vmm_call 317, 1, 0, rsp                 # seccomp
    vmm_call 16, r12, 0xae01                # KVM_CREATE_VM
    mov r12, rax
    vmm_call 9, 0, 4096, 3, 0x22, -1        # mmap, private and anonymous
    mov r13, rax
    mov rax, [rip + .Lvmm_guest]
    mov [r13 + 0xff0], rax                  # the reset vector
    mov byte ptr [r13], 2
    push r13
    push 4096
    mov eax, 0xfffff000
    push rax
    push 0
    vmm_call 16, r12, 0x4020ae46, rsp       # KVM_SET_USER_MEMORY_REGION
    vmm_call 16, r12, 0xae41                # KVM_CREATE_VCPU
    mov r12, rax
    vmm_call 9, 0, 8192, 3, 1, r12          # mmap of kvm_run
    mov r14, rax
    vmm_call 16, r12, 0xae80                # KVM_RUN
    mov byte ptr [r14 + 4096], 40
    vmm_call 16, r12, 0xae80
    movzx ebx, byte ptr [r13]
    vmm_call 231, rbx                       # exit_group

.Lvmm_syscall:
    syscall
    test rax, rax
    js .Lvmm_failure
    ret
.Lvmm_failure:
    ud2

.Lvmm_guest:                                # in al, 1; add cs:[0xf000], al; hlt
    .byte 0xe4, 0x01, 0x2e, 0x00, 0x06, 0x00, 0xf0, 0xf4
.Lvmm_path:
    .asciz "/dev/kvm"
.Lvmm_filter:
    .long 0x20, 0                           # load the number
.irp number, 3, 9, 16, 231                  # allow close, mmap, ioctl and exit_group
    .long 0x01000015, \number, 0x06, 0x7fff0000
.endr
    .long 0x06, 0x80000000                  # kill the process
.org STATIC_VMM + 1024
.popsection
