# Commands for a guest: programs start, system calls are made, and a shell computes.
i=0
while [ $i -lt 300 ]; do
    cat /etc/rc | grep -c mount
    i=$((i + 1))
done > /dev/null
dd if=/dev/zero bs=1 count=30000 of=/dev/null 2> /dev/null
i=0
while [ $i -lt 20000 ]; do
    i=$((i + 1))
done
