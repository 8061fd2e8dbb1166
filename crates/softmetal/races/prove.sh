#!/bin/bash
# Tests `boot --races`, its reports and its check of fixes with known races of Linux.
#   prove.sh FOLDER [RACE...]
# For each race in known/list.sh: builds Debian's module with the race put back, finds the race,
# applies the report's delay patch, runs the report's program ten times in QEMU (and once each
# without the delays, and with the fixed module), and checks the racy and the fixed module.
# Prints a row for each; the exit code is 1 if one misses its goal.
# Needs Debian with gcc, make, patch, busybox-static and qemu-system-x86, and `boot` on the
# PATH or in $BOOT. Downloads the kernel's packages into FOLDER, and needs no root.
set -eu
fail() { echo "prove.sh: $*" >&2; exit 2; }
[ $# -ge 1 ] || fail "usage: prove.sh FOLDER [RACE...]"
here=$(dirname "$(realpath "$0")")
boot=$(realpath "$(command -v "${BOOT:-boot}")") || fail "there is no boot: set \$BOOT"
for program in gcc make patch busybox qemu-system-x86_64; do
	command -v $program > /dev/null || fail "$program is missing: install it"
done
. "$here/known/list.sh"
mkdir -p "$1"
cd "$1"
shift
top=$PWD
[ $# -gt 0 ] || set -- $known
for race; do describe "$race"; done

release=$(apt-cache depends linux-image-amd64 | sed -n 's/.*Depends: linux-image-//p')
series=$(echo "$release" | cut -d. -f1,2)
tree=$top/linux-source-$series
headers=$top/kit/usr/src/linux-headers-$release

download() {
	local version tools
	version=$(apt-cache show --no-all-versions "linux-image-$release" | sed -n 's/^Version: //p')
	tools=$(apt-cache depends "linux-headers-$release" | grep -o 'linux-kbuild.*')
	apt-get download "linux-image-$release" "linux-headers-$release" \
		"linux-headers-${release%-amd64}-common" "$tools=$version" "linux-source-$series=$version"
	for package in linux-*.deb; do dpkg-deb -x "$package" kit; done
	sed -i "s#/usr/src#$top/kit/usr/src#" "$headers/Makefile"
	tar xf "kit/usr/src/linux-source-$series.tar.xz"
	touch downloaded
}

# edit FUNCTION: restores the module's source, and edits it with a function of known/list.sh.
edit() (
	cd "$tree/${module%/*}"
	mkdir -p originals
	cp -n ./*.c originals
	for file in originals/*.c; do cmp -s "$file" "${file#*/}" || cp "$file" .; done
	$1
)

# Builds the module into a folder.
build() {
	make -C "$headers" M="$tree/${module%/*}" "${module##*/}.ko" >> build.log 2>&1 ||
		fail "cannot build $module: see $PWD/build.log"
	cp "$tree/$module.ko" "$1"
}

# search LOG OPTION...: prints the exit code.
search() (
	cd guest
	log=$1
	shift
	"$boot" "$@" --max-races 1 $(printf -- '--load %s ' $load) --run "$prepare ./$race" \
		> "../$log" 2>&1 && echo 0 || echo $?
)

# Copies a module and those that it needs into the RAM disk.
add_module() {
	local file needed
	file=$(find "$top/kit" -name "${1//[-_]/[-_]}.ko*" | head -n 1)
	cp -n "$file" "$modules"
	for needed in $(busybox strings "$file" | sed -n 's/^depends=//p' | tr , ' '); do
		add_module "$needed"
	done
}

# A RAM disk with the report's files, which waits for a variant of the module and a number, and
# then runs the report's script.
ram_disk() {
	modules=disk/lib/modules/$release
	mkdir -p "$modules" disk/{bin,dev,proc,sys,delayed,racy,fixed}
	for name in $load; do add_module "$name"; done
	file=${module##*/}.ko
	build disk/delayed
	cp "guest/$file" disk/racy
	edit true
	build disk/fixed
	strip --strip-debug disk/{delayed,racy,fixed}/*
	cp "$(command -v busybox)" disk/bin
	cp -r report/race-1 disk/race
	cat > disk/init <<-'END'
		#!/bin/busybox sh
		/bin/busybox --install -s /bin
		mount -t proc none /proc; mount -t sysfs none /sys; mount -t devtmpfs none /dev
		depmod; cd /race; echo READY; read -r variant try
		cp /$variant/* /lib/modules/*/
		# Each try starts from one saved state, and should get other random numbers.
		for _ in $(seq $try); do taskset 1 head -c1 /dev/urandom; taskset 2 head -c1 /dev/urandom; done > /dev/null
		while taskset 1 sleep 0.5 && taskset 2 sleep 0.5; do echo ALIVE; done &
		sh run.sh; echo ENDED; read -r _
	END
	chmod +x disk/init
	(cd disk && find . | busybox cpio -o -H newc 2> /dev/null) > disk.img
}

# qemu LOG OPTION...: starts QEMU, whose kernel panics at the first fault that it notices.
qemu() {
	log=$1
	shift
	rm -f keys
	mkfifo keys
	: > "$log"
	qemu-system-x86_64 -accel tcg -smp 2 -m 256 -nodefaults -display none -serial mon:stdio \
		-kernel "$top/kit/boot/vmlinuz-$release" -initrd disk.img -append "console=ttyS0 quiet \
		mitigations=off cryptomgr.notests slub_debug=FZP oops=panic panic_on_warn=1 panic_on_taint=0x20" \
		"$@" < keys > "$log" 2>&1 &
	pid=$!
	exec 3> keys
}

# await SECONDS PATTERN
await() {
	for _ in $(seq $((10 * $1))); do
		! grep -aEq "$2" "$log" || return 0
		sleep 0.1
	done
	return 1
}

stop() {
	kill -KILL "$pid"
	wait "$pid" 2> /dev/null || true
	pid=
}

save_booted_qemu() {
	qemu qemu-boot.log
	await 300 READY || fail "QEMU does not boot: see $PWD/$log"
	printf '\001cmigrate "exec:cat > state; echo SAVED$? >&2"\n' >&3
	await 60 SAVED0 || fail "QEMU does not save its state: see $PWD/$log"
	stop
}

# try VARIANT NUMBER: succeeds if the kernel or the program notices a fault, or if a processor
# hangs, as it does on a spin lock in freed memory.
try() {
	local size
	qemu "qemu-$1-$2.log" -incoming 'exec:cat state; echo LOADED >&2'
	await 60 LOADED && sleep 0.5 && echo "$1 $2" >&3
	await 60 "$1 $2" || fail "QEMU does not resume: see $PWD/$log"
	for _ in $(seq 10); do
		size=$(stat -c %s "$log")
		! await 6 'end Kernel panic|WRONG|ENDED' || break
		[ "$(stat -c %s "$log")" = "$size" ] && echo HANGS >> "$log" && break
	done
	stop
	grep -aEq 'Kernel panic|WRONG|HANGS' "$log"
}

trap '[ -z "${pid:-}" ] || stop' EXIT
[ -e downloaded ] || download >&2
echo '| race | fix | search | QEMU: delays | no delays | fixed | check: racy | fixed |'
echo '|---|---|---|---|---|---|---|---|'
verdicts=(passes 'finds it' fails 'not reached')
code=0
for race; do
	describe "$race"
	rm -rf "${top:?}/$race"
	mkdir -p "$top/$race/guest"
	cd "$top/$race"
	cp "$here/known/$race.c" "$here/known/two.h" guest
	gcc -O2 -static -pthread -w -o "guest/$race" "guest/$race.c"
	edit put_back
	build guest
	if [ "$(search search.log --races=2m --report ../report)" != 1 ]; then
		echo "| $race | $fix | not found | | | | | |"
		code=1
		continue
	fi
	after=$(sed -n 's/.* in \([0-9.]* s\) of processor time.*/\1/p' search.log)
	racy=$(search racy.log --races=1m --check ../report/race-1)
	shown=0 plain=0 wrongly=0 tries='no patch | |'
	if patch -d "$tree" -p1 -i "$PWD/report/race-1/delay.patch" > patch.log 2>&1; then
		ram_disk
		save_booted_qemu
		for number in $(seq 10); do try delayed "$number" && shown=$((shown + 1)); done
		try racy 1 && plain=1
		try fixed 1 && wrongly=1
		tries="$shown of 10 | $plain of 1 | $wrongly of 1"
		rm state
	else
		edit true
	fi
	build guest
	fixed=$(search fixed.log --races=15 --check ../report/race-1)
	echo "| $race | $fix | $after | $tries | ${verdicts[racy]} | ${verdicts[fixed]} |"
	[ "$shown" -ge 9 ] && [ "$wrongly$racy$fixed" = 010 ] || code=1
	rm -f guest/race-*.vm*
done
exit $code
