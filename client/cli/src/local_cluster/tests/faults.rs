//! Which process gets which signal.

use std::{fs, os::unix::process::ExitStatusExt, pin::pin, task::Poll, time::Duration};

use bazaar_protocol::{
    ErrorKind,
    api::{Health, Role},
};
use futures::poll;
use rustix::process::Signal;

use super::{DOWN, Reply, Stage};
use crate::{
    api::election::now,
    local_cluster::{
        Name::{self, Catalog, Replica},
        Target, Verb, command_line,
        fault_guard::FaultGuard,
    },
    output::{exit::Exit, hint},
    testing::{in_time, member},
};

const REPLICAS: [Name; 3] = [Replica(1), Replica(2), Replica(3)];

fn isolated(id: u64) -> Health {
    Health { isolated: true, ..member(id) }
}

/// Stops all processes, and returns the other signals that they have had, sorted.
async fn faults(stage: &Stage) -> Vec<String> {
    stage.cluster.directory.stop_all(None).await.unwrap();
    let mut signals = stage.signals();
    signals.retain(|signal| !signal.ends_with("stopped"));
    signals.sort();
    signals
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn an_undo_for_the_leader_means_the_replica_that_needs_it() {
    let stage = Stage::with(&REPLICAS).await;
    let meant = async |replies: [Reply; 3]| {
        stage.reply_all(replies);
        let resolve = async |verb| stage.cluster.resolve_for(verb, Target::Leader).await.unwrap().replica().unwrap();
        [resolve(Verb::Kill).await, resolve(Verb::Resume).await, resolve(Verb::Restart).await]
    };
    let up = |id| Ok(member(id));
    assert_eq!(meant([up(1), up(2), Err(ErrorKind::Forbidden)]).await, [1, 1, 1]);
    assert_eq!(meant([up(1), Ok(isolated(2)), up(3)]).await, [1, 2, 2]);
    assert_eq!(meant([up(1), DOWN, Ok(isolated(3))]).await, [1, 2, 2]);
    assert_eq!(meant([up(1), DOWN, DOWN]).await, [1, 3, 3]);
    for (paused, down) in [(2, 3), (3, 2)] {
        let process = stage.process(Replica(paused));
        process.pause().await.unwrap();
        assert_eq!(meant([up(1), DOWN, DOWN]).await, [1, paused, down]);
        process.resume().await.unwrap();
    }
    assert_eq!(stage.cluster.resolve_for(Verb::Restart, Target::Process(Catalog)).await.unwrap(), Catalog);
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn a_running_replica_is_asked_at_its_old_address_and_a_stopped_one_at_the_configured_one() {
    let stage = Stage::with(&[Replica(2)]).await;
    let file = stage.cluster.context.config_path();
    let text = fs::read_to_string(&file).unwrap();
    let second = stage.cluster.context.cluster().unwrap().replicas.remove(1);
    let swapped = text.replace("id = 1", "id = x").replace("id = 2", "id = 1").replace("id = x", "id = 2");
    fs::write(&file, swapped).unwrap();
    let replicas = stage.cluster.replicas().unwrap();
    assert_eq!(Vec::from_iter(replicas.iter().map(|replica| replica.id)), [1, 2, 3]);
    assert_eq!([replicas[0].service(), replicas[1].service()], [&second.service; 2]);
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn the_search_for_the_leader_outlasts_an_election() {
    let stage = Stage::with(&[Catalog]).await;
    stage.reply(1, [DOWN]);
    stage.reply(3, [Ok(member(3)), Ok(Health { role: Role::Leader, ..member(3) })]);
    assert_eq!(stage.cluster.leader().await.unwrap(), 3);

    // Whatever responds at the addresses of a stopped cluster is another cluster.
    stage.process(Catalog).kill().await.unwrap();
    let leader = pin!(stage.cluster.leader());
    assert!(matches!(poll!(leader), Poll::Ready(Err(error)) if Exit::of(&error) == Exit::Unavailable));
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn a_replica_is_isolated_only_if_it_can_confirm_that() {
    let stage = Stage::with(&REPLICAS).await;
    let isolate = async |id| stage.cluster.act(Verb::Isolate, Replica(id)).await;
    stage.reply_all([Ok(Health::new(1, Role::Joining)), DOWN, Ok(isolated(3))]);
    let joining = isolate(1).await.unwrap_err().to_string();
    let status = hint::command("cluster status");
    assert_eq!(joining, format!("replica-1 takes no part in Raft, so nothing changed; see: {status}"));
    let down = isolate(2).await.unwrap_err();
    assert!(down.to_string().starts_with("replica-2 is not responding") && Exit::of(&down) == Exit::Unavailable);
    assert_eq!(isolate(3).await.unwrap().message, "replica-3 is already isolated; nothing changed");

    stage.reply(2, [Ok(member(2)), Ok(member(2)), Ok(member(2)), Ok(isolated(2))]);
    let before = now();
    let outcome = isolate(2).await.unwrap();
    assert_eq!(outcome.message, "isolated replica-2 from the other replicas");
    assert!((before..=now()).contains(&outcome.at));
    assert!(stage.cluster.overview().await.unwrap().health(2).unwrap().isolated, "it has not waited");
    assert_eq!(faults(&stage).await, ["replica-2 isolated"]);
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn an_isolation_that_is_not_confirmed_is_undone() {
    let stage = Stage::with(&[Replica(2)]).await;
    let error = in_time(stage.cluster.isolate_within(&stage.process(Replica(2)), Duration::ZERO)).await.unwrap_err();
    let status = hint::command("cluster status");
    let expected = format!("the isolation was called off: replica-2 did not respond to the signal; see: {status}");
    assert_eq!(format!("{error:#}"), expected);
    assert_eq!(faults(&stage).await, ["replica-2 healed", "replica-2 isolated"]);
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn healing_signals_only_the_replicas_that_may_be_isolated() {
    let stage = Stage::with(&[&REPLICAS[..], &[Catalog]].concat()).await;
    stage.reply(1, [DOWN]);
    let error = stage.cluster.heal().await.unwrap_err();
    assert!(error.to_string().starts_with("cannot query replica-1") && Exit::of(&error) == Exit::Unavailable);

    stage.reply(1, [Ok(member(1))]);
    stage.reply(2, std::iter::repeat_n(Ok(isolated(2)), 4).chain([Ok(member(2))]));
    for name in [Replica(3), Catalog] {
        stage.process(name).pause().await.unwrap();
    }
    let healed = stage.cluster.heal().await.unwrap();
    assert_eq!(healed.message, "reconnected replica-2\nreplica-3 is paused; it will reconnect when resumed");
    assert_eq!(healed.returned, [2]);
    assert!(!stage.cluster.overview().await.unwrap().health(2).unwrap().isolated, "it has not waited");
    assert_eq!(faults(&stage).await, ["replica-2 healed", "replica-3 healed"]);
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn only_a_stop_waits_for_the_lock_and_only_a_paused_replica_returns() {
    let stage = Stage::with(&[Replica(1), Replica(2)]).await;
    let cluster = &stage.cluster;
    let lock = cluster.directory.lock().await.unwrap();
    let mut stop = pin!(cluster.act(Verb::Stop, Replica(2)));
    assert!(poll!(&mut stop).is_pending());
    let pid = stage.process(Replica(1)).pid;
    for (verb, returned, message) in [
        (Verb::Resume, &[][..], "replica-1 is not paused; nothing changed".into()),
        (Verb::Pause, &[], format!("paused replica-1 (pid {pid})")),
        (Verb::Pause, &[], "replica-1 is already paused; nothing changed".into()),
        (Verb::Resume, &[1], format!("resumed replica-1 (pid {pid})")),
        (Verb::Kill, &[], format!("killed replica-1 (pid {pid})")),
    ] {
        let outcome = cluster.act(verb, Replica(1)).await.unwrap();
        assert_eq!((&outcome.returned[..], outcome.message), (returned, message));
    }
    assert!(cluster.controls(Replica(2)) && !cluster.controls(Replica(1)) && stage.signals().is_empty());
    lock.unlock().unwrap();
    assert_eq!(stop.await.unwrap().message, "stopped replica-2");
    assert_eq!(stage.signals(), ["replica-2 stopped"]);
    let again = cluster.act(Verb::Stop, Replica(2)).await.unwrap();
    assert_eq!(again.message, "replica-2 is not running; nothing changed");
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn an_experiment_needs_each_replica_awake() {
    let stage = Stage::with(&REPLICAS).await;
    let replicas = stage.cluster.replicas().unwrap();
    stage.cluster.must_run_all(&replicas).await.unwrap();
    stage.process(Replica(3)).pause().await.unwrap();
    let error = stage.cluster.must_run_all(&replicas).await.unwrap_err();
    let expected = format!("replica-3 is paused; resume it with: {}", hint::command("cluster resume 3"));
    assert_eq!((error.to_string(), Exit::of(&error)), (expected, Exit::Unavailable));
    stage.process(Replica(2)).kill().await.unwrap();
    let error = stage.cluster.must_run_all(&replicas).await.unwrap_err();
    let expected = format!("replica-2 is not running in {} (--data)", stage.cluster.data().display());
    assert_eq!((error.to_string(), Exit::of(&error)), (expected, Exit::Unavailable));
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn healing_reaches_the_last_process_too() {
    let stage = Stage::with(&[Replica(3)]).await;
    stage.reply(3, std::iter::repeat_n(Ok(isolated(3)), 4).chain([Ok(member(3))]));
    assert_eq!(stage.cluster.heal().await.unwrap().returned, [3]);
    assert_eq!(faults(&stage).await, ["replica-3 healed"]);
}

#[tokio::test]
async fn only_the_frontends_of_the_last_start_are_known() {
    let stage = Stage::new().await;
    stage.cluster.directory.note_frontends(2).unwrap();
    for verb in [Verb::Stop, Verb::Restart] {
        let error = stage.cluster.act(verb, Name::Frontend(3)).await.unwrap_err().to_string();
        assert!(error.starts_with("unknown frontend-3; the cluster has 2 frontends, see "), "{error}");
    }
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn the_guard_undoes_each_fault_once() {
    let stage = Stage::with(&REPLICAS).await;
    let guard = FaultGuard::new(stage.cluster.clone());
    stage.reply(2, [member(2), isolated(2), isolated(2), isolated(2), member(2)].map(Ok));
    guard.inject(2, Verb::Isolate).await.unwrap();
    assert_eq!(guard.restore(2).await.unwrap(), "reconnected replica-2");

    guard.inject(3, Verb::Pause).await.unwrap();
    // As if the pause had been interrupted before it took effect.
    stage.process(Replica(3)).resume().await.unwrap();
    assert!(guard.restore(3).await.unwrap().starts_with("resumed replica-3"));
    for id in 1..=3 {
        assert_eq!(guard.restore(id).await.unwrap(), "");
        assert!(!stage.cluster.is_paused(Replica(id)));
    }
}

/// A replica would record a pause that never happened.
#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn a_stop_sends_no_sigcont_to_a_process_that_is_awake() {
    let mut stage = Stage::new().await;
    let script = r#"trap '' TERM; trap 'echo resumed >>"$1"' CONT; echo; read line; :"#;
    let process = stage.start_script(stage.label(Replica(1)), script).await;
    let mut stop = pin!(process.stop());
    assert!(poll!(&mut stop).is_pending());
    drop(stage.children[0].stdin.take());
    stop.await.unwrap();
    assert!(stage.signals().is_empty());
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn a_process_that_does_not_stop_in_time_is_killed() {
    let mut stage = Stage::new().await;
    let process = stage.start_script(stage.label(Replica(1)), "trap '' TERM; echo; read line; :").await;
    in_time(process.stop_within(Duration::ZERO)).await.unwrap();
    let status = stage.children[0].try_wait().unwrap().expect("it still runs");
    assert_eq!(status.signal(), Some(Signal::KILL.as_raw()));
}

#[test]
fn a_hint_names_its_process_as_the_subcommand_expects_it() {
    for (verb, name, words) in [
        (Verb::Restart, Replica(3), "cluster restart 3"),
        (Verb::Resume, Name::Frontend(2), "cluster resume frontend-2"),
        (Verb::Heal, Replica(3), "cluster heal"),
    ] {
        let line = command_line(verb, name);
        assert!(line.split(" --").next().unwrap().ends_with(words), "{line}");
    }
}
