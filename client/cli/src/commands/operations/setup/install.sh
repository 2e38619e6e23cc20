#!/bin/sh
# Installs this bundle into /etc/bazaar and starts its services. Written by 'bazaar setup'. Idempotent.
# shellcheck disable=SC2086 # POSIX sh has no arrays, so lists are split into words
set -eu
id='@ID@'
catalog='@CATALOG@'
allow='@ALLOW@'

processes="replica-$id $catalog frontend"
replica=bazaar-order-raft@$id
other_units="${catalog:+bazaar-catalog} bazaar-frontend"

fail() {
  echo "error: $*" >&2
  exit 1
}

if [ $# -gt 1 ] || [ ! -f "${1:-$0}" ] || [ "$(id -u)" != 0 ]; then
  fail "usage: sudo $0 [PACKAGE.deb]"
fi
package=${1:+$(realpath "$1")}
CDPATH='' cd "$(dirname "$0")"
umask 022
# Otherwise needrestart can restart services after apt-get, without asking the quorum.
export NEEDRESTART_SUSPEND=1

if [ -n "$package" ]; then
  apt-get install --yes --allow-downgrades --option Dpkg::Options::=--force-confold "$package"
fi
command -v bazaar >/dev/null || fail "the package is not installed; pass its path after 'install'"
bazaar deploy check . /etc/bazaar
bazaar config check --config cluster.toml $processes >/dev/null

if [ -n "$allow" ]; then
  if ! command -v nft >/dev/null; then
    apt-get update
    apt-get install --yes nftables
  fi
  rules=$(bazaar deploy firewall --config cluster.toml $id $allow)
  echo "$rules" >/etc/bazaar/firewall.nft
  systemctl enable bazaar-firewall
  systemctl reload-or-restart bazaar-firewall
else
  systemctl disable --now bazaar-firewall
fi

# Running processes load new certificates and tokens automatically. The need for a restart is kept in a file, because a
# run that was interrupted has already replaced what shows that need.
needs_restart=/etc/bazaar/needs-restart
if [ -n "$package" ] || ! cmp -s cluster.toml /etc/bazaar/cluster.toml ||
  ! cmp -s listen.environment /etc/bazaar/listen.environment; then
  touch $needs_restart
fi

# Replaces a file atomically, because processes may read it at any time.
put() {
  install -D --owner="$1" --mode="$2" "$3" "/etc/bazaar/$3.new"
  mv "/etc/bazaar/$3.new" "/etc/bazaar/$3"
}
[ ! -e takes-backups ] || systemctl enable --now bazaar-backup.timer
put root 644 revisions
put root 644 certs/ca.pem
for process in $processes; do
  put bazaar 600 "certs/$process.key"
  put root 644 "certs/$process.pem"
done
put bazaar 600 tokens.toml
# For the daily backup. The operator's script adds these files on a host that takes one.
if [ -e certs/operator.key ]; then
  put bazaar 600 certs/operator.key
  put root 644 certs/operator.pem
else
  rm -f /etc/bazaar/certs/operator.*
fi
for file in ${catalog:+stocks.toml} listen.environment cluster.toml; do
  put root 644 "$file"
done

# A cluster has exactly one catalog, and it may have moved away from this host.
if [ -z "$catalog" ]; then
  systemctl disable --now bazaar-catalog
  rm -f /etc/bazaar/certs/catalog.* certs/catalog.*
fi
systemctl enable $replica $other_units
if ! systemctl is-active --quiet $replica; then
  rm -f /etc/bazaar/replica-needs-restart
elif [ -e $needs_restart ]; then
  # Only the operator's script can ask whether the quorum needs this replica, so the restart is left to it.
  touch /etc/bazaar/replica-needs-restart
  echo "replica $id still needs a restart"
fi
[ ! -e $needs_restart ] || systemctl restart $other_units
systemctl start $replica $other_units
rm -f $needs_restart
echo "installed host $id; read its logs with: journalctl --unit 'bazaar-*'"
