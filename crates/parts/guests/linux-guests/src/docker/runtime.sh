#!/bin/sh
# Installed in place of crun and runc. Every start of a container passes here, whether a client, a
# restart policy or another container asked for it. Docker creates a missing bind source in the
# guest's RAM, where the container's data would be lost, so such a start is refused.

# Succeeds if a container may mount this path.
is_available() {
    case $1 in
    # A volume can be a bind mount of any path.
    /var/lib/docker/volumes/*)
        device=$(stat -L -c %d "$1") &&
            ! stat -c %d / /dev /dev/shm /run /tmp | grep -qx "$device" ;;
    /dev/shm/*) false ;;
    # System paths mean the guest's.
    / | /dev | /dev/* | /proc | /proc/* | /sys | /sys/* | /lib/modules | /usr | /var | /var/lib) ;;
    /run | /run/containerd | /run/containerd/* | /run/docker | /run/docker/* | /run/docker.sock) ;;
    /var/lib/docker | /var/lib/docker/* | /var/run | /var/run/*) ;;
    *)
        case $1/ in
        /bin/* | /etc/* | /lib/* | /lib64/* | /sbin/* | \
            /usr/bin/* | /usr/lib/* | /usr/libexec/* | /usr/sbin/*)
            # A directory without files is one that Docker has created.
            [ -n "$(find -H "$1" ! -type d | head -n 1)" ] ;;
        *) [ "$(stat -f -c %t "$1")" = "$FUSE_MAGIC" ] ;;
        esac ;;
    esac 2> /dev/null
}

# Prints the content of a JSON string, as Go encodes it.
decode() {
    printf %b "$(printf %s "$1" |
        sed 's/\\\\/\\x5c/g; s/\\"/"/g; s/\\u00/\\x/g; s/\\u202/\\xe2\\x80\\xa/g')"
}

# containerd takes the error from the runtime's log.
refuse() {
    case $1 in
    /var/lib/docker/volumes/*) subject=${1%/_data} subject="the device of volume ${subject##*/}" ;;
    *) subject=$1 ;;
    esac
    [ ! -L "$path" ] || subject="the target of $subject"
    message="$subject is not shared with the daemon: name it, or a folder above it, with --share"
    printf '{"level":"error","msg":"%s"}\n' "$message" >> "$log"
    exit 1
}

FUSE_MAGIC=65735546
# With --check, prints the first of the other arguments that a container cannot mount.
if [ "$1" = --check ]; then
    shift
    for path; do
        # As Docker would, before it mounts the path.
        [ -e "$path" ] || mkdir -p "$path" 2> /dev/null
        is_available "$path" || exec printf %s "$path"
    done
    exit 0
fi
bundle='' log=/proc/self/fd/2 previous=''
for argument; do
    case $previous in
    --bundle) bundle=$argument ;;
    --log) log=$argument ;;
    esac
    previous=$argument
done
if [ -n "$bundle" ]; then
    # Quotes in strings are escaped, so only real fields match. jq would slow down every start.
    grep -oE '"type":"bind","source":"([^"\]|\\.)*' "$bundle/config.json" |
        while IFS= read -r field; do
            source=${field#*'"source":"'}
            case $source in
            *\\*) path=$(decode "$source") ;;
            *) path=$source ;;
            esac
            is_available "$path" || refuse "$source"
        done || exit
fi
exec "/usr/libexec/runtimes/${0##*/}" "$@"
