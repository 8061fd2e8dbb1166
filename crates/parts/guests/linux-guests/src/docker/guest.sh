# Functions of the machine that runs Docker's daemon. The host calls them through port 1; port 2
# leads to the daemon's socket.
export PATH=/usr/sbin:/usr/bin:/sbin:/bin TMPDIR=/run/docker/tmp XDG_RUNTIME_DIR=/run/docker/tmp
# Docker starts its own program twice for each container, and with Go's default half of that time
# goes to collecting garbage.
export GOGC=400

# Prints its argument when the machine can be saved.
boot() {
    # Containers need pivot_root, which the kernel refuses on its initial root.
    mkdir /new
    mount --rbind / /new
    cd /new
    mount --move . /
    exec chroot . sh -ec '. /etc/docker.sh; prepare; echo "$0"; wait' "$1"
}

prepare() {
    [ -e /lib64 ] || ln -s usr/lib64 /lib64
    mkdir -p /var/lib/docker /etc/ssl/certs /etc/docker "$TMPDIR"
    [ -e /var/run ] || ln -s ../run /var/run
    echo 'PRETTY_NAME="softmetal"' > /etc/os-release
    mkdir -p /usr/libexec/runtimes
    for runtime in crun runc; do
        program=$(realpath "$(command -v $runtime)")
        mv "$program" /usr/libexec/runtimes/$runtime
        ln -s /etc/runtime.sh "$program"
    done
    mount -t cgroup2 none /sys/fs/cgroup
    mkdir /sys/fs/cgroup/daemon
    # The older kind of rules takes less time, where the kernel still has it.
    kind=legacy
    iptables-legacy -t nat -n -L > /dev/null 2>&1 || kind=nft
    for tool in iptables ip6tables; do ln -sf xtables-$kind-multi /usr/sbin/$tool; done
    # Only the host may control the machine, not containers.
    iptables -A INPUT ! -i eth0 -p tcp --dport 1:2 -j REJECT
    # To the daemon, localhost is the host, with its registries and proxies.
    echo 1 > /proc/sys/net/ipv4/conf/eth0/route_localnet
    iptables -t nat -A OUTPUT -m cgroup --path daemon -p tcp -d 127.0.0.1 -j DNAT --to 10.0.2.2
    iptables -t nat -A POSTROUTING -s 127.0.0.1 -o eth0 -j MASQUERADE
    # Databases and search engines ask for this.
    echo 262144 > /proc/sys/vm/max_map_count
    ulimit -n 1048576
    printf '%s\n' 'version = 2' 'root = "/run/containerd/root"' \
        'disabled_plugins = ["io.containerd.grpc.v1.cri"]' > /etc/containerd.toml
    containerd --config /etc/containerd.toml --log-level error > /run/containerd.log 2>&1 &
    until [ -S /run/containerd/containerd.sock ]; do
        kill -0 $! || { cat /run/containerd.log; exit 1; }
        sleep 0.1
    done
    # The host sends no more after its request, and may wait for the answer for any time.
    socat -b 131072 -t 100000000 TCP-LISTEN:2,fork,backlog=256,nodelay \
        UNIX-CONNECT:/run/docker.sock 2> /dev/null &
    nc -ll -p 1 -e /bin/sh &
    until [ "$(netstat -ltn | grep -c ':[12] ')" = 2 ]; do sleep 0.1; done
}

# Takes the host's time, and finds the disk that was added.
wake() {
    date -s "@$1" > /dev/null
    echo 1 > /sys/bus/pci/rescan
}

format_disk() {
    # The file is new, so it reads as zeros.
    mkfs.ext4 -q -m 0 -J size=64 -E lazy_itable_init=1,lazy_journal_init=1,nodiscard /dev/vda
}

# Docker syncs the record of a layer, but not its files. Without delayed allocation, ext4 writes
# their data before any later commit; if the host refuses that data, nothing more is committed.
mount_disk() {
    ordered=nodelalloc,data=ordered,data_err=abort,errors=remount-ro,commit=1
    mount -t ext4 -o "noatime,discard,noinit_itable,$ordered" /dev/vda /var/lib/docker
    # The daemon must start on a full disk to prune it, so it gets most of ext4's own reserve.
    [ "$(stat -f -c %a /var/lib/docker)" -ge 2048 ] ||
        echo 1024 > /sys/fs/ext4/vda/reserved_clusters
}

# Takes the bytes that may still be written, so that ext4 is full before the host is.
limit_disk() {
    # The host still holds blocks whose transaction was never committed.
    fstrim /var/lib/docker
    excess=$(($(stat -f -c %f /var/lib/docker) - $1 / 4096))
    [ "$excess" -le 4096 ] || echo "$excess" > /sys/fs/ext4/vda/reserved_clusters
}

mount_folder() {
    echo 1 > /sys/bus/pci/rescan
    mkdir -p "$2"
    mount -t virtiofs "$1" "$2"
    /bin/share-agent "$2"
}

# Takes the first port for containers that ask for any, and further arguments of the daemon.
start_daemon() {
    echo "$1 65535" > /proc/sys/net/ipv4/ip_local_port_range
    shift
    (
        echo 0 > /sys/fs/cgroup/daemon/cgroup.procs
        # Go's monitor thread wakes every 20 us, which makes two fifths of all context switches.
        echo 2000000 > /proc/self/timerslack_ns
        exec setsid dockerd --log-level warn --group root --storage-driver overlay2 \
            --containerd /run/containerd/containerd.sock \
            --add-runtime crun=/usr/bin/crun --default-runtime crun \
            --host-gateway-ip 10.0.2.2 "$@"
    ) > /run/docker.log 2>&1 &
    echo $! > /run/daemon
    # The file exists before the daemon listens. The flag 10000 marks a socket that listens.
    until [ -S /run/docker.sock ] && grep -q ' 00010000 .*/docker\.sock$' /proc/net/unix; do
        kill -0 $! 2> /dev/null || fail
        sleep 0.02
    done
}

fail() {
    tail -n 10 /run/docker.log
    exit 1
}

# The daemon has read the range of ports, and made its own rules. The host's connections that these
# do not match are for ports published on 127.0.0.1.
lead_in() {
    echo 32768 60999 > /proc/sys/net/ipv4/ip_local_port_range
    iptables -t nat -A PREROUTING -i eth0 -p tcp -j DNAT --to 127.0.0.1
}

# Takes a loopback address with a port, which the host cannot reach, and forwards a free port to it.
# Prints the proxy's process ID and that port.
start_proxy() {
    socat -b 131072 -t 100000000 TCP4-LISTEN:0,bind=127.0.0.1,fork,backlog=256,nodelay \
        "TCP:$1,nodelay" > /dev/null 2>&1 &
    for _ in $(seq 500); do
        # Debian's busybox has no netstat -p. State 0A is LISTEN, and field 10 the socket's inode.
        files=$(stat -c %N /proc/$!/fd/* 2> /dev/null | tr '\n' ' ')
        port=$(awk -v files="$files" \
            '$4 == "0A" && index(files, "[" $10 "]") { print substr($2, 10) }' /proc/net/tcp)
        [ -z "$port" ] || { echo "$! $((0x$port))"; return; }
        kill -0 $!
        sleep 0.02
    done
    kill $!
    return 1
}

stop_daemon() {
    if read -r daemon < /run/daemon; then
        # It gives containers 10 s, and gives up after 15 s.
        while [ -e "/proc/$daemon/exe" ]; do
            [ -n "${asked-}" ] || kill "$daemon"
            asked=1
            sleep 0.02
        done
    fi 2> /dev/null
    sync
    ! grep -q '^/dev/vda ' /proc/mounts || umount /var/lib/docker 2> /dev/null ||
        fsfreeze --freeze /var/lib/docker
}
