//! The subcommands of `bazaar cluster` that act on running processes.

use std::{fs, os::fd::AsFd, process::Stdio, sync::mpsc, time::SystemTime};

use bazaar_cli::api::election::now;
use bazaar_protocol::{
    ErrorKind,
    api::{Health, Role},
    status::events::{CaughtUp, EventDetails, RaftEvent},
    text::shell_word,
};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::TcpListener,
    process::Command,
};

use super::{ALL, Local};
use crate::{
    operations::scripted::{CLUSTER, members, printed},
    support::{closed_port, ended, in_time, text},
};

/// Gives replica 2 some data, and lets the leader agree that it stops.
fn allow_replacement(local: &Local) {
    fs::create_dir(local.data.join("replica-2")).unwrap();
    fs::write(local.data.join("replica-2/BAZAAR"), "").unwrap();
    let all = members([1, 2, 3].map(|id| local.scripted.voter(id)));
    local.scripted.replica(1).reply("POST /admin/members", [Ok(all)]);
}

/// The steps of membership changes that the leader was asked for.
fn changes(local: &Local) -> Vec<Value> {
    local.scripted.replica(1).posted("/admin/members").iter().map(|change| change["action"].clone()).collect()
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn a_replica_that_could_not_come_back_is_not_stopped() {
    let mut local = Local::with(&["replica-1"]).await;
    allow_replacement(&local);
    // It was started before the configuration gave it a port that is in use.
    let mut label = local.label("replica-2");
    label["listeners"].as_array_mut().unwrap().pop();
    local.start(label).await;
    for line in ["cluster restart 2", "cluster replace 2"] {
        ended(&local.run(line).await, 1, "is already in use, but replica-2 needs it for its peers listener");
    }

    local.listens("replica-9", "");
    local.start(local.label("replica-9")).await;
    ended(&local.run("cluster restart 9").await, 2, "unknown replica 9");

    let mut label = local.label("catalog");
    let peers = local.config.replicas[0].peers.to_string();
    let old = local.scripted.fake.address.to_string();
    label["config_text"] = label["config_text"].as_str().unwrap().replace(&peers, &old).into();
    local.start(label).await;
    ended(&local.run("cluster restart 1").await, 1, &format!("has moved to {peers}, but catalog still uses {old}"));

    fs::remove_file(local.data.join("run/catalog.pid")).unwrap();
    ended(&local.run("cluster restart 1").await, 1, "was deleted or moved, but its processes are still running");
    fs::remove_dir_all(local.data.join("run")).unwrap();
    ended(&local.run("cluster kill 1").await, 1, "was deleted or moved, but its processes are still running");
    assert_eq!(local.alive(), [true; 4]);
    assert!(local.data.join("replica-2/BAZAAR").exists());
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn a_frontend_is_not_stopped_for_an_address_that_this_machine_lacks() {
    let mut local = Local::with(&["frontend"]).await;
    // It is reserved for documentation.
    local.listens("frontend", &format!("public 192.0.2.1:7000\nadmin {}", local.config.frontend.admin));
    let output = local.run("cluster restart frontend").await;
    ended(&output, 1, "the public listener of frontend cannot use 192.0.2.1:7000: ");
    ended(&output, 1, "; change the address in ");
    assert_eq!(local.alive(), [true]);
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn on_a_terminal_a_fault_is_followed_by_the_command_that_undoes_it() {
    let local = Local::with(&["replica-2", "catalog"]).await;
    local.scripted.replica(1).reply("GET /admin/events", [Ok(json!([]))]);
    local.scripted.replica(2).amend("GET /health", json!({"isolated": true}));
    for (fault, verb, undo) in [
        ("isolate 2", "reconnect", "heal"),
        ("pause catalog", "resume", "resume catalog"),
        ("kill catalog", "restart", "restart catalog"),
    ] {
        let command = local.command(&format!("cluster {fault}"));
        let command = command.as_std();
        let words = [command.get_program()].into_iter().chain(command.get_args());
        let line = Vec::from_iter(words.map(|word| shell_word(word.to_str().unwrap()))).join(" ");
        let mut script = Command::new("script");
        script.args(["-qec", &line, "/dev/null"]).current_dir(local.scripted.path("")).stdin(Stdio::null());
        let output = in_time(script.kill_on_drop(true).output()).await.unwrap();
        printed(&output, 0, &format!("\n{verb} it with: "));
        printed(&output, 0, &format!("bazaar cluster {undo} "));
    }
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn a_failover_does_not_kill_the_only_voter() {
    let mut local = Local::with(&ALL).await;
    let voters = [json!({"id": 1, "service": local.scripted.replica(1).address()})];
    local.scripted.replicas.iter().for_each(|it| it.amend("GET /health", json!({"voters": voters})));
    ended(&local.run("failover").await, 1, "the cluster has only one replica; add others with ");
    assert_eq!(local.alive(), [true; 5]);
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn a_replica_that_was_started_by_hand_keeps_its_data() {
    let mut local = Local::with(&["replica-1"]).await;
    allow_replacement(&local);
    ended(&local.run("cluster replace 2").await, 1, "but 'bazaar cluster' did not start it");
    ended(&local.run("cluster reset --yes").await, 1, "nothing was stopped or deleted: replica-2 is running (pid ");
    assert!(local.alive() == [true] && local.data.join("replica-2/BAZAAR").exists());
    // Another program has its port.
    local.scripted.replica(2).set_down(true);
    let output = local.run("cluster stop 2").await;
    printed(&output, 0, "replica-2 is not running; nothing changed");
    assert!(!text(&output.stderr).contains("hint: "), "{output:?}");
    // Another local cluster has its port.
    let mut label = local.label("replica-3");
    (label["data"], label["data_inode"]) = (json!(local.data.with_file_name("other")), json!(0));
    local.start(label).await;
    printed(&local.run("cluster stop 3").await, 0, "replica-3 is not running; nothing changed");
    assert_eq!(local.alive(), [true; 2]);
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn a_suspended_replica_that_was_started_by_hand_is_not_resumed() {
    let local = Local::with(&["replica-1"]).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let file = local.scripted.path("cluster.toml");
    let moved = fs::read_to_string(&file).unwrap().replace(&local.config.replicas[1].service.to_string(), &address);
    fs::write(file, moved).unwrap();
    local.listens("replica-2", &format!("service {address}"));
    let socket = listener.as_fd().try_clone_to_owned().unwrap();
    let shell = Command::new("sh").args(["-c", "kill -STOP $$"]).stdin(socket).kill_on_drop(true).spawn().unwrap();
    let pid = shell.id().unwrap();
    assert!(waitpid(Pid::from_raw(pid.cast_signed()), WaitOptions::UNTRACED).unwrap().unwrap().1.stopped());
    // The test responds for the shell, to spare the command its timeout. By then, only the shell has the listener.
    tokio::spawn(async move {
        let mut lines = BufReader::new(listener.accept().await.unwrap().0).lines();
        drop(listener);
        while !lines.next_line().await.unwrap().unwrap().is_empty() {}
        lines.get_mut().write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await.unwrap();
    });
    let output = local.run("cluster resume 2").await;
    ended(&output, 1, &format!("replica-2 is suspended (pid {pid}), but 'bazaar cluster' did not start it"));
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn what_responds_at_the_addresses_of_a_stopped_cluster_is_its_own_only_if_it_is_a_waiting_frontend() {
    let local = Local::with(&[]).await;
    // Only the admin listener is asked, because the public one may have a certificate from another CA.
    local
        .listens("frontend", &format!("public {}\nadmin {}", local.scripted.fake.address, local.config.frontend.admin));
    local.scripted.catalog.reply("GET /readyz", [Err(ErrorKind::NoLeader)]);
    printed(&local.run("cluster stop").await, 0, &format!("no cluster is running in {}\n", local.data.display()));
    local.scripted.frontend.reply("GET /readyz", [Err(ErrorKind::NoLeader)]);
    ended(&local.run("cluster stop").await, 1, "has started (0); frontend is running (pid ");
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn a_replacement_ends_if_its_replica_exits_and_continues_once_that_is_empty() {
    let mut local = Local::with(&ALL).await;
    allow_replacement(&local);
    let mut replacing = local.command("cluster replace 2").stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(replacing.stderr.take().unwrap()).lines();
    let moved = format!("moved the old data of replica-2 to {}; ", local.data.join("replica-2.replaced-1").display());
    let mut says = async |start| while !in_time(lines.next_line()).await.unwrap().expect(start).starts_with(start) {};
    says(&moved).await;
    assert_eq!(local.alive(), [true, false, true, true, true]);
    let pid = fs::read_to_string(local.data.join("run/replica-2.pid")).unwrap();
    kill_process(Pid::from_raw(pid.trim().parse().unwrap()).unwrap(), Signal::KILL).unwrap();
    says("error: replica-2 did not start").await;
    assert_eq!(in_time(replacing.wait()).await.unwrap().code(), Some(1));
    assert_eq!(changes(&local), ["check_stop"]);
    assert_eq!(local.scripted.replica(1).posted("/admin/members")[0]["id"], 2);

    local.start(local.label("replica-2")).await;
    local.scripted.wipe(2);
    local.scripted.replica(1).reply("POST /admin/members", [Err(ErrorKind::MembershipConflict)]);
    ended(&local.run("cluster replace 2").await, 5, "membership_conflict");
    assert_eq!(changes(&local), ["check_stop", "add"]);
    assert!(local.alive()[5] && !local.data.join("replica-2.replaced-2").exists());
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn only_a_member_is_replaced_and_it_needs_no_data_directory() {
    let mut local = Local::with(&ALL).await;
    let leader = local.scripted.replica(1).clone();
    let all = members([1, 2, 3].map(|id| local.scripted.voter(id)));
    leader.reply("GET /admin/members", [Ok(members([1, 3].map(|id| local.scripted.voter(id))))]);
    ended(&local.run("cluster replace 2").await, 5, "error: replica 2 is not a member; see ");
    assert!(local.alive() == [true; 5] && changes(&local).is_empty());

    leader.reply("GET /admin/members", [Ok(all.clone())]);
    leader.reply("POST /admin/members", [Ok(all), Err(ErrorKind::MembershipConflict)]);
    let second = local.scripted.replica(2).clone();
    leader.on("POST /admin/members", move |_| {
        second.amend("GET /health", json!({"role": "joining"}));
        second.amend("GET /admin/bootstrap", json!({"incarnation": 8}));
    });
    let output = local.run("cluster replace 2").await;
    ended(&output, 5, "membership_conflict");
    assert_eq!(changes(&local), ["check_stop", "add"]);
    assert!(!local.alive()[1] && !text(&output.stderr).contains("moved the old data"), "{output:?}");
}

/// Otherwise two commands could each count on the replica that the other one empties.
#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn a_replacement_keeps_other_commands_out_while_it_asks_whether_its_replica_may_stop() {
    let local = Local::with(&ALL).await;
    let leader = local.scripted.replica(1);
    leader.reply("POST /admin/members", [Err(ErrorKind::MembershipConflict)]);
    let lock = fs::File::open(local.data.join("run/lock")).unwrap();
    let (report, is_locked) = mpsc::channel();
    leader.on("POST /admin/members", move |_| {
        report.send(matches!(lock.try_lock_shared(), Err(fs::TryLockError::WouldBlock))).unwrap();
    });
    ended(&local.run("cluster replace 2").await, 5, "membership_conflict");
    assert_eq!(changes(&local), ["check_stop"]);
    assert_eq!(is_locked.try_recv(), Ok(true));
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn compacting_skips_replicas_without_a_log_and_reports_the_successes_beside_a_failure() {
    let local = Local::with(&["catalog"]).await;
    let [first, second, third] = &local.scripted.replicas;
    first.reply("POST /admin/snapshot", [Ok(json!({"started": true, "purged": 17}))]);
    local.scripted.wipe(2);
    third.set_down(true);
    let lines = "replica-1 replaced its log up to entry 17 with a snapshot\nreplica-2 has no log; nothing changed\n";
    let output = local.run("cluster compact").await;
    assert_eq!((output.status.code(), text(&output.stdout).as_str()), (Some(0), lines));
    assert!(!text(&output.stderr).contains("replica-1"), "{output:?}");

    third.set_down(false);
    third.reply("POST /admin/snapshot", [Err(ErrorKind::Forbidden)]);
    ended(&local.run("cluster compact").await, 5, &format!("{lines}error: replica-3: not permitted"));
    assert!(second.posted("/admin/snapshot").is_empty());

    first.reply("POST /admin/snapshot", [Err(ErrorKind::NoLeader)]);
    third.set_down(true);
    ended(&local.run("cluster compact").await, 3, "start replica-3 with: ");
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn compacting_skips_a_paused_replica() {
    let local = Local::with(&ALL).await;
    local.scripted.replica(1).reply("GET /admin/events", [Ok(json!([]))]);
    for replica in &local.scripted.replicas {
        replica.reply("POST /admin/snapshot", [Ok(json!({"started": true, "purged": 17}))]);
    }
    printed(&local.run("cluster pause 2").await, 0, "paused replica-2");
    let output = local.run("cluster compact").await;
    let lines = [1, 3].map(|id| format!("replica-{id} replaced its log up to entry 17 with a snapshot\n"));
    assert_eq!((output.status.code(), text(&output.stdout)), (Some(0), lines.concat()));
    // A real replica would not respond until it is resumed.
    assert!(local.scripted.replica(2).posted("/admin/snapshot").is_empty());
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn killing_the_last_process_asks_nobody_about_an_election() {
    let local = Local::with(&["replica-1"]).await;
    let expected = format!("killed replica-1 (pid {})\n", local.children[0].id().unwrap());
    assert_eq!(text(&local.run("cluster kill 1").await.stdout), expected);
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn healing_lists_the_catch_ups_of_all_replicas_in_the_order_of_time() {
    let local = Local::with(&ALL).await;
    // Only events after the start of the command count.
    let later = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() * 1_000 + 3_600_000;
    for (id, at) in [(2, later + 10), (3, later)] {
        let health = Health { cluster_id: CLUSTER.parse().ok(), ..Health::new(id, Role::Follower) };
        let isolated = json!(Health { isolated: true, ..health.clone() });
        let replica = local.scripted.replica(id as usize);
        replica.reply("GET /health", [isolated.clone(), isolated, json!(health)].map(Ok));
        let event =
            |details: EventDetails| json!({"unix_ms": at, "term": 5, "kind": "", "what": "", "details": details});
        let result = CaughtUp { leader: 1, by_snapshot: false, entries: 0, index: 0, took_ms: 0 };
        let events = [EventDetails::Healed, EventDetails::CaughtUp { result }].map(event);
        replica.reply("GET /admin/events", [Ok(json!(events))]);
    }
    let before = now();
    let output = local.run("cluster heal").await;
    printed(&output, 0, "reconnected replica-2\nreconnected replica-3\n");
    let stdout = text(&output.stdout);
    let [second, third] = [2, 3].map(|id| stdout.find(&format!("replica {id} was already up to date")));
    assert!(third.is_some() && third < second, "{stdout}");
    let last_ms = stdout.lines().last().unwrap().split_whitespace().next().unwrap().parse().unwrap();
    assert_counts_from_the_command(last_ms, later + 10, before);
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn a_fault_lists_the_steps_of_the_election_that_follows_it() {
    let local = Local::with(&["replica-2", "catalog"]).await;
    let before = now();
    let later = before as u64 + 3_600_000;
    let elected = [(1, 3), (2, 4), (later, 5)].map(|(at, term)| RaftEvent::new(at, term, EventDetails::Elected));
    let events = [&elected[..], &[RaftEvent::new(later + 40, 5, EventDetails::Ready)]].concat();
    local.scripted.replica(1).reply("GET /admin/events", [Ok(json!(events))]);
    let output = local.run("cluster kill 2 --output json").await;
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let [elected, ready] = &report["steps"].as_array().unwrap()[..] else { panic!("{report}") };
    assert_eq!(elected["what"], "replica 1 was elected, and leads term 5");
    assert_counts_from_the_command(ready["after_ms"].as_u64().unwrap(), later + 40, before);
}

/// Asserts that a step at the time `at` is `after_ms` after some moment of a command that was started after `before`.
#[track_caller]
fn assert_counts_from_the_command(after_ms: u64, at: u64, before: f64) {
    let origin = at as f64 - after_ms as f64;
    assert!((before.floor()..=now().ceil()).contains(&origin), "{after_ms} ms");
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn the_status_has_each_pid_and_says_which_process_is_paused_or_was_started_by_hand() {
    let local = Local::with(&ALL[..4]).await;
    local.scripted.replica(1).reply("GET /admin/events", [Ok(json!([]))]);
    printed(&local.run("cluster pause 2").await, 0, "paused replica-2");
    // The frontend's port belongs to the process of this test.
    let pids = Vec::from_iter(local.children.iter().map(|child| child.id().unwrap()).chain([std::process::id()]));
    let process =
        |(name, pid)| json!({"name": name, "pid": pid, "paused": name == "replica-2", "by_hand": name == "frontend"});
    let output = local.run("cluster status --output json").await;
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(report["processes"], Value::from_iter(ALL.into_iter().zip(&pids).map(process)));
    assert_eq!(report["cluster"]["silent"], json!(["replica-2"]));

    let table = local.scripted.plain(&local.run("cluster status").await.stdout);
    let start =
        format!("PROCESS STATE TERM COMMIT ORDERS ADDRESS PID\nreplica-1 leader 5 0 0 <replica-1> {}\n", pids[0]);
    assert!(table.starts_with(&start) && table.contains(&format!("<frontend> {} (by hand)\n", pids[4])), "{table}");
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn the_status_misses_its_own_frontend_even_if_the_replicas_know_another() {
    let local = Local::with(&ALL[..4]).await;
    let (_reserved, closed) = closed_port().await;
    local.listens("frontend", &format!("public {closed}\nadmin {}", local.config.frontend.admin));
    let link = json!({"address": local.scripted.fake.address, "state": "up", "known_ms": 9_000});
    local.scripted.replicas.iter().for_each(|it| it.amend("GET /health", json!({"frontends": [link]})));
    printed(&local.run("cluster status").await, 0, "start frontend with: ");
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn the_status_does_not_offer_to_start_a_frontend_that_the_local_cluster_lacks() {
    let local = Local::with(&ALL).await;
    let (_reserved, closed) = closed_port().await;
    let output = local.run(&format!("status --frontend http://{closed}")).await;
    printed(&output, 0, "start frontend-2 by hand, or check the URL: the local cluster has no such frontend");
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn the_hints_of_the_status_name_the_data_directory_unless_it_is_the_default() {
    for is_default in [true, false] {
        let mut local = Local::with(&[]).await;
        if !is_default {
            let other = local.data.with_file_name("other");
            fs::rename(&local.data, &other).unwrap();
            local.data = other;
        }
        local.start(local.label("replica-1")).await;
        local.scripted.replica(3).set_down(true);
        let output = local.run("status").await;
        printed(&output, 0, "start replica-3 with: ");
        assert_eq!(text(&output.stdout).contains(&format!("--data {}", local.data.display())), !is_default);
    }
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn a_cluster_without_tls_ignores_the_credentials_of_another_in_the_shell() {
    let local = Local::with(&ALL).await;
    let output = in_time(local.command("cluster status").env("BAZAAR_CA", "other.pem").output()).await.unwrap();
    printed(&output, 0, "replica 1 leads");
}

#[tokio::test]
async fn a_cluster_with_tls_takes_its_credentials_from_the_flags_before_the_configuration() {
    let local = Local::with(&[]).await;
    let file = local.scripted.path("cluster.toml");
    let tls = "\n[tls]\nca = 'configured.pem'\ncertificate = 'c.pem'\nkey = 'c.key'\n";
    fs::write(&file, fs::read_to_string(&file).unwrap() + tls).unwrap();
    // None of the files exists, so the error names the one that the command has chosen.
    for (line, code, reason) in [
        ("cluster status", 1, "configured.pem"),
        ("cluster status --ca own.pem", 1, "own.pem"),
        ("cluster status --certificate own.pem", 2, "--certificate and --certificate-key must be given together"),
    ] {
        ended(&local.run(line).await, code, reason);
    }
}
