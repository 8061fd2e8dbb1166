#!/bin/sh
# Loads a module, so run it in a guest.
set -eu
PATH=$PATH:/usr/sbin:/sbin
fail() { echo "FAILED: $1" >&2; exit 1; }

insmod tally.ko
for number in 40 5 -3; do echo $number > /dev/tally; done
sum=$(cat /dev/tally)
[ "$sum" = 42 ] || fail "the sum is $sum"
echo 'ok: the sum is 42'
if echo seven 2> /dev/null > /dev/tally; then fail 'text is accepted'; fi
echo 'ok: text is refused'
rmmod tally
