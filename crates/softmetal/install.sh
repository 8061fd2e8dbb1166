#!/bin/sh
# Installs softmetal and softmetal-kvm from package.sh's archive, without Rust or root.
set -eu
usage() {
    cat << END
usage: install.sh [--prefix DIR] ARCHIVE    a file or URL of softmetal-*-x86_64.tar.xz
       install.sh [--prefix DIR] --remove
All files go to DIR/lib/softmetal, with links in DIR/bin and DIR/share.
DIR is ~/.local by default, and /usr/local for root.
END
}
fail() {
    printf 'install.sh: %s\n' "$1" >&2
    exit "${2:-1}"
}

# Lists the links that the unpacked archive $1 needs, relative to the prefix.
links() (
    cd "$1"
    for program in *; do
        case $program in *.sh | *.so) continue ;; esac
        [ ! -f "$program" ] || echo "bin/$program"
    done
    [ ! -d share ] || find share -type f
)

link_target() {
    case $1 in
        bin/*) echo "../lib/softmetal/${1#bin/}" ;;
        *) printf '%s\n' "$home/$1" ;;
    esac
}

# Whether $1 is a link that this script has created.
is_ours() {
    case $(readlink "$prefix/$1") in */lib/softmetal/"${1#bin/}") ;; *) return 1 ;; esac
}

remove_links() {
    for link in $(links "$home"); do
        if is_ours "$link"; then rm "$prefix/$link"; fi
    done
}

remove() {
    [ -f "$home/install.sh" ] || fail "nothing is installed in $home: name the place with --prefix"
    remove_links
    rm -r "$home"
    printf 'Removed %s.\n' "$home"
    printf 'Downloads and Docker images remain in %s.\n' "${XDG_CACHE_HOME:-${HOME:-}/.cache}/softmetal"
}

download() {
    if command -v curl > /dev/null; then
        curl -fL --progress-bar -o "$2" "$1"
    elif command -v wget > /dev/null; then
        wget -O "$2" "$1"
    else
        fail "a URL needs curl or wget: install one, or name a downloaded file"
    fi || fail "cannot download $1"
}

install() {
    [ "$(uname -sm)" = 'Linux x86_64' ] || fail "softmetal needs Linux on x86-64, not $(uname -sm)"
    [ ! -e "$home" ] || [ -f "$home/install.sh" ] ||
        fail "$home was not made by this script: remove it, or use another --prefix"
    command -v xz > /dev/null || fail "the archive needs xz: install the package xz-utils"
    work=$(mkdir -p "$prefix/bin" "$prefix/lib" && mktemp -d "$prefix/lib/softmetal.XXXXXX") ||
        fail "cannot write to $prefix: use another --prefix"
    trap 'rm -rf "$work"' EXIT
    trap 'exit 130' HUP INT TERM
    file=$archive
    case $archive in http://* | https://*)
        file=$work/archive
        download "$archive" "$file"
    esac
    [ -f "$file" ] || fail "there is no file $archive"
    # An earlier installation stays until the new one is known to run.
    mkdir "$work/new"
    tar -xJ --no-same-owner --strip-components 1 -C "$work/new" -f - < "$file" ||
        fail "cannot unpack $archive"
    [ -f "$work/new/install.sh" ] || fail "$archive is not an archive of package.sh"
    version=$("$work/new/softmetal" --version) ||
        fail "softmetal does not run in $prefix: is it mounted noexec?"
    for link in $(links "$work/new"); do
        if [ -e "$prefix/$link" ] || [ -h "$prefix/$link" ]; then
            is_ours "$link" || fail "$prefix/$link exists: remove it, or use another --prefix"
        fi
    done
    if [ -e "$home" ]; then
        remove_links
        mv "$home" "$work/old"
    fi
    mv "$work/new" "$home"
    for link in $(links "$home"); do
        mkdir -p "$prefix/${link%/*}"
        ln -sf "$(link_target "$link")" "$prefix/$link"
    done
    printf 'Installed softmetal %s in %s, with links in %s.\n' "${version#* }" "$home" "$prefix/bin"
    printf 'To remove it, run %s with --remove.\n' "$home/install.sh"
    case :$PATH: in
        *:"$prefix/bin":*) ;;
        *) printf 'Add %s to PATH.\n' "$prefix/bin" ;;
    esac
}

# Nothing runs before the last line, so a download of this script that breaks off does no harm.
main() {
    prefix='' archive='' action=install
    while [ $# -gt 0 ]; do
        case $1 in
            --prefix) [ -n "${2:-}" ] || fail "--prefix needs a directory" 2; prefix=$2; shift ;;
            --remove) action=remove ;;
            -h | --help) usage; exit ;;
            -*) fail "there is no option $1; see --help" 2 ;;
            *) [ -z "$archive" ] || fail "name one archive, not $archive and $1" 2; archive=$1 ;;
        esac
        shift
    done
    case $action,$archive in install, | remove,?*) usage >&2; exit 2 ;; esac
    if [ -z "$prefix" ]; then
        own=$(cd "$(dirname "$0")" && pwd)
        if [ "${0##*/}" = install.sh ] && [ "$own" != "${own%/lib/softmetal}" ]; then
            prefix=${own%/lib/softmetal}/.
        elif [ "$(id -u)" = 0 ]; then
            prefix=/usr/local
        else
            prefix=${HOME:?name a directory with --prefix}/.local
        fi
    fi
    case $prefix in /*) ;; *) prefix=$PWD/$prefix ;; esac
    prefix=${prefix%/.}
    prefix=${prefix%/}
    home=$prefix/lib/softmetal
    "$action"
}
main "$@"
