# Debian 12's clang 14 and GCC 12 know C23 only under the name of its draft.
CFLAGS = -std=gnu2x -O2 -Wall
LDLIBS = -lbpf

all: calls.bpf.o test

%.bpf.o: %.bpf.c
	clang -target bpf -g $(CFLAGS) -I/usr/include/$(shell $(CC) -print-multiarch) -c $< -o $@
