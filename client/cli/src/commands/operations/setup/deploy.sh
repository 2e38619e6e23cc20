#!/bin/bash
# Operates the hosts of this cluster over SSH. Written by 'bazaar setup'.
set -euo pipefail

usage() {
  cat <<TEXT
usage: $0 install [PACKAGE.deb] [N...]

install   Regenerates the bundles, renewing the certificates, from the files in
          $bundles/operator. Then installs them one host at a time, with the
          package if given. N selects hosts by number. Never restarts a replica
          that the quorum needs.

It stops at the first failure and reports which hosts are done. Then rerun it.
TEXT
}

bundles=$(dirname "$0")
config=$bundles/operator/cluster.toml
# The staging directory on each host, relative to the home directory.
stage=.bazaar-deploy
# The file that a host's install script leaves if its replica needs a restart.
marker=/etc/bazaar/replica-needs-restart
# An exit code of 'bazaar deploy step'.
quorum_needs_it=5
# Environment variables could select a different cluster.
for name in ${!BAZAAR_*}; do unset "$name"; done

operator() { bazaar --config "$config" "$@"; }
fail() { echo "error: $*" >&2; exit 1; }

# The file 'hosts' has one line for each host: its number, its name, and the URLs of its frontend and its catalog.
read_hosts() {
  ids=() names=() others=()
  local id name rest
  while read -r id name rest; do
    ids+=("$id") names[id]=$name others[id]=$rest
  done <"$bundles/hosts"
}

# These act on the host with the number $id.
as_user() { ssh -o ConnectTimeout=10 "${names[id]}" "$@"; }
as_root() { ssh -o ConnectTimeout=10 -t "${names[id]}" sudo "$@"; }
copy() {
  local name=${names[id]}
  [[ $name != *:* ]] || name=[$name]
  as_user "rm -rf $stage && mkdir -m 700 $stage"
  scp -qr "$@" "$name:$stage"
}

# SSH exits with 255 for its own errors.
is_unreachable() {
  local code=0
  as_user true 2>/dev/null || code=$?
  [ $code = 255 ]
}
takes_backups() { as_user systemctl is-enabled --quiet bazaar-backup.timer >/dev/null 2>&1; }
# The host itself is asked, because from here a firewall can look like a stopped process.
is_replica_stopped() { as_user "! systemctl is-active --quiet bazaar-order-raft@$id"; }
# Prints no error, because a restart that can be postponed has not failed.
is_replica_needed() {
  local code=0
  is_replica_stopped || operator deploy step "replica-$id" 2>/dev/null || code=$?
  [ $code = $quorum_needs_it ]
}

# Usage: restart_after COMMANDS. When the quorum can spare the replica, runs the commands as root, restarts the replica
# if it needs that, and waits until it is back.
restart_after() {
  local flag=''
  if is_replica_stopped; then flag=--stops-nothing; fi
  operator deploy step "replica-$id" $flag -- ssh -o ConnectTimeout=10 -t "${names[id]}" \
    sudo "sh -ec '$1; if [ -e $marker ]; then systemctl restart bazaar-order-raft@$id; rm $marker; fi'"
}

# Usage: on_each WHAT STEP ID... Runs the function STEP on each host in turn. WHAT is for the report.
on_each() {
  what=$1 finished=() remaining=("${@:3}")
  for id in "${@:3}"; do
    echo "== host $id (${names[id]}): $what"
    $2
    finished+=("$id") remaining=("${remaining[@]:1}")
  done
}

report() {
  local code=$?
  [ $code != 0 ] && [ ${#remaining[@]} -gt 0 ] || return 0
  echo "error: step '$what' failed on host $id (${names[id]})" >&2
  echo "hosts done: ${finished[*]:-none}; not done: ${remaining[*]}" >&2
  echo "$after_failure" >&2
}
what='' finished=() remaining=()
trap report EXIT
trap 'exit 130' INT TERM HUP

install_host() {
  copy "$bundles/host-$id" ${package:+"$package"}
  # The daily backup needs the operator's certificate. Only the hosts that take one get it.
  local backups=$bundles/host-$id/takes-backups url
  [ ! -e "$backups" ] || tar -C "$bundles/operator" -c certs/operator.{pem,key} | as_user tar -C "$stage/host-$id" -x
  if [ -n "$package" ]; then
    # A package replaces the binary under the running replica, which might then fail at its next start.
    restart_after "$stage/host-$id/install $stage/*.deb"
  else
    as_root "$stage/host-$id/install"
    if as_user test ! -e $marker; then
      operator deploy step "replica-$id" --stops-nothing
    elif is_replica_needed; then
      postponed+=("$id")
    else
      restart_after true
    fi
  fi
  as_user rm -rf $stage
  for url in ${others[id]}; do operator ready "$url" --live --wait-s 60; done
}

# Learns from an installed host whether these bundles are current, and whether it takes the daily backup.
survey_host() {
  local backups=$bundles/host-$id/takes-backups installed=$bundles/installed
  rm -rf "$installed" && mkdir "$installed"
  # A host that is new or unreachable leaves the directory empty.
  { as_user 'cd /etc/bazaar && tar -c revisions certs/ca.pem certs/replica-*.pem' | tar -C "$installed" -xo; } 2>/dev/null || :
  operator deploy check "$bundles/host-$id" "$installed" || fail "host $id refuses these bundles, so no host was changed"
  rm -r "$installed"
  as_user test -e /etc/bazaar/revisions 2>/dev/null || return 0
  # The note outlives the host, so that its replacement takes the backups too.
  if takes_backups; then touch "$backups"; elif ! is_unreachable; then rm -f "$backups"; fi
}

install() {
  package=''
  if [[ ${1:-} = *.deb ]]; then package=$1; shift; fi
  [ -z "$package" ] || [ -f "$package" ] || fail "$package is not a file"
  bazaar setup --dir "$bundles" >/dev/null
  read_hosts
  for id; do
    [[ " ${ids[*]} " = *" $id "* ]] || fail "expected one package, and hosts among ${ids[*]}; got '$id'"
  done
  [ $# -gt 0 ] || set -- "${ids[@]}"
  for id in "${ids[@]}"; do survey_host; done
  if [ -n "$package" ]; then
    after_failure="Fix the cause and run the command again. If the package is at fault, install the previous one on the hosts
that received it, starting with the one that is down: $0 install PREVIOUS.deb N"
  else
    after_failure="Run the command again. To continue without this host, list the others, as in '$0 install ${ids[-1]}'.
Each host keeps its old tokens until it is done."
  fi
  postponed=()
  on_each install install_host "$@"
  # Running processes look for new tokens and certificates every five seconds.
  sleep 6
  echo "installed hosts $*"
  operator deploy silent
  [ -z "$package" ] || echo "if this was an upgrade, you can still install the previous package; to keep the new one," \
    "run: bazaar --config $config finalize"
  [ ${#postponed[@]} = 0 ] || echo "warning: the quorum needs replicas ${postponed[*]}, so their restart is postponed;" \
    "once all replicas are healthy, run: $0 install" >&2
  compgen -G "$bundles/host-*/takes-backups" >/dev/null ||
    echo 'warning: no host takes a daily backup; see "Daily backups" in docs/guides/backup.md' >&2
}

case ${1:-} in
  install)
    # SSH can leave a shared connection running, which must not inherit the lock.
    [ -n "${DEPLOY_HAS_LOCK:-}" ] || {
      DEPLOY_HAS_LOCK=yes flock --close --nonblock --conflict-exit-code 75 "$bundles" bash "$0" "$@" && exit || code=$?
      [ "$code" != 75 ] || fail "another run of this script is in progress"
      exit "$code"
    }
    "$@"
    ;;
  -h | --help) usage ;;
  *) usage >&2; exit 2 ;;
esac
