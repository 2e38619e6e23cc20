#!/bin/bash
# Operates the hosts of this cluster over SSH. Written by 'bazaar setup'.
set -euo pipefail

usage() {
  cat <<TEXT
usage: $0 install [PACKAGE.deb] [N...]
       $0 restore BACKUP
       $0 restore DIRECTORY...

install   Writes the bundles again from the files in $bundles/operator, which also renews the certificates. Then it
          installs them on one host after the other, with the package if you name one. N selects hosts by their numbers.
restore   Replaces the cluster with a new one that has the orders of a backup, or of the data directories of stopped
          replicas. Each host keeps its old data under a name like /var/lib/bazaar/replica-1.~1~.

Both stop at the first failure, and say which hosts are done. Then run the same command again, unless the restore has
said 'succeeded'.
TEXT
}

bundles=$(dirname "$0")
config=$bundles/operator/cluster.toml
data=/var/lib/bazaar
# The folder on each host, below the home directory, through which files pass.
stage=.bazaar-deploy
# The settings of the shell could select another cluster than that of these bundles.
for name in ${!BAZAAR_*}; do unset "$name"; done

operator() { bazaar --config "$config" "$@"; }
fail() { echo "error: $*" >&2; exit 1; }

# The file 'hosts' has one line for each host: its number, its name, and the URLs of its replica and its other processes.
read_hosts() {
  ids=() names=() replicas=() others=()
  local id name replica rest
  while read -r id name replica rest; do
    ids+=("$id") names[id]=$name replicas[id]=$replica others[id]=$rest
  done <"$bundles/hosts"
}

# These three act on the host with the number $id.
# shellcheck disable=SC2029 # the arguments are a command line for the host
as_user() { ssh "${names[id]}" "$@"; }
as_root() { ssh -t "${names[id]}" sudo "$@"; }
copy() {
  local name=${names[id]}
  [[ $name != *:* ]] || name=[$name]
  as_user "rm -rf $stage && mkdir -m 700 $stage"
  scp -qr "$@" "$name:$stage"
}

# Usage: on_each WHAT STEP ID... Runs the function STEP for one host after the other. WHAT is for the report.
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
  [ -z "$unpacked" ] || rm -rf "$unpacked"
  [ $code != 0 ] && [ ${#remaining[@]} -gt 0 ] || return 0
  echo "error: the step '$what' has failed on host $id (${names[id]})" >&2
  echo "hosts that are done with it: ${finished[*]:-none}; not done: ${remaining[*]}" >&2
  echo "$after_failure" >&2
}
what='' finished=() remaining=() unpacked=''
trap report EXIT
trap 'exit 130' INT TERM HUP

install_host() {
  copy "$bundles/host-$id" ${package:+"$package"}
  # The daily backup needs the operator's certificate. Only the hosts that take one get it.
  local timer url
  timer=$(as_user 'systemctl is-enabled bazaar-backup.timer 2>/dev/null || true')
  if [ "$timer" = enabled ]; then
    tar -C "$bundles/operator" -c certs/operator.{pem,key} | as_user tar -C "$stage/host-$id" -x
  fi
  as_root "$stage/host-$id/install" ${package:+"$stage/$(printf %q "${package##*/}")"}
  as_user rm -rf $stage

  # Without a leader there is nothing to protect, and no replica may become ready before all hosts are done.
  [ -n "$was_trading" ] || return 0
  # The next host may restart only when this one works again. An empty replica waits for the operator, and has no vote.
  for url in "${replicas[id]}" ${others[id]}; do operator ready "$url" --live --wait-s 60; done
  if [[ $(operator ready "${replicas[id]}" 2>&1) = *'has not joined a cluster'* ]]; then
    echo "replica $id is empty, and waits for 'bazaar members'"
  else
    operator ready "${replicas[id]}" --wait-s 120
  fi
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
  after_failure="Run the command again. To go on without this host, name the others, as in '$0 install ${ids[-1]}'.
Each host keeps its old tokens until it is done."
  was_trading=''
  for id in "${ids[@]}"; do
    if operator ready "${replicas[id]}" --wait-s 2 >/dev/null 2>&1; then was_trading=yes; break; fi
  done
  on_each install install_host "$@"
  # Running processes look for new tokens and certificates every five seconds.
  sleep 6
  echo "installed the hosts $*"
}

copy_data() {
  as_user cat /etc/bazaar/cluster.toml | cmp -s - "$config" ||
    fail "cannot confirm that host $id has $config; if that file has changed, run '$0 install' first"
  copy "$unpacked/data/replica-$id"
  local new=$data/replica-$id.incoming
  as_root "sh -ec 'rm -rf $new; mv $stage/replica-$id $new; chown -R bazaar: $new; sync -f $new; rmdir $stage'"
}

# While the file 'restoring' exists, systemd does not start a replica, not even after a reboot.
stop_replica() { as_root "sh -ec 'touch $data/restoring; sync -f $data; systemctl stop bazaar-order-raft@$id'"; }
start_replica() { as_root "sh -ec 'rm -f $data/restoring; sync -f $data; systemctl start bazaar-order-raft@$id'"; }
put_data() { as_root "sh -ec 'mv -T --backup=numbered $data/replica-$id.incoming $data/replica-$id; sync -f $data'"; }

restore() {
  [ $# -gt 0 ] || fail "name a backup; see $0 --help"
  read_hosts
  # Once a replica has started, it may take trades, which a second restore would lose. So from then on this file says that
  # only the start is left. Until then, a repetition begins anew, and its cluster gets another id.
  local placed=$bundles/restore-placed source
  # Only the contents count, because the operator may fetch the same backup again.
  source=$(find -H "$@" -type f -exec cksum {} + | cut -d' ' -f1,2 | sort | cksum)
  if [ "$(cat "$placed" 2>/dev/null)" = "$source" ]; then
    echo "$placed says that the replicas have this data already; only their start is left"
  else
    # This comes first, so that a damaged backup stops nothing.
    unpacked=$(mktemp -d "$bundles/unpacked.XXXXXX")
    local command=restore
    [ ! -d "$1" ] || command=recover
    # The last line of its output recommends this script.
    operator $command --data "$unpacked/data" -- "$@" | sed '$d'
    after_failure='This run has stopped no replica. Run the command again.'
    on_each 'copy the data' copy_data "${ids[@]}"
    # No replica may run until all have the new data, or two clusters could give out the same order numbers.
    rm -f "$placed"
    after_failure="The replicas of the hosts that are done cannot start until the restore is finished. Run the command again."
    on_each 'stop the replica' stop_replica "${ids[@]}"
    after_failure='All replicas are stopped, and cannot start until the restore is finished. Run the command again.'
    on_each 'replace the data' put_data "${ids[@]}"
    echo "$source" >"$placed"
    sync -f "$placed"
  fi
  after_failure='Run the command again. It then only starts the replicas.'
  on_each 'start the replica' start_replica "${ids[@]}"
  operator ready --wait-s 120
  # This comes first: without the record, nobody must be tempted to repeat the restore.
  echo 'succeeded; now read "After a restore" in docs/guides/backup.md'
  rm "$placed"
  sync -f "$bundles"
}

case ${1:-} in
  install | restore)
    # SSH can leave a shared connection running, which must not inherit the lock.
    [ -n "${DEPLOY_HAS_LOCK:-}" ] || {
      DEPLOY_HAS_LOCK=yes flock --close --nonblock --conflict-exit-code 75 "$bundles" bash "$0" "$@" && exit || code=$?
      [ "$code" != 75 ] || fail "another run of this script is not finished"
      exit "$code"
    }
    "$@"
    ;;
  -h | --help) usage ;;
  *) usage >&2; exit 2 ;;
esac
