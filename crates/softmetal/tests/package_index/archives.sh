# shellcheck shell=sh
# An apt of its own in the working directory, with archives of kernels that do not boot.
export APT_CONFIG="$PWD/apt.conf" XDG_CACHE_HOME="$PWD/cache" SOFTMETAL_DEBIAN_MIRROR="file:$PWD/none"
umask 022
mkdir -p etc/apt.conf.d etc/sources.list.d etc/preferences.d state/lists/partial apt-cache
: > state/status
cat > apt.conf << END
Dir::Etc "$PWD/etc"; Dir::State "$PWD/state"; Dir::State::status "$PWD/state/status";
Dir::Cache "$PWD/apt-cache"; APT::Sandbox::User "root";
END

sum() { sha256sum < "$1" | cut -c 1-64; }

# package NAME FILE TEXT: adds a package with one file to $archive.
package() {
    mkdir -p tree/DEBIAN "tree/${2%/*}"
    echo "$3" > "tree/$2"
    [ "${2##*/}" != .config ] || : > "tree/${2%/*}/Makefile"
    printf 'Package: %s\nVersion: 1\nArchitecture: all\nMaintainer: m\nDescription: d\n' "$1" |
        tee tree/DEBIAN/control >> "$archive/Packages"
    file=$archive/$1.deb
    SOURCE_DATE_EPOCH=1 dpkg-deb -Znone -b tree "$file" >&2
    printf 'Filename: ./%s.deb\nSize: %s\nSHA256: %s\n\n' "$1" "$(wc -c < "$file")" "$(sum "$file")" \
        >> "$archive/Packages"
    rm -r tree
}

# archive DIRECTORY VERSION: replaces an archive by one with this kernel.
archive() {
    archive=$1
    rm -rf "$1"
    mkdir "$1"
    package busybox-static bin/busybox ''
    package "linux-image-$2-amd64" "boot/vmlinuz-$2-amd64" ''
    package "linux-headers-$2-amd64" "usr/src/linux-headers-$2-amd64/.config" \
        'CONFIG_CC_VERSION_TEXT="gcc-999 (Debian)"'
    printf 'Date: %s\nSHA256:\n %s %s Packages\n' "$(date -Ru)" "$(sum "$1/Packages")" \
        "$(wc -c < "$1/Packages")" > "$1/Release"
}

sources() { printf "deb [trusted=yes] copy:$PWD/%s ./\n" "$@" > etc/sources.list; }

age_index() { touch -d '8 days ago' cache/softmetal/guests/lists-*; }

# takes VERSION: checks which kernel is the newest 6.12, and leaves the messages in `log`.
takes() {
    ./softmetal kernels --headers 6.12 > path 2> log || :
    cat log >&2
    grep "/linux-headers-$1-amd64$" path
}

downloads_nothing() { ! grep downloading log; }

archive one 6.12.1
sources one
