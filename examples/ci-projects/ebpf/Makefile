CFLAGS = -O2 -Wall
LDLIBS = -lbpf

all: calls.bpf.o test

%.bpf.o: %.bpf.c
	clang -target bpf -g $(CFLAGS) -I/usr/include/$(shell $(CC) -print-multiarch) -c $< -o $@
