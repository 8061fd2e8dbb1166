#!/bin/sh
# Prints the same on the host and in a guest. Runs in a subdirectory of a git repository.
set -e
../probe
echo output > /dev/stdout
echo error > /dev/stderr
cat /dev/stdin
cat /dev/stdin
umask
nice
grep -v 'realtime timeout' /proc/self/limits
id -G | cut -s -d ' ' -f 2-
kill -USR2 $$
git rev-parse --show-prefix
temporary=$(mktemp -p /var/tmp)
cp -a "$temporary" copied
rm "$temporary"
tar -C /etc -c passwd | tar -x
find .. ../probe copied -maxdepth 0 -user "$(id -u)"
