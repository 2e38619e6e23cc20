//! Runs the `sh` blocks under "Three machines" in `docs/guides/deploy.md` as written, in network namespaces with the
//! guide's addresses. The bundles, the firewall, and the commands, users and variables of the systemd units are real;
//! `machines.sh` stands in for ssh, apt and systemd.

use std::{fs, process::Command};

use anyhow::{Context, Result, ensure};
use bazaar_harness::{
    checkout::{checked, pasted_again},
    faults::network::{Host, Network},
    process::binary,
    project,
};
use tempfile::TempDir;

use super::block;

/// The three hosts, a spare that starts outside the cluster, and the operator's machine.
const MACHINES: [Host; 5] = [Host(1), Host(2), Host(3), Host(4), Host(9)];

/// Prepares the machines and runs its argument on the operator's machine, which has no IPv6 address.
const PREPARE: &str = r#"
umask 022; chmod 755 .; mkdir tools programs links
for tool in ssh scp sudo apt apt-get systemctl; do ln -s "$STAND_IN" tools/$tool; done
# The user of the services may have no access to the checkout.
mount -n --bind "$BINARIES" programs
# The disk check looks beneath the machines' mounts, where it must not find a real installation.
mount -n -t tmpfs none /var/lib
ln -s "$PWD"/programs/bazaar{,-catalog,-frontend,-order-raft} links
export PATH=$PWD/tools:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
for n in 1 2 3 4 9; do ssh 10.0.0.$n ip address add 10.0.0.$n/24 dev eth0; done
ssh 10.0.0.9 "touch stock-bazaar_1_all.deb; $1"
"#;

const HELPERS: &str = r#"
says() { local text; text=$("${@:2}" 2>&1 || true); grep -q "$1" <<<"$text"; }
exits() { local code=0; "${@:2}" || code=$?; [ $code = "$1" ]; }
stranger_reaches() { ssh 10.0.0.4 "timeout $3 bash -c ': </dev/tcp/$1/$2'"; }
healthy() { until says Healthy bazaar status; do sleep 0.2; done; }
# Sets 'cluster' to the id for which a restore asks.
ask() {
  exits 5 bazaar restore orders.backup 2>refusal
  cluster=$(grep -oP -- '--discard-orders \K\S+' refusal | tail -n 1)
}
set -x
"#;

/// Checks the firewall at the address `$first`, and what each machine may do.
const ACCESS: &str = r#"
stranger_reaches $first 8080 10
# The firewall drops the packets, so the attempt times out. A port on which nothing listens would refuse it.
for port in 8087 16006 16016 16026; do exits 124 stranger_reaches $first $port 0.2; done
for command in status 'config check' 'members list' log 'backup all.backup' 'stocks restock GameStart 1' check; do
  bazaar $command
done
ssh 10.0.0.2 'bazaar config check; bazaar ready --wait-s 60'
says 'Permission denied' ssh 10.0.0.2 setpriv --reuid=1000 --regid=1000 --clear-groups cat /etc/bazaar/certs/replica-2.key
"#;

const NOT_PERMITTED: &str = r#"
denied() {
  local text code=0
  text=$(bazaar "${@:2}" 2>&1) || code=$?
  [[ $code = 5 && $text = *'not permitted'* && $text = *"$1"* ]]
}
bazaar setup a b c --dir other
cp -r bundles/operator keyless; rm keyless/certs/operator.key
foreign=other/operator/certs/operator catalog=bundles/host-1/certs/catalog
for command in init check log 'log --follow' 'members list' 'members replace 2' 'backup b' 'stocks remove X' 'tour --yes'; do
  denied 'without a certificate' $command --config keyless/cluster.toml
  denied 'with this certificate' $command --certificate $foreign.pem --certificate-key $foreign.key
  denied 'the catalog certificate does not permit' $command --certificate $catalog.pem --certificate-key $catalog.key
done
monitor=bundles/monitor/certs/monitor
says 'only GET /metrics' bazaar backup b --certificate $monitor.pem --certificate-key $monitor.key
for command in check stocks 'buy GameStart 1' 'orders --follow' 'members remove 2' 'stocks remove X' workload; do
  denied 'the token is invalid' $command --token wrong
done
says unencrypted bazaar stocks --url http://10.0.0.1:8080
says 'on this machine' bazaar cluster start
scp -r other/host-3 10.0.0.2:
says 'different host or cluster' ssh 10.0.0.2 host-3/install
"#;

/// The section's code blocks, in order.
fn guide() -> Result<[String; 12]> {
    let text = fs::read_to_string(project().join("docs/guides/deploy.md"))?;
    let (_, section) = text.split_once("\n## Three machines\n").context("the section is missing")?;
    let (section, _) = section.split_once("\n### On AWS\n").context("the end of the section is missing")?;
    let blocks = section.split("```sh\n").skip(1).filter_map(|rest| Some(checked(rest.split_once("```")?.0)));
    blocks.collect::<Vec<_>>().try_into().ok().context("the guide has other blocks than this test knows")
}

/// A block that must succeed, followed by a second run that must do no harm.
fn twice(block: String) -> String {
    format!("{block}{}", pasted_again(&block))
}

/// Runs commands in one shell on the operator's machine. Each must succeed.
fn as_operator(commands: &str) -> Result<()> {
    let network = Network::create(&MACHINES)?;
    let directory = TempDir::new()?;
    for host in MACHINES {
        let machine = directory.path().join(host.0.to_string());
        fs::create_dir(&machine)?;
        fs::write(machine.join("enter"), network.command_prefix(host).join(" "))?;
    }
    // All processes die with PID 1 of their namespace.
    let output = Command::new("unshare")
        .args(["--pid", "--kill-child", "--mount-proc", "timeout", "900", "bash", "-euc", PREPARE, "bash"])
        .arg(format!("exec 2>&1; trap 'tail -n 8 $MACHINES/*/*.log' ERR; set -E; {HELPERS}{commands}"))
        .current_dir(&directory)
        .env_clear()
        .env("PATH", std::env::var("PATH")?)
        .env("MACHINES", directory.path())
        .env("BINARIES", binary(""))
        .env("UNITS", project().join("deploy/systemd"))
        .env("STAND_IN", project().join("tests/e2e/deploy/machines.sh"))
        .output()?;
    let text = [output.stdout, output.stderr].concat();
    ensure!(output.status.success(), "a command failed:\n{}", String::from_utf8_lossy(&text));
    Ok(())
}

#[test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
fn five_commands_install_a_secure_cluster_that_survives_the_loss_of_a_machine() -> Result<()> {
    let [install, shell, update, _, trust, retire, replace, ..] = guide()?;
    ensure!(install.matches("&&").count() < 5 && !install.contains([';', '|']), "more than five commands:\n{install}");
    let retire = twice(retire);
    let replace_again = pasted_again(&replace);
    as_operator(&format!(
        r#"first=10.0.0.1
        {install}{shell}{ACCESS}{NOT_PERMITTED}
        # New tokens and certificates need no restart, and the scope admin is enough for a check.
        bazaar tokens new auditor --scope admin >token
        sed -n '/^\[\[/,$p' token >>bundles/operator/tokens.toml
        cat $MACHINES/*/*.pid >pids; cp bundles/host-2/certs/replica-2.pem old.pem
        {update}
        cat $MACHINES/*/*.pid | cmp pids
        exits 1 cmp old.pem $MACHINES/2/etc/bazaar/certs/replica-2.pem
        until bazaar check --token $(head -1 token); do sleep 0.2; done
        # Each frontend reloads the tokens in its own time, and the command can use any of them.
        until denied "lacks the scope 'trade'" workload --token $(head -1 token); do sleep 0.2; done

        # A machine that misses a change of the tokens is named, and the hosts after it can still get the change.
        sed -i s/auditor/former/ bundles/operator/tokens.toml
        echo install >$MACHINES/2/fails
        says 'hosts done: 1; not done: 2 3' bundles/deploy install
        bundles/deploy install 3
        until says 'replica 2 have different tokens' bazaar status; do sleep 0.2; done
        says ^Degraded bazaar status
        ssh 10.0.0.2 systemctl enable bazaar-backup.timer
        bundles/deploy install 2
        until says Healthy bazaar status; do sleep 0.2; done

        bazaar workload --requests 10 --clients 1 --all-stocks --records acknowledged
        cp -r bundles/operator stale
        {trust}
        {retire}
        cat $MACHINES/*/*.pid | cmp pids
        curl --fail --cacert bundles/monitor/certs/ca.pem --cert $monitor.pem --key $monitor.key \
          --remote-name https://10.0.0.2:{{8082,16026}}/metrics --remote-name https://10.0.0.1:8087/metrics
        ssh 10.0.0.2 'setpriv --reuid=bazaar --regid=bazaar --clear-groups bazaar backup - >/dev/null'
        exits 1 test -e $MACHINES/3/etc/bazaar/certs/operator.key
        says 'invalid peer certificate' bazaar members list --config stale/cluster.toml
        leader=$(bazaar members list | awk '$3 == "leader" {{ print $1 }}')
        ssh 10.0.0.$leader systemctl kill bazaar-order-raft@$leader
        bazaar buy GameStart 1
        ssh 10.0.0.$leader systemctl start bazaar-order-raft@$leader

        # The first machine has the catalog and the first frontend of the operator's bundle.
        ssh 10.0.0.1 'ip link set eth0 down; systemctl kill bazaar-order-raft@1 bazaar-catalog bazaar-frontend'
        bazaar buy GameStart 1
        ({replace}) 2>&1 | tee said
        grep 'restart is postponed' said
        exits 1 grep ^error: said
        {replace_again}
        bazaar ready --wait-s 60
        bazaar check --records acknowledged"#
    ))
}

#[test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
fn an_installation_spares_the_quorum_revives_no_token_and_keeps_the_backups() -> Result<()> {
    let [install, shell, _, refresh, ..] = guide()?;
    as_operator(&format!(
        r#"{install}{shell}
        ssh 10.0.0.1 systemctl enable bazaar-backup.timer
        cp bundles/operator/tokens.toml without
        bazaar tokens new leaked --scope trade --output json | jq -r .entry >>bundles/operator/tokens.toml
        bazaar setup
        cp -a bundles copy
        cp without bundles/operator/tokens.toml
        bundles/deploy install 2
        rm -r bundles; mv copy bundles
        says 'could revive revoked tokens' bundles/deploy install 3
        {refresh}
        bundles/deploy install
        exits 1 grep leaked $MACHINES/[123]/etc/bazaar/tokens.toml

        ssh 10.0.0.1 'systemctl kill bazaar-order-raft@1 bazaar-catalog bazaar-frontend; rm -r /etc/bazaar /var/lib/bazaar'
        rm $MACHINES/1/bazaar-backup.timer
        cat $MACHINES/[23]/*.pid >pids
        says 'the quorum needs replica 2' bundles/deploy install stock-bazaar_*.deb 2 3
        cat $MACHINES/[23]/*.pid | cmp pids
        bundles/deploy install stock-bazaar_*.deb 1
        bazaar members replace 1
        ssh 10.0.0.1 'systemctl is-enabled bazaar-backup.timer; bazaar backup - >/dev/null'"#
    ))
}

#[test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
fn a_stopped_frontend_is_reported_by_the_status_the_check_and_a_rollout() -> Result<()> {
    let [install, shell, ..] = guide()?;
    as_operator(&format!(
        r#"{install}{shell}
        healthy
        says 'agree on stocks *7 copies' bazaar check
        ssh 10.0.0.3 systemctl stop bazaar-frontend
        for flag in '' --url=https://10.0.0.2:8080; do
          bazaar status $flag | tee said
          grep ^Degraded said
          grep 'frontend-3  *down .* 10.0.0.3:8080' said
          grep '^start frontend-3' said
          exits 1 bazaar check $flag >said
          grep 'frontend https://10.0.0.3:8080 is down' said
        done
        own=$PWD/bundles/operator/certs/operator
        says 'frontend-3  *down' ssh 10.0.0.1 bazaar status --certificate $own.pem --certificate-key $own.key
        bazaar check --allow-unreachable | grep 'NOT checked: 1 of 3 frontends'
        says 'warning: frontend-3 at 10.0.0.3:8080 does not respond' bundles/deploy install 1
        bundles/deploy install 3 &>said
        exits 1 grep 'does not respond' said
        healthy"#
    ))
}

#[test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
fn three_machines_do_not_start_without_their_disks_but_accept_a_new_one() -> Result<()> {
    let [install, shell, ..] = guide()?;
    let replace = twice(block("replicas.md", "ssh -t 10.0.0.2")?);
    as_operator(&format!(
        r#"mkdir $MACHINES/{{1,2,3}}/disk
        {install}{shell}
        for n in 1 2 3; do
          ssh 10.0.0.$n systemctl kill bazaar-order-raft@$n bazaar-catalog bazaar-frontend
          mv $MACHINES/$n/{{disk,unmounted}}
          says "replica-$n is on a disk that is not mounted" ssh 10.0.0.$n systemctl start bazaar-order-raft@$n
        done
        says 'catalog is on a disk that is not mounted' ssh 10.0.0.1 systemctl start bazaar-catalog
        exits 3 bazaar init --wait-s 0

        for n in 1 2; do mv $MACHINES/$n/{{unmounted,disk}}; done
        mkdir $MACHINES/3/disk
        ssh 10.0.0.1 systemctl start bazaar-catalog
        for n in 1 2 3; do ssh 10.0.0.$n systemctl start bazaar-order-raft@$n bazaar-frontend; done
        bazaar ready --wait-s 60
        bazaar members replace 3
        healthy
        {replace}
        bazaar order 1

        ssh 10.0.0.1 sh $UNITS/../debian/postrm purge
        exits 1 grep -r 'PRIVATE KEY' $MACHINES/1/etc
        test -e $MACHINES/1/etc/bazaar/disks/replica-1"#
    ))
}

#[test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
fn a_disk_that_is_mounted_after_the_installation_must_have_the_data_and_is_required_from_then_on() -> Result<()> {
    let install = block("deploy.md", "enable --now bazaar-order-raft@")?;
    as_operator(&format!(
        r#"mkdir /etc/bazaar; cp "$UNITS"/../../config/{{cluster,stocks}}.toml /etc/bazaar
        {install}
        units=(bazaar-order-raft@{{1,2,3}} bazaar-catalog)
        refuse() {{ for unit in "${{units[@]}}"; do says "$1" systemctl start $unit; exits 1 systemctl is-active $unit; done; }}
        systemctl stop "${{units[@]}}"
        mkdir disk
        mount -n --bind disk /var/lib/bazaar
        refuse 'the disk at /var/lib/bazaar hides the data'

        umount -n /var/lib/bazaar
        cp -a /var/lib/bazaar/. disk
        mount -n --bind disk /var/lib/bazaar
        systemctl start "${{units[@]}}"
        bazaar ready --wait-s 60
        bazaar buy GameStart 1

        # The old copy is still beneath the mount point, and would sell that unit again.
        systemctl stop "${{units[@]}}"
        umount -n /var/lib/bazaar
        refuse 'not mounted; mount it at /var/lib/bazaar'

        mv /var/lib/bazaar{{,.old}}; mv disk /var/lib/bazaar; rm /etc/bazaar/disks/*
        systemctl start "${{units[@]}}"
        bazaar ready --wait-s 60
        bazaar order 2"#
    ))
}

#[test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
fn a_bind_mount_from_the_root_file_system_does_not_pass_for_the_data_disk() -> Result<()> {
    as_operator(
        r#"data=/var/lib/bazaar/catalog; mkdir -p $data
        for disk in first replacement; do
          mount -n -t tmpfs $disk $data
          "$UNITS"/check-disk catalog
          umount -n $data
        done
        mount -n -o bind,ro / $data
        exits 1 "$UNITS"/check-disk catalog 2>said
        grep -F "not mounted; unmount the bind mount $data" said"#,
    )
}

#[test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
fn a_restore_needs_consent_can_be_undone_and_survives_lost_machines() -> Result<()> {
    let [install, shell, .., restore, daily, missed, undo, survivor] = guide()?;
    let [daily, missed, undo, survivor] = [daily, missed, undo, survivor].map(twice);
    let restore = restore.trim_end();
    as_operator(&format!(
        r#"{install}{shell}
        bazaar backup orders.backup
        for key in second third; do bazaar buy GameStart 1 --key $key; done
        ask
        {restore} | tee said
        grep 'set aside 2 orders' said
        bazaar buy BoarCo 1 --key paid
        # The same command from the shell history.
        {restore}
        bazaar order --key paid

        cluster=$(grep -oP 'as cluster \K.*' said) n=$(grep -oP 'replica \K\d(?=.*newest)' said)
        {undo}
        healthy
        bazaar order --key third

        rm orders.backup; bazaar backup orders.backup
        bazaar backup $MACHINES/1/lib/bazaar/backups --keep 7
        file=$(ssh 10.0.0.1 sudo ls /var/lib/bazaar/backups)
        ask
        {daily}
        healthy

        bazaar buy BoarCo 1; rm orders.backup; bazaar backup orders.backup
        ssh 10.0.0.1 'systemctl kill bazaar-order-raft@1'
        ask
        says 'replica 1 is down' {restore}
        bazaar order --key third
        ssh 10.0.0.1 'systemctl start bazaar-order-raft@1'
        {missed}
        healthy

        cluster=$(bazaar orders --output json | jq -r .cluster_id)
        for n in 1 3; do
          ssh 10.0.0.$n "systemctl kill bazaar-order-raft@$n bazaar-catalog bazaar-frontend; rm -r /etc/bazaar /var/lib/bazaar"
        done
        {survivor}
        healthy
        bazaar order --key third"#
    ))
}

#[test]
#[cfg_attr(not(all(feature = "root", feature = "ipv6")), ignore = "needs root and IPv6")]
fn bundles_work_with_ipv6_public_addresses_and_names_that_resolve_to_loopback() -> Result<()> {
    ensure!(fs::exists("/proc/net/if_inet6")?, "this machine has no IPv6");
    let [install, shell, ..] = guide()?;
    let install = install.replace("setup 10.0.0.1 10.0.0.2 10.0.0.3", "setup host1 fd00::2=10.0.0.2 host3");
    as_operator(&format!(
        "first=fd00::1
        for n in 1 2 3 4; do ssh 10.0.0.$n ip address add fd00::$n/64 dev eth0 nodad; done
        echo fd00::1 host1 | tee -a $MACHINES/[23]/etc/hosts
        echo fd00::3 host3 | tee -a $MACHINES/[12]/etc/hosts
        {install}{shell}{ACCESS}
        exits 1 grep -e loopback -e 'private key' $MACHINES/*/*.log
        ssh 10.0.0.3 'rm /etc/bazaar/listen.environment; systemctl restart bazaar-order-raft@3'
        until grep 'host3 resolves to the loopback address 127.0.1.1' $MACHINES/3/*.log; do sleep 0.1; done"
    ))
}

#[test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
fn the_procedures_for_systemd_on_one_machine_work_before_and_after_clients_are_let_in() -> Result<()> {
    let install = block("deploy.md", "enable --now bazaar-order-raft@")?;
    let upgrade = block("operations.md", "/usr/share/bazaar/deploy install")?;
    let replace = block("replicas.md", "systemctl stop bazaar-order-raft@2")?;
    let restore = block("backup.md", "bazaar restore orders.backup")?;
    let undo = block("backup.md", "sudo bazaar recover")?;
    let afresh = block("backup.md", "sudo rm -rf")?;
    let certificates = block("deploy.md", "bazaar certs init")?;
    let token = block("deploy.md", "bazaar tokens new")?;
    let renew = block("deploy.md", "bazaar certs renew")?;
    let [replace, restore, undo, afresh, certificates, token] =
        [replace, restore, undo, afresh, certificates, token].map(twice);
    let procedures = format!(
        "{replace}
        bazaar buy GameStart 1
        ask
        {restore}
        says 'order not found' bazaar order 2
        healthy
        bazaar order 1"
    );
    as_operator(&format!(
        r#"mkdir /etc/bazaar; cp "$UNITS"/../../config/{{cluster,stocks}}.toml /etc/bazaar
        sed -i 's/^id = 2/\t&/' /etc/bazaar/cluster.toml
        {install}
        bazaar backup orders.backup
        {upgrade}
        {procedures}
        cluster=$(bazaar orders --output json | jq -r .cluster_id)
        {undo}
        bazaar order 2
        healthy

        umask 027
        {certificates}{token}
        says 'missing token' env -u BAZAAR_TOKEN bazaar sell GameStart 5000
        # The services must be able to read what root has renewed, and the backup timer the operator's key.
        {renew}{upgrade}
        bazaar ready --wait-s 60
        setpriv --reuid=bazaar --regid=bazaar --clear-groups env -iC / /usr/local/bin/bazaar backup - >/dev/null
        umask 022
        {procedures}
        {afresh}
        bazaar ready --wait-s 60
        says 'order not found' bazaar order 1"#
    ))
}
