#!/bin/sh
# Searches unmodified modules of Debian's kernel with the system calls in calls/, group by group.
#   search.sh FOLDER TIME [GROUP...]
# Each group is searched for TIME, in a subfolder that keeps its log and its races. Needs gcc, and
# `softmetal` on the PATH.
set -eu
[ $# -ge 2 ] || { echo "usage: $0 FOLDER TIME [GROUP...]" >&2; exit 2; }
here=$(dirname "$(realpath "$0")")
mkdir -p "$1"
cd "$1"
time=$2
shift 2
gcc -std=gnu23 -O1 -static -w -o calls "$here"/calls/*.c
[ $# -gt 0 ] || set -- $(./calls | cut -d'|' -f1 | uniq)
search() { softmetal races --time "$time" "$@"; }
code=0
for group; do
	./calls | grep "^$group|" > list || { echo "there is no group $group" >&2; exit 2; }
	mkdir -p "$group"
	for call in $(cut -d'|' -f2 list); do ln -f calls "$group/$group.$call"; done
	IFS='|' read -r _ _ modules prepare < list
	echo "== $group"
	(cd "$group" && search --pairs $(printf -- '--load %s ' $modules) \
		--run "$prepare") > "$group.log" 2>&1 || code=1
	cat "$group.log"
done
exit $code
