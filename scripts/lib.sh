# Functions for the other scripts: they find the project, install what a build needs, and build. Source it, do not run it.
# What scripts/cluster and scripts/test use must also work on macOS: with bash 3.2, and without GNU tools.
# shellcheck shell=bash

# Exported settings of the user's shell that change what these scripts do.
unset CDPATH GREP_OPTIONS POSIXLY_CORRECT
set +o noclobber +o noglob +o allexport

# Relative paths in arguments start here.
caller_directory=$PWD
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
cd "$root" || exit

# Some source archives lose the execute bits. Restore them, so that only the user's first command needs 'bash' in front.
if [ -f scripts/build/rocksdb ] && [ ! -x scripts/build/rocksdb ]; then
  find .ci deploy examples scripts tests/e2e -type f \( ! -name '*.*' -o -name '*.sh' \) \
    -exec grep -q '^#!/' {} \; -exec chmod +x {} + 2>/dev/null || :
fi

# Makes a path from an argument absolute.
from_caller() {
  case $1 in
    /*) echo "$1" ;;
    *) echo "$caller_directory/$1" ;;
  esac
}

# This variable overrides Cargo's other settings for the directory, so the scripts know it without asking Cargo.
CARGO_TARGET_DIR=$(from_caller "${CARGO_TARGET_DIR:-$root/target}")
export CARGO_TARGET_DIR
# The scripts run what they build, so it must be for this machine.
unset CARGO_BUILD_TARGET
bin=$CARGO_TARGET_DIR/release
profile=(--release)
# The whole workspace, so that all builds have the same features and share compiled dependencies.
selection=(--workspace)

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

# The scripts send requests only to their own clusters, which a proxy in http_proxy cannot reach.
curl() { command curl --noproxy '*' "$@"; }

# Tests point these at a made-up machine.
proc=/proc
cgroups=/sys/fs/cgroup

# Usage: cgroup_directories CONTROLLER. Prints where the limits of this process can be: its cgroup and all ancestors, for
# both cgroup versions. Inside a container, nproc and /proc/meminfo describe the host, and only these tell the truth.
cgroup_directories() {
  [ -r "$proc/self/cgroup" ] || return 0
  local controllers path mount
  while IFS=: read -r _ controllers path; do
    case ,$controllers, in
      ,,) mount=$cgroups ;;
      *,"$1",*) mount=$cgroups/$1 ;;
      *) continue ;;
    esac
    while [ -n "$path" ]; do
      echo "$mount$path"
      path=${path%/*}
    done
    echo "$mount"
  done <"$proc/self/cgroup"
}

# Prints the smallest of the numbers on stdin, but at least 1.
tightest_limit() { sort -n | awk 'NR == 1 { print ($1 < 1 ? 1 : $1) }'; }

# Prints how many CPUs this process may keep busy.
processors() {
  local directory
  {
    nproc 2>/dev/null || getconf _NPROCESSORS_ONLN
    cgroup_directories cpu | while read -r directory; do
      { cat "$directory"/cpu.{max,cfs_quota_us,cfs_period_us} 2>/dev/null || :; } | tr '\n' ' ' |
        awk '/^[0-9]/ { quota = $1; period = $2; print int((quota + period - 1) / period) }'
    done
  } | tightest_limit
}

# Usage: fit_in_memory JOBS MIB_EACH. Prints JOBS, or fewer if that many would run out of memory.
fit_in_memory() {
  local directory
  {
    echo "$1"
    [ ! -r "$proc/meminfo" ] || awk -v each="$2" '/^MemAvailable/ { printf "%d\n", $2 / 1024 / each }' "$proc/meminfo"
    cgroup_directories memory | while read -r directory; do
      cat "$directory"/memory.{max,high,limit_in_bytes} 2>/dev/null || :
    done | awk -v each="$2" '/^[0-9]/ { printf "%.0f\n", int($1 / 1048576 / each) }'
  } | tightest_limit
}

# Usage: build_jobs MIB_EACH. Prints how many compilers may run at once: as many as Cargo would start, if they fit in memory.
build_jobs() {
  local config=${CARGO_HOME:-${HOME:-}/.cargo}/config.toml wanted=${CARGO_BUILD_JOBS:-}
  # Stable Cargo cannot print its settings.
  if [ -z "$wanted" ] && [ -r "$config" ]; then
    wanted=$(sed -nE 's/^[[:space:]]*(build\.)?jobs[[:space:]]*=[[:space:]]*(-?[0-9]+).*/\2/p' "$config")
  fi
  [[ ${wanted:=default} =~ ^(default|-?[1-9][0-9]*)$ ]] || fail "CARGO_BUILD_JOBS must be a number other than 0, not '$wanted'"
  case $wanted in
    default) wanted=$(processors) ;;
    -*) wanted=$(($(processors) + wanted)) ;;
  esac
  fit_in_memory "$wanted" "$1"
}

# What to allow for each of several jobs that run at once, in MiB.
rustc_mib=1000
test_mib=250

# Hardened hosts mount /tmp with noexec, but doctests and end-to-end tests execute what they write there.
# The target directory comes last, because some tests switch to a user who may have no access to the checkout.
use_executable_tmpdir() {
  local directory probe
  mkdir -p "$CARGO_TARGET_DIR/tmp"
  for directory in "$(from_caller "${TMPDIR:-/tmp}")" /var/tmp "$CARGO_TARGET_DIR/tmp"; do
    probe=$(mktemp "$directory/probe.XXXXXX" 2>/dev/null) || continue
    chmod +x "$probe"
    if [ -x "$probe" ]; then export TMPDIR=$directory; rm "$probe"; return; fi
    rm "$probe"
  done
  fail "found no temporary directory that allows execution; set TMPDIR to one"
}

# On macOS, these commands exist even without the command line tools, and then fail.
have_compilers() { ${CC:-cc} --version >/dev/null 2>&1 && ${CXX:-c++} --version >/dev/null 2>&1; }

# Whether a pattern has matched a file.
any_exists() { [ -e "${1:-}" ]; }

# Bindgen needs the library and clang's headers.
have_libclang() {
  # On macOS, both come with the compiler.
  if [ -n "${LIBCLANG_PATH:-}" ] || command -v xcode-select >/dev/null; then return; fi
  local directory
  for directory in /usr/lib*/llvm*/lib* /usr/lib*/llvm/*/lib* /usr/lib* /usr/local/lib "$(llvm-config --libdir 2>/dev/null)"; do
    any_exists "$directory"/libclang[.-]*so* || continue
    # Fedora has the library in lib64, and the headers in lib.
    if any_exists "${directory%/*}"/lib*/clang/*/include/stddef.h; then return; fi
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
  (
    # Scripts that run at the same time take turns, because a second apt-get would fail.
    flock 9
    apt-get update -qq
    # Some packages start a server when they are installed. This policy prevents it.
    policy=/usr/sbin/policy-rc.d
    if [ ! -e $policy ]; then
      trap 'rm -f $policy' EXIT
      trap 'exit 130' INT TERM
      printf '#!/bin/sh\nexit 101\n' >$policy
      chmod +x $policy
    fi
    DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1 apt-get install -y -qq --no-install-recommends "$@" >/dev/null
  ) 9</etc/apt
}

# Says how to install all that a build needs, on a system without apt-get.
install_hint() {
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
  local absent=() missing=
  have_compilers || { absent+=(build-essential); missing+=", compilers for C and C++"; }
  have_libclang || { absent+=(libclang-dev); missing+=", libclang (or its directory in LIBCLANG_PATH)"; }
  type -P curl >/dev/null || { absent+=(curl); missing+=", curl"; }
  if [ -n "$missing" ]; then
    command -v apt-get >/dev/null || fail "missing software: ${missing#, }; $(install_hint)"
    install_packages "${absent[@]}"
  fi
  if ! command -v cargo >/dev/null && [ -x "$HOME/.cargo/bin/cargo" ]; then
    PATH="$HOME/.cargo/bin:$PATH"
  fi
  command -v cargo >/dev/null || fail "Rust is not installed; install version 1.95 or newer with rustup (https://rustup.rs)"
}

have_browser() { type -P chromium >/dev/null && type -P chromedriver >/dev/null; }
# shellcheck disable=SC2034 # for the other scripts
browser_packages=(chromium chromium-driver fonts-dejavu-core)

# For scripts that start a new cluster: removes the caller's settings for another one.
forget_settings() {
  local name
  for name in ${!BAZAAR_*} ${!OTEL_*} RUST_LOG; do unset "$name"; done
}

programs=(bazaar bazaar-catalog bazaar-frontend bazaar-order-raft)
# The Rust client and the crates that it needs, each after its dependencies.
# shellcheck disable=SC2034 # for the other scripts
published_crates=(bazaar-shop bazaar-protocol stock-bazaar)

# Runs a cargo command. Choose targets with arguments such as --bin.
cargo_release() {
  # 'set -e' has no effect here if the caller handles errors.
  local settings=() rocksdb jobs
  jobs=$(build_jobs $rustc_mib) || return
  if [ "${profile[0]}" = --release ]; then
    scripts/build/rocksdb || return
  else
    # These variables override .cargo/rocksdb.toml, which names a library that is only partly optimized.
    rocksdb=$(scripts/build/rocksdb --optimized) || return
    if [ -n "$rocksdb" ]; then settings=(ROCKSDB_LIB_DIR="$rocksdb" ROCKSDB_STATIC=1); else settings=(ROCKSDB_COMPILE=1); fi
  fi
  # Otherwise leave it to Cargo, which knows more places for a limit than build_jobs does.
  if [ "$jobs" -lt "$(processors)" ] || [ -n "${CARGO_BUILD_JOBS:-}" ]; then settings+=(CARGO_BUILD_JOBS="$jobs"); fi
  case $1 in
    test|nextest*) settings+=(RUSTC_WRAPPER="$root/scripts/build/rustc-for-tests" USER_RUSTC_WRAPPER="${RUSTC_WRAPPER:-}") ;;
  esac
  # shellcheck disable=SC2086 # 'nextest run' is two words
  env ${settings[@]+"${settings[@]}"} cargo $1 "${profile[@]}" --locked "${selection[@]}" "${@:2}"
}

# Runs tests with cargo nextest, or with cargo test if nextest is not installed. The caller may set tests_per_processor.
run_tests() {
  if cargo nextest --version >/dev/null 2>&1; then
    # Many tests spend their time waiting for processes, so run more than there are CPUs. With many more, the
    # idle clusters take the time that the busy ones need.
    NEXTEST_TEST_THREADS=${NEXTEST_TEST_THREADS:-$(test_threads "${tests_per_processor:-2}")} \
      cargo_release 'nextest run' "$@"
  else
    RUST_TEST_THREADS=$(test_threads 1) cargo_release test --no-fail-fast "$@"
  fi
}

# Usage: test_threads PER_PROCESSOR. Prints how many tests to run at once.
test_threads() { echo "${RUST_TEST_THREADS:-$(fit_in_memory $(($(processors) * $1)) $test_mib)}"; }

# Builds the four product binaries and the given ones. Waits for another build to finish.
build() {
  local quiet=(--quiet)
  if [ ! -x "$bin/bazaar" ]; then
    local duration='5 to 20 minutes'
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
  # If Cargo's configuration names a target, the binaries are in a directory of that target.
  sed -n 's/.*"executable":"\([^"]*\)".*/\1/p' <<<"$built" | while read -r program; do link_into "$bin" "$program"; done
}

# Usage: require_programs DIRECTORY. Rejects the argument of --bin-dir unless it has our four binaries.
require_programs() {
  local program
  for program in "${programs[@]}"; do [ -x "$1/$program" ] || refuse "$1 has no $program"; done
}

# Usage: link_into DIRECTORY FILE. Makes the file available in the directory, unless it is there already.
link_into() {
  [ "$2" -ef "$1/${2##*/}" ] || { mkdir -p "$1" && ln -sf "$2" "$1/"; }
}

# Usage: newest_symbol_version PREFIX DIRECTORY. Prints what our binaries there need of a library, such as GLIBC_2.34.
newest_symbol_version() { (cd "$2" && objdump -p "${programs[@]}") | grep -o "$1_[0-9][0-9.]*" | sort -V | tail -n 1; }

# Usage: check_minimum_system DIRECTORY. Fails if our binaries there need newer libraries than the guide says a release does.
check_minimum_system() {
  local prefix stated needed guide=docs/guides/deploy.md
  for prefix in GLIBC GLIBCXX; do
    stated=$(grep -om 1 "${prefix}_[0-9.]*[0-9]" $guide) || fail "$guide states no version of $prefix"
    needed=$(newest_symbol_version $prefix "$1")
    printf '%s\n' "$needed" "$stated" | sort -CV || fail "the binaries need $needed, but $guide says that $stated is enough"
  done
}

# Whether tests can make network namespaces and packet rules.
# The root of a container often lacks these rights.
can_inject_faults() {
  [ "$(id -u)" = 0 ] && type -P ip nft && : </dev/net/tun && unshare --net --mount nft add table inet probe
}

# Builds the binaries that tests start. Otherwise each test asks Cargo to do it (tests/harness/src/process.rs).
build_for_tests() {
  build bazaar-sim
  export BAZAAR_TEST_BIN_DIR=$bin
}

# Prints the ports of config/cluster.toml, each once.
default_ports() { grep -o '127\.0\.0\.1:[0-9]*' config/cluster.toml | cut -d: -f2 | awk '!seen[$0]++'; }

# Prints a sed program that moves the ports of config/cluster.toml to those from FIRST on.
moved_ports() {
  local to=$1 port second=()
  for port in $(default_ports); do
    # In two steps, because a new port may be the old one of a later line.
    printf '%s\n' "s/127\.0\.0\.1:$port\([^0-9]\)/127.0.0.1:<$port>\1/g"
    second+=("s/127\.0\.0\.1:<$port>/127.0.0.1:$to/g")
    to=$((to + 1))
  done
  printf '%s\n' "${second[@]}"
}

# Copies config/cluster.toml to a directory and renumbers its ports, starting at FIRST.
own_config() {
  mkdir -p "$1"
  cp config/stocks.toml "$1/stocks.toml"
  sed "$(moved_ports "$2")" config/cluster.toml >"$1/cluster.toml"
}
