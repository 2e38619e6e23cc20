#!/bin/bash
# Stands in for ssh, scp, sudo, apt and systemctl in machines.rs, under their names. Machine N has a network namespace,
# and its own /etc, /var/lib and home directory in $MACHINES/N. If that has a directory 'disk', it is the data disk.
# shellcheck disable=SC2029,SC2046,SC2086,SC2091 # it runs command lines from unit files and from its arguments
set -euo pipefail
: "${MACHINES:?}"

# Runs a command line on the machine whose address or name ends in N.
enter() {
  export MACHINE=$MACHINES/${1: -1}
  shift
  unset BAZAAR_CONFIG
  if [ ! -d "$MACHINE/etc" ]; then
    mkdir -p "$MACHINE"/{etc,lib,home,bin}
    cp -a /etc/{alternatives,ld.so.cache} "$MACHINE/etc"
    # As on Debian, its own name resolves to loopback.
    for n in 1 2 3; do echo "10.0.0.$n host$n"; done | sed "s/10.0.0.${MACHINE##*/} /127.0.1.1 /" >"$MACHINE/etc/hosts"
    echo 'multi on' >"$MACHINE/etc/host.conf"
    echo 'hosts: files' >"$MACHINE/etc/nsswitch.conf"
  fi
  cd "$MACHINE/home"
  exec $(cat "$MACHINE/enter") unshare --mount bash -euo pipefail -c "
    mount -n --bind $MACHINE/etc /etc; mount -n --bind $MACHINE/lib /var/lib; mount -n --bind $MACHINE/bin /usr/local/bin
    [ ! -d $MACHINE/disk ] || mount -n --mkdir --bind $MACHINE/disk /var/lib/bazaar
    $*"
}

install_package() {
  [ -f "${!#}" ]
  mkdir -p /etc/bazaar
  printf '%s::/:/bin/false\n' root:x:0:0 bazaar:x:10001:10001 >/etc/passwd
  echo 'bazaar:x:10001:' >/etc/group
  cp -fP "$MACHINES"/links/* /usr/local/bin
}

setting() { sed -n "s/^$1=-\?//p" "$UNITS/${unit/@*/@}.service" | sed "s/%i/${unit#*@}/g"; }
is_running() { ! flock --nonblock "$MACHINE/$unit.pid" true; }

# The process holds a lock on its PID file for as long as it runs.
start() {
  if [ "$(setting Type)" = oneshot ]; then $(setting ExecStart); return; fi
  ! is_running || return 0
  local user variables
  user=$(setting User)
  variables=$(setting Environment; grep -hsv '^#' $(setting EnvironmentFile) || true)
  for directory in $(setting StateDirectory); do install -d -o "$user" "/var/lib/$directory"; done
  $(setting ExecStartPre | sed "s|^+/usr/local/share/bazaar|$UNITS|")
  {
    flock 9
    setpriv --reuid="$user" --regid="$user" --clear-groups env -iC / $variables $(setting ExecStart) &>>"$MACHINE/$unit.log" &
    echo $! >&9
  } 9>"$MACHINE/$unit.pid"
}

stop() {
  ! is_running || kill "-$1" "$(cat "$MACHINE/$unit.pid")"
  flock "$MACHINE/$unit.pid" true
}

# A test can make one command fail, as a mistyped password does, by writing a part of it into the file 'fails'.
fail_on_request() {
  if [ -e "$MACHINE/fails" ] && [[ $* = *"$(cat "$MACHINE/fails")"* ]]; then rm "$MACHINE/fails"; exit 1; fi
}

case ${0##*/} in
  sudo)
    fail_on_request "$@"
    exec "${@/#\/usr\/share\/bazaar/$UNITS}" ;;
  apt) install_package "$@" ;;
  apt-get)
    [ -n "${NEEDRESTART_SUSPEND:-}" ] || { echo 'needrestart would restart all services at once' >&2; exit 1; }
    install_package "$@" ;;
  ssh)
    while [[ $1 = -* || $1 = *=* ]]; do shift; done
    enter "$@" ;;
  scp) host=${!#}; ssh "${host%:*}" "cd $PWD; cp -r ${*:2:$#-2} \$MACHINE/home/${host##*:}" ;;
  systemctl)
    for unit in "${@:2}"; do
      case $1/$unit in
        */--*) ;;
        is-enabled/*) [ -e "$MACHINE/$unit" ] && echo enabled ;;
        is-active/*) is_running ;;
        enable/*.timer) touch "$MACHINE/$unit" ;;
        enable/*) [ "$2" != --now ] || start ;;
        start/*) start ;;
        *restart/*) stop TERM; start ;;
        stop/* | disable/*) stop TERM ;;
        kill/*) stop KILL ;;
        *) echo "unknown command: systemctl $*" >&2; exit 1 ;;
      esac
    done ;;
esac
