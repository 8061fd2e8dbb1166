// A guest for Speakeasy that counts primes, and reports the count through several APIs.
#include <windows.h>

enum { LIMIT = 10000 };

void mainCRTStartup(void) {
    char *is_composite = VirtualAlloc(NULL, LIMIT, MEM_COMMIT | MEM_RESERVE, PAGE_READWRITE);
    int primes = 0;
    for (int n = 2; n < LIMIT; n++) {
        primes += !is_composite[n];
        for (int multiple = n * n; multiple < LIMIT; multiple += n)
            is_composite[multiple] = 1;
    }
    char text[64];
    DWORD length = wsprintfA(text, "%d primes, TEB at %x", primes, (int)(INT_PTR)NtCurrentTeb());
    HANDLE file = CreateFileA("primes.txt", GENERIC_WRITE, 0, NULL, CREATE_ALWAYS, 0, NULL);
    WriteFile(file, text, length, &length, NULL);
    CloseHandle(file);
    MessageBoxA(NULL, text, "sieve", MB_OK);
    ExitProcess(0);
}
