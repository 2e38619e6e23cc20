# Functions for the other scripts: they find the project, install what a build needs, and build. Source it, do not run it.
# What scripts/cluster and scripts/test use must also work on macOS: with bash 3.2, and without GNU tools.
# shellcheck shell=bash

# Exported settings of the user's shell that change what these scripts do.
unset CDPATH GREP_OPTIONS POSIXLY_CORRECT
set +o noclobber +o noglob +o allexport

# Relative paths in arguments start here.
caller_folder=$PWD
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
cd "$root"

# Makes a path from an argument absolute.
from_caller() {
  case $1 in
    /*) echo "$1" ;;
    *) echo "$caller_folder/$1" ;;
  esac
}

# This variable overrides Cargo's other settings for the folder, so the scripts know it without asking Cargo.
CARGO_TARGET_DIR=$(from_caller "${CARGO_TARGET_DIR:-$root/target}")
export CARGO_TARGET_DIR
# The scripts run what they build, so it must be for this machine.
unset CARGO_BUILD_TARGET
bin=$CARGO_TARGET_DIR/release
profile=(--release)
# The whole workspace, so that all builds have the same features and share compiled dependencies.
selection=(--workspace)

# From now on, builds the programs as for the packages: they are faster, but the build takes longer.
use_package_profile() {
  bin=${bin%/release}/dist
  profile=(--profile dist)
}

fail() {
  echo "error: $*" >&2
  exit 1
}

# Reports a wrong argument, before the script has done anything.
refuse() {
  echo "error: $*; see $0 --help" >&2
  exit 2
}

# For scripts without arguments; they define 'usage'.
take_no_arguments() {
  case ${1:-} in
    '') ;;
    -h|--help) usage; exit 0 ;;
    *) refuse "unexpected argument '$1'" ;;
  esac
}

processors() { nproc 2>/dev/null || getconf _NPROCESSORS_ONLN; }

# On macOS, these programs exist even without the command line tools, and then fail.
have_compilers() { ${CC:-cc} --version >/dev/null 2>&1 && ${CXX:-c++} --version >/dev/null 2>&1; }

# Whether a pattern has matched a file.
any_exists() { [ -e "${1:-}" ]; }

# Bindgen needs the library and clang's headers.
have_libclang() {
  # On macOS, both come with the compiler.
  if [ -n "${LIBCLANG_PATH:-}" ] || command -v xcode-select >/dev/null; then return; fi
  local folder
  for folder in /usr/lib*/llvm*/lib* /usr/lib*/llvm/*/lib* /usr/lib* /usr/local/lib "$(llvm-config --libdir 2>/dev/null)"; do
    any_exists "$folder"/libclang[.-]*so* || continue
    # Fedora has the library in lib64, and the headers in lib.
    if any_exists "${folder%/*}"/lib*/clang/*/include/stddef.h; then return; fi
  done
  return 1
}

is_root_on_debian() { [ "$(id -u)" = 0 ] && grep -qx ID=debian /etc/os-release; }
can_install() { [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null; }

# Installs these Debian packages. Without root, fails and lists them.
install_packages() {
  [ $# -gt 0 ] || return 0
  command -v apt-get >/dev/null || fail "missing packages; install what your system has in place of Debian's $*"
  can_install || fail "missing packages; install them with: sudo apt-get install $*"
  echo "installing $*"
  apt-get update -qq
  # Some packages start a server when they are installed. This policy prevents it.
  (
    policy=/usr/sbin/policy-rc.d
    if [ ! -e $policy ]; then
      trap 'rm -f $policy' EXIT
      trap 'exit 130' INT TERM
      printf '#!/bin/sh\nexit 101\n' >$policy
      chmod +x $policy
    fi
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$@" >/dev/null
  )
}

# Says how to install all that a build needs, on a system without apt-get.
install_advice() {
  if command -v xcode-select >/dev/null; then
    echo "install it with: xcode-select --install"
  elif command -v dnf >/dev/null; then
    echo "install it with: sudo dnf install gcc-c++ clang-devel /usr/bin/curl"
  elif command -v pacman >/dev/null; then
    echo "install it with: sudo pacman -S --needed gcc clang curl"
  else
    echo "install it with your package manager"
  fi
}

# Checks what a build and the scripts need. Installs it as root on Debian, and otherwise says what is missing.
install_missing() {
  local packages=() missing=
  have_compilers || { packages+=(build-essential); missing+=", compilers for C and C++"; }
  have_libclang || { packages+=(libclang-dev); missing+=", libclang (or its folder in LIBCLANG_PATH)"; }
  command -v curl >/dev/null || { packages+=(curl); missing+=", curl"; }
  if [ -n "$missing" ]; then
    command -v apt-get >/dev/null || fail "missing software: ${missing#, }; $(install_advice)"
    install_packages "${packages[@]}"
  fi
  if ! command -v cargo >/dev/null && [ -x "$HOME/.cargo/bin/cargo" ]; then
    PATH="$HOME/.cargo/bin:$PATH"
  fi
  command -v cargo >/dev/null || fail "Rust is not installed; install version 1.95 or newer with rustup (https://rustup.rs)"
}

have_browser() { type -P chromium >/dev/null && type -P chromedriver >/dev/null; }
browser_packages=(chromium chromium-driver fonts-dejavu-core)

# For scripts that start a new cluster: removes the caller's settings for another one.
forget_settings() {
  local name
  for name in ${!BAZAAR_*}; do unset "$name"; done
}

programs=(bazaar bazaar-catalog bazaar-frontend bazaar-order-raft)
# The Rust client and the crates that it needs, each after its dependencies.
published_crates=(bazaar-shop bazaar-protocol stock-bazaar)

# Runs a cargo command. Choose targets with arguments such as --bin.
cargo_release() {
  # 'set -e' has no effect here if the caller handles errors.
  local settings=() rocksdb
  if [ "${profile[0]}" = --release ]; then
    scripts/build/rocksdb || return
  else
    # These variables override .cargo/rocksdb.toml, which names a library that is only partly optimized.
    rocksdb=$(scripts/build/rocksdb --optimized) || return
    if [ -n "$rocksdb" ]; then settings=(ROCKSDB_LIB_DIR="$rocksdb" ROCKSDB_STATIC=1); else settings=(ROCKSDB_COMPILE=1); fi
  fi
  # shellcheck disable=SC2086 # 'nextest run' is two words
  env ${settings[@]+"${settings[@]}"} cargo $1 "${profile[@]}" --locked "${selection[@]}" "${@:2}"
}

# Runs tests with cargo nextest, or with cargo test if nextest is not installed.
run_tests() {
  if cargo nextest --version >/dev/null 2>&1; then
    # Many tests spend their time waiting for processes, so run more than there are processors. With many more, the
    # idle clusters take the time that the busy ones need.
    cargo_release 'nextest run' --no-fail-fast --test-threads $(($(processors) * 2)) "$@"
  else
    cargo_release test --no-fail-fast "$@"
  fi
}

# Builds the four programs, and the given binaries. Waits for another build to finish.
build() {
  local quiet=(--quiet)
  if [ ! -x "$bin/bazaar" ]; then
    local duration='5 to 17 minutes'
    [ "${profile[0]}" = --release ] || duration='about half an hour'
    echo "downloading and building; the first time, this takes $duration on two cores with Linux" >&2
    # Show the progress.
    [ ! -t 2 ] || quiet=()
  fi
  if [ -e "$bin/.cargo-lock" ] && command -v flock >/dev/null && ! flock -n "$bin/.cargo-lock" true; then
    echo "waiting for another build to finish" >&2
  fi
  local -a binaries=()
  local program built
  for program in "${programs[@]}" "$@"; do binaries+=(--bin "$program"); done
  built=$(cargo_release build ${quiet[@]+"${quiet[@]}"} --message-format json-render-diagnostics "${binaries[@]}") ||
    fail "the build failed; see the messages above"
  # If Cargo's configuration names a target, the programs are in a folder of that target.
  sed -n 's/.*"executable":"\([^"]*\)".*/\1/p' <<<"$built" | while read -r program; do link_into "$bin" "$program"; done
}

# Usage: link_into FOLDER FILE. Makes the file available in the folder, unless it is there already.
link_into() {
  [ "$2" -ef "$1/${2##*/}" ] || { mkdir -p "$1" && ln -sf "$2" "$1/"; }
}

# Whether tests can make network namespaces and packet rules.
# The root of a container often lacks these rights.
can_inject_faults() {
  [ "$(id -u)" = 0 ] && type -P ip nft && : </dev/net/tun && unshare --net --mount nft add table inet probe
}

# Builds the programs that tests start. Otherwise each test asks Cargo to do it (tests/harness/src/process.rs).
build_for_tests() {
  build bazaar-sim
  export BAZAAR_TEST_PROGRAMS=$bin
}

# Prints a sed program that moves the ports of config/cluster.toml to those from FIRST on.
moved_ports() {
  local to=$1 port second=()
  for port in $(grep -o '127\.0\.0\.1:[0-9]*' config/cluster.toml | cut -d: -f2 | awk '!seen[$0]++'); do
    # In two steps, because a new port may be the old one of a later line.
    echo "s/127\.0\.0\.1:$port\([^0-9]\)/127.0.0.1:<$port>\1/g"
    second+=("s/127\.0\.0\.1:<$port>/127.0.0.1:$to/g")
    to=$((to + 1))
  done
  printf '%s\n' "${second[@]}"
}

# Copies config/cluster.toml to a folder and renumbers its ports, starting at FIRST.
own_config() {
  mkdir -p "$1"
  cp config/stocks.toml "$1/stocks.toml"
  sed "$(moved_ports "$2")" config/cluster.toml >"$1/cluster.toml"
}
