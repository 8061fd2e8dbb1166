# All code that a stub process has of its own. It knows no stack, and whatever it needs after a
# system call it loads again: guest code may have jumped anywhere in here, with registers of its
# choice.

.pushsection .rodata.stubs, "a"
.globl stubs_code
.hidden stubs_code
stubs_code:
    # No signal has a handler yet: without FSGSBASE this ends the process by SIGILL. Hosts such as
    # gVisor do not announce it.
    rdfsbase rax
    # The script: one system call after another. A wrong answer ends the process with the number of
    # the step.
    lea rbx, [rip + stubs_code - {CODE} + {SCRIPT}]
    mov ebp, 1
2:  mov eax, [rbx]
    cmp eax, -1
    je 4f
    mov rdi, [rbx + 8]
    mov rsi, [rbx + 16]
    mov rdx, [rbx + 24]
    mov r10, [rbx + 32]
    mov r8, [rbx + 40]
    mov r9, [rbx + 48]
    syscall
    cmp dword ptr [rbx + 4], 0
    jne 3f
    cmp rax, [rbx + 56]
    je 3f
    mov edi, ebp
    mov eax, {EXIT_GROUP}
    syscall
3:  add rbx, 64
    inc ebp
    jmp 2b
    # The first signal leaves the frame that all guest code is entered by.
4:  hlt

    # Every signal: what it is, where its frame lies and which segments the program has are for the
    # monitor.
.globl stubs_handler
.hidden stubs_handler
stubs_handler:
    mov [rip + stubs_code - {CODE} + {SHARED}], rdi
    mov [rip + stubs_code - {CODE} + {SHARED} + 8], rsp
    rdfsbase rax
    mov [rip + stubs_code - {CODE} + {SHARED} + 16], rax
    rdgsbase rax
    mov [rip + stubs_code - {CODE} + {SHARED} + 24], rax
    mov word ptr [rip + stubs_code - {CODE} + {SHARED} + 32], ds
    mov word ptr [rip + stubs_code - {CODE} + {SHARED} + 34], es
    mov word ptr [rip + stubs_code - {CODE} + {SHARED} + 36], fs
    mov word ptr [rip + stubs_code - {CODE} + {SHARED} + 38], gs
    # INT3 and INTO are as long as their last byte says. That was executed, so it can be read; other
    # signals leave the vector of an earlier one in their frame.
    cmp edi, {SIGSYS}
    je 5f
    cmp edi, {SIGALRM}
    je 5f
    mov eax, [rsp + {TRAP}]
    sub eax, 3
    cmp eax, 1
    ja 5f
    # A protection key may make the page execute-only. `rt_sigreturn` restores PKRU.
    cmp qword ptr [rip + stubs_code - {CODE} + {HEADER} + 40], 0
    je 6f
    xor eax, eax
    xor ecx, ecx
    xor edx, edx
    wrpkru
6:  mov rax, [rsp + {RIP}]
    movzx eax, byte ptr [rax - 1]
    mov [rip + stubs_code - {CODE} + {SHARED} + 40], rax

    # One system call says that the stub has stopped and waits for the monitor: nothing can run in
    # between.
5:  mov eax, {STOP}
    syscall
.globl stubs_told
.hidden stubs_told
stubs_told:

    # The orders, each compared with what was done once it is done: what else had been asked for
    # here ends in 8.
    lea rbx, [rip + stubs_code - {CODE} + {ORDERS}]
7:  mov eax, [rbx]
    cmp eax, -1
    je 9f
    mov rdi, [rbx + 8]
    mov rsi, [rbx + 16]
    mov rdx, [rbx + 24]
    mov r10, [rbx + 32]
    mov r8, [rbx + 40]
    mov r9, [rbx + 48]
    syscall
.globl stubs_ordered
.hidden stubs_ordered
stubs_ordered:
    lea rcx, [rip + stubs_code - {CODE} + {ORDERS}]
    and ebx, {ORDERS_MASK}
    add rbx, rcx
    cmp rdi, [rbx + 8]
    jne 8f
    cmp rsi, [rbx + 16]
    jne 8f
    cmp rdx, [rbx + 24]
    jne 8f
    cmp r10, [rbx + 32]
    jne 8f
    cmp r8, [rbx + 40]
    jne 8f
    cmp r9, [rbx + 48]
    jne 8f
    cmp rax, [rbx + 56]
    jne 8f
    add rbx, 64
    jmp 7b
8:  mov qword ptr [rip + stubs_code - {CODE} + {SHARED}], {REFUSED}
    jmp 5b

    # Into the guest's code, or back to where the stub waits. Only here is it told that all orders
    # are carried out.
9:  cmp qword ptr [rip + stubs_code - {CODE} + {HEADER}], 0
    jne 9f
    mov qword ptr [rip + stubs_code - {CODE} + {SHARED}], {OBEYED}
    jmp 5b
9:  xor eax, eax
    mov ds, eax
    mov es, eax
    mov fs, eax
    mov gs, eax
    mov rax, [rip + stubs_code - {CODE} + {HEADER} + 8]
    wrfsbase rax
    mov rax, [rip + stubs_code - {CODE} + {HEADER} + 16]
    wrgsbase rax
    # The flags that `rt_sigreturn` leaves as they are.
    lea rsp, [rip + stubs_code - {CODE} + {HEADER} + 32]
    popfq
    mov rsp, [rip + stubs_code - {CODE} + {HEADER} + 24]
    mov eax, {RT_SIGRETURN}
    syscall
.globl stubs_returned
.hidden stubs_returned
stubs_returned:
    hlt
.globl stubs_end
.hidden stubs_end
stubs_end:
.popsection
