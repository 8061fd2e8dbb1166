// Jobs that stress one part of a kernel: small touch MIB | futex ROUNDS | serve PORT ADDRESS
#include <arpa/inet.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

static int touch(long bytes) {
    volatile char *memory = mmap(0, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANON, -1, 0);
    if (memory == MAP_FAILED) return 1;
    for (long at = 0; at < bytes; at += 64) memory[at] = 1;
    return 0;
}

static sem_t ping, pong;

static void *answer(void *unused) {
    while (!sem_wait(&ping)) sem_post(&pong);
    return unused;
}

static int ping_pong(long rounds) {
    pthread_t thread;
    sem_init(&ping, 0, 0);
    sem_init(&pong, 0, 0);
    if (pthread_create(&thread, 0, answer, 0)) return 1;
    while (rounds--) {
        sem_post(&ping);
        sem_wait(&pong);
    }
    return 0;
}

// Each byte from the client asks for a block (b), a short answer (s) or the end (q).
static int serve(int port, const char *host) {
    static char block[1 << 16];
    struct sockaddr_in address = {AF_INET, htons(port), {inet_addr(host)}};
    int listener = socket(AF_INET, SOCK_STREAM, 0);
    if (bind(listener, (void *)&address, sizeof address) || listen(listener, 1)) return 1;
    if (write(1, "listens\n", 8) < 0) return 1;
    int client = accept(listener, 0, 0);
    for (char request; read(client, &request, 1) == 1 && request != 'q';)
        if (write(client, block, request == 'b' ? sizeof block : 100) < 0) return 1;
    return 0;
}

int main(int argc, char **argv) {
    if (argc == 3 && !strcmp(argv[1], "touch")) return touch(atol(argv[2]) << 20);
    if (argc == 3 && !strcmp(argv[1], "futex")) return ping_pong(atol(argv[2]));
    if (argc == 4 && !strcmp(argv[1], "serve")) return serve(atoi(argv[2]), argv[3]);
    return 2;
}
