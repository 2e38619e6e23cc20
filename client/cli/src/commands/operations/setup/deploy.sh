#!/bin/bash
# Operates the hosts of this cluster over SSH. Written by 'bazaar setup'.
set -euo pipefail

usage() {
  cat <<TEXT
usage: $0 install [PACKAGE.deb] [N...]
       $0 restore BACKUP [--discard-orders CLUSTER]
       $0 restore DIRECTORY... [--discard-orders CLUSTER]

install   Regenerates the bundles, renewing the certificates, from the files in
          $bundles/operator. Then installs them one host at a time, with the
          package if given. N selects hosts by number. Never restarts a replica
          that the quorum needs.
restore   Replaces the cluster with a new one built from a backup, or from the
          data directories of stopped replicas. Each host keeps its old data
          under a name like /var/lib/bazaar/replica-1.~1~. If acknowledged
          orders would be lost, it stops no replica and prints the
          --discard-orders flag to append.

Both stop at the first failure and report which hosts are done. Then rerun the
command, unless the restore printed 'succeeded'. A restore skips unreachable
hosts as long as a majority remains. If one replica fails to start, it still
starts the others.
TEXT
}

bundles=$(dirname "$0")
config=$bundles/operator/cluster.toml
data=/var/lib/bazaar
# The staging directory on each host, relative to the home directory.
stage=.bazaar-deploy
# Environment variables could select a different cluster.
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
replica_listens() { as_user "bash -c ': </dev/tcp/127.0.0.1/${replicas[id]##*:}'" 2>/dev/null || [ $? = 255 ]; }

# Applies a jq filter to the status. The command also prints its report if it fails because the cluster is unavailable.
status() { { operator status --output json 2>/dev/null || :; } | jq "$1"; }
replica_has() { [ "$(status "any(.replicas[]; .id == $id and ($1))")" = true ]; }
count_orders() { status '[.replicas[].health.orders] | max'; }

# Whether the quorum can do without the replica. The one that was restarted before it may still be catching up.
can_spare_replica() {
  local deadline=$((SECONDS + 20))
  replica_listens || return 0
  until replica_has .can_restart; do
    [ $SECONDS -lt $deadline ] || return 1
    sleep 0.5
  done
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

# Usage: on_majority WHAT STEP. Like on_each for the hosts in 'alive', but drops those from the list that have become
# unreachable. Their replicas are a minority, so they cannot trade even if they come back with the old data.
on_majority() {
  step=$2 survivors=()
  on_each "$1" try_step "${alive[@]}"
  alive=("${survivors[@]}")
  [ ${#alive[@]} -gt $((${#ids[@]} / 2)) ] || fail "too few hosts are reachable for step '$1'. $after_failure"
}

try_step() {
  # Inside a condition, the step would continue after an error.
  set +e
  (set -e; $step)
  local code=$?
  set -e
  if [ $code != 0 ]; then
    ! is_unreachable || return 0
    # Any other step must succeed on every reachable host. But a replica that does not start must not keep the rest down.
    [ "$step" = start_replica ] || return 1
    not_started+=("$id")
  fi
  survivors+=("$id")
}

report() {
  local code=$?
  [ -z "$unpacked" ] || rm -rf "$unpacked"
  [ $code != 0 ] && [ ${#remaining[@]} -gt 0 ] || return 0
  echo "error: step '$what' failed on host $id (${names[id]})" >&2
  echo "hosts done: ${finished[*]:-none}; not done: ${remaining[*]}" >&2
  echo "$after_failure" >&2
}
what='' finished=() remaining=() unpacked=''
trap report EXIT
trap 'exit 130' INT TERM HUP

install_host() {
  # A package replaces the binary under the running replica, which would then fail at its next start.
  [ -z "$package" ] || can_spare_replica ||
    fail "the quorum needs replica $id, so its host was not changed; first repair what 'bazaar status' reports"
  copy "$bundles/host-$id" ${package:+"$package"}
  # The daily backup needs the operator's certificate. Only the hosts that take one get it.
  local backups=$bundles/host-$id/takes-backups url
  [ ! -e "$backups" ] || tar -C "$bundles/operator" -c certs/operator.{pem,key} | as_user tar -C "$stage/host-$id" -x
  as_root "$stage/host-$id/install" ${package:+"$stage/$(printf %q "${package##*/}")"}
  as_user rm -rf $stage

  local marker=/etc/bazaar/replica-needs-restart
  if ! as_user test ! -e $marker; then
    if can_spare_replica; then
      as_root "sh -ec 'systemctl restart bazaar-order-raft@$id; rm $marker'"
    else
      postponed+=("$id")
    fi
  fi

  # Without a leader, no replica may become ready before all hosts are done.
  [ -n "$was_trading" ] || return 0
  for url in "${replicas[id]}" ${others[id]}; do operator ready "$url" --live --wait-s 60; done
  if replica_has '.health.role == "joining"'; then
    echo "replica $id has no vote yet; see 'bazaar status'"
  else
    operator ready "${replicas[id]}" --wait-s 120
  fi
}

# Learns from an installed host whether these bundles are current, and whether it takes the daily backup.
survey_host() {
  local revision backups=$bundles/host-$id/takes-backups
  revision=$(as_user tail -n 1 /etc/bazaar/revisions 2>/dev/null) || return 0
  grep -qxF "$revision" "$bundles/revisions" ||
    fail "host $id has tokens or settings from another copy of the bundles, and this copy could revive revoked tokens;" \
      'nothing was changed; see "Stale bundles" in docs/guides/deploy.md'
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
  was_trading=''
  for id in "${ids[@]}"; do
    if operator ready "${replicas[id]}" --wait-s 2 >/dev/null 2>&1; then was_trading=yes; break; fi
  done
  on_each install install_host "$@"
  # Running processes look for new tokens and certificates every five seconds.
  sleep 6
  echo "installed hosts $*"
  [ ${#postponed[@]} = 0 ] || echo "warning: the quorum needs replicas ${postponed[*]}, so their restart is postponed;" \
    "once all replicas are healthy, run: $0 install" >&2
  compgen -G "$bundles/host-*/takes-backups" >/dev/null ||
    echo 'warning: no host takes a daily backup; see "Daily backups" in docs/guides/backup.md' >&2
}

copy_data() {
  # An unreachable host fails here, and does not get the misleading hint below.
  as_user true
  as_user cat /etc/bazaar/cluster.toml | cmp -s - "$config" ||
    fail "cannot confirm that host $id has $config; if that file has changed, run '$0 install' first"
  copy "$unpacked/data/replica-$id"
  local new=$data/replica-$id.incoming
  as_root "sh -ec 'rm -rf $new; mv $stage/replica-$id $new; chown -R bazaar: $new; sync -f $new; rmdir $stage'"
}

stop_frontend() { as_root systemctl stop bazaar-frontend; }
start_frontend() { as_root systemctl start bazaar-frontend; }
# While the file 'restoring' exists, systemd does not start a replica, not even after a reboot.
stop_replica() { as_root "sh -ec 'touch $data/restoring; sync -f $data; systemctl stop bazaar-order-raft@$id'"; }
start_replica() { as_root "sh -ec 'rm -f $data/restoring; sync -f $data; systemctl start bazaar-frontend bazaar-order-raft@$id'"; }
put_data() { as_root "sh -ec 'mv -T --backup=numbered $data/replica-$id.incoming $data/replica-$id; sync -f $data'"; }

restore() {
  consent=()
  if [ $# -gt 2 ] && [ "${*: -2:1}" = --discard-orders ]; then consent=("${@: -2}"); set -- "${@:1:$#-2}"; fi
  [ $# -gt 0 ] || fail "specify a backup; see $0 --help"
  read_hosts
  # Once a replica has started, it may take trades, which a second restore would lose. So from then on this file says that
  # only the start is left, and on which hosts.
  # Until then, a rerun starts over with a new cluster id.
  local placed=$bundles/restore-placed begun=$bundles/restore-begun source
  for source; do [ -e "$source" ] || fail "$source is not a file or a directory; see $0 --help"; done
  # Only the contents count, because the operator may fetch the same backup again.
  source=$(find -H "$@" -type f -exec cksum {} + | cut -d' ' -f1,2 | sort | cksum)
  if [ "$(head -n 1 "$placed" 2>/dev/null)" = "$source" ]; then
    mapfile -t -s 1 alive <"$placed"
    echo "$placed shows that the replicas already have this data; they only need to be started"
  else
    # The guard of 'bazaar restore' must not mistake a running cluster for a dead one.
    for id in "${ids[@]}"; do
      is_unreachable || ! replica_listens || replica_has '.health != null' ||
        fail "replica $id is running but cannot be queried for orders; check the firewall and 'bazaar status', or stop it"
    done
    local orders
    orders=$(count_orders)
    # A run with this data has passed the guard and stopped the replicas, which now cannot be asked.
    ! grep -qsxF "$source" "$begun" || consent+=(--discard-orders interrupted)
    # This comes first, so that a corrupt backup or missing consent stops nothing.
    unpacked=$(mktemp -d "$bundles/unpacked.XXXXXX")
    local command=restore
    [ ! -d "$1" ] || command=recover
    operator $command --data "$unpacked/data" "${consent[@]}" -- "$@"
    after_failure='This run did not stop any replicas. Run the command again.'
    alive=("${ids[@]}")
    on_majority 'copy the data' copy_data
    # Clients may have traded since the guard asked. Without the frontends they cannot, so a second check is final.
    after_failure='Frontends may be stopped. Run the command again, or cancel on each host with: systemctl start bazaar-frontend'
    on_majority 'stop the frontend' stop_frontend
    rm -rf "$unpacked/data"
    if [ "$(count_orders)" != "$orders" ] && ! operator $command --data "$unpacked/data" "${consent[@]}" -- "$@" >/dev/null; then
      on_majority 'start the frontend' start_frontend
      fail 'clients traded during the copy; this run did not stop any replicas'
    fi
    # No replica may run until all have the new data, or two clusters could assign the same order numbers.
    rm -f "$placed"
    echo "$source" >"$begun"
    after_failure="Replicas on the completed hosts cannot start until the restore is finished. Run the command again."
    on_majority 'stop the replica' stop_replica
    after_failure='All replicas are stopped, and cannot start until the restore is finished. Run the command again.'
    on_majority 'replace the data' put_data
    printf '%s\n' "$source" "${alive[@]}" >"$placed"
    sync -f "$placed"
  fi
  rm -f "$begun"
  after_failure='Run the command again. It then only starts the replicas.'
  not_started=()
  on_majority 'start the replica' start_replica
  [ ${#not_started[@]} = 0 ] || fail "cannot start the replica on these hosts: ${not_started[*]}. $after_failure"
  operator ready --wait-s 120
  for id in "${ids[@]}"; do
    [[ " ${alive[*]} " = *" $id "* ]] ||
      echo "warning: host $id was unreachable; see \"A machine that missed a restore\" in docs/guides/deploy.md" >&2
  done
  # This comes first: without the record, nobody must be tempted to rerun the restore.
  echo 'succeeded; now read "After a restore" in docs/guides/backup.md'
  rm "$placed"
  sync -f "$bundles"
}

case ${1:-} in
  install | restore)
    # SSH can leave a shared connection running, which must not inherit the lock.
    [ -n "${DEPLOY_HAS_LOCK:-}" ] || {
      DEPLOY_HAS_LOCK=yes flock --close --nonblock --conflict-exit-code 75 "$bundles" bash "$0" "$@" && exit || code=$?
      [ "$code" != 75 ] || fail "another run of this script is in progress"
      exit "$code"
    }
    type -P jq >/dev/null || fail "jq is missing; install it with: sudo apt-get install jq"
    "$@"
    ;;
  -h | --help) usage ;;
  *) usage >&2; exit 2 ;;
esac
