# shellcheck shell=bash
# Installs peers and tools by package name. A failure names the package and ends the run.

tools=${XDG_CACHE_HOME:-$HOME/.cache}/softmetal-tools
python_environment=$tools/python
# An ordinary user's PATH lacks the directory of mke2fs.
export PATH=$PATH:/usr/sbin:$tools/bin

# A new release of a tool can need a newer compiler, or change a verdict.
declare -A tool_versions=(
  [cargo-deny]=0.19.0
  [cargo-fuzz]=0.13.2
  [cargo-mutants]=27.1.0
  [cargo-nextest]=0.9.132
  [seaweedfs]=4.18
)

fail() {
  echo "error: $*" >&2
  exit 1
}

update_package_lists() {
  if [ "$(id -u)" = 0 ] && [ -z "${lists_are_current:-}" ]; then
    apt-get update -qq
    lists_are_current=1
  fi
}

install_packages() {
  [ "$(id -u)" = 0 ] || fail "packages are missing: as root, run apt-get install $*"
  echo "installing $*"
  if ! update_package_lists ||
    ! DEBIAN_FRONTEND=noninteractive apt-get install -qq --no-install-recommends "$@" > /dev/null; then
    fail "apt cannot install $*: install these in another way, and run this step again"
  fi
}

# Each argument is PROGRAM:PACKAGE, or a program that has the name of its Debian package.
install_programs() {
  local pair missing=()
  for pair; do
    command -v "${pair%:*}" > /dev/null || missing+=("${pair#*:}")
  done
  [ ${#missing[@]} = 0 ] || install_packages "${missing[@]}"
}

# Debian 12's releases of these languages are too old, so apt does not install them.
require_languages() {
  local program
  for program; do
    command -v "$program" > /dev/null ||
      fail "$program is missing: install it, for example with .ci/install-languages /usr/local"
  done
}

install_python_packages() {
  if [ ! -x "$python_environment/bin/pip" ]; then
    python3 -c 'import ensurepip' 2> /dev/null || install_packages python3-venv
    python3 -m venv "$python_environment"
  fi
  "$python_environment/bin/pip" install --quiet --disable-pip-version-check "$@"
}

# Installs the program $1 from conda-forge's package $2. Fails without micromamba.
install_conda_program() {
  command -v "$1" > /dev/null && return
  echo "installing $2"
  command -v micromamba > /dev/null &&
    micromamba create --yes --quiet --prefix "$tools/$2" --channel conda-forge \
      "$2=${tool_versions[$2]}" &&
    mkdir -p "$tools/bin" &&
    ln -sf "$tools/$2/bin/$1" "$tools/bin/"
}

# conda-forge's build is tried first: building one of these tools takes minutes.
install_cargo_tool() {
  if ! install_conda_program "$1" "$1"; then
    CARGO_PROFILE_DEV_DEBUG=0 cargo install --locked --quiet --debug --root "$tools" \
      "$1@${tool_versions[$1]}"
  fi
}

# Our programs keep their guests in the target directory only if it has this tag, and scripts look
# for kernels there. Cargo omits the tag if a script has created the directory first.
tag_target_directory() {
  local target=${CARGO_TARGET_DIR:-target}
  mkdir -p "$target"
  [ -e "$target/CACHEDIR.TAG" ] ||
    printf '%s\n' 'Signature: 8a477f597d28d172789f06886806bc55' \
      '# The files in this directory are created by cargo.' > "$target/CACHEDIR.TAG"
}
