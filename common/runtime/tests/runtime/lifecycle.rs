//! How a server starts, restarts and exits. The test binary plays the server, in a child process.

use std::{
    env, fs,
    num::NonZeroUsize,
    os::unix::{
        fs::MetadataExt,
        process::{CommandExt, ExitStatusExt},
    },
    path::Path,
    process::{Command, ExitCode},
    time::Duration,
};

use anyhow::{Result, bail};
use bazaar_protocol::{
    Address,
    config::{AuthConfig, ClusterConfig},
};
use bazaar_runtime::{
    Auth, CommonArgs, Shown,
    backup::overdue,
    process::{
        open_files, output,
        start::{LABEL_VARIABLE, Replaced, main_with, restart_note, restart_now},
        supervise::AbortOnPanic,
    },
    security::tls::Identity,
    storage::{
        anchor,
        data_dir::{LOCK, MARKER},
    },
    telemetry::request_log::is_slow,
};
use clap::Parser;
use rlimit::Resource;
use rustix::io::Errno;
use signal_hook::{
    consts::{SIGABRT, SIGHUP, SIGINT, SIGTERM},
    low_level::raise,
};
use tempfile::TempDir;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio_util::sync::CancellationToken;

use crate::testing::{alone, child, is_child, logged};

const REPLICA: &str = "[[replica]]\nid = 1\nservice = 'h:1'\npeers = 'h:2'\nadmin = 'h:3'\n";

#[derive(Parser)]
struct Arguments {
    #[command(flatten)]
    common: CommonArgs,
}

/// Which row of its test a child runs.
fn case() -> String {
    env::var("CASE").unwrap_or_default()
}

/// In a child, runs the server and never returns. Its settings come from the environment.
pub(crate) fn define_server(run: impl AsyncFnOnce(CancellationToken) -> Result<()>) {
    if is_child() {
        anchor::leave_after_restart();
        let common = Arguments::parse_from(["server", "--config", "cluster.toml"]).common;
        let threads = env::var("THREADS").map_or(NonZeroUsize::MIN, |threads| threads.parse().unwrap());
        main_with(&common, threads, async |shutdown| run(shutdown).await);
    }
}

/// Runs the test's server in an empty directory. Returns its exit code and its log.
pub(crate) fn run_server(variables: &[(&str, &str)]) -> (i32, String) {
    let directory = TempDir::new().unwrap();
    ending_of(child(directory.path()).envs(variables.iter().copied()))
}

/// As in a shell, a signal gives the code 128 plus its number.
fn ending_of(command: &mut Command) -> (i32, String) {
    let output = command.output().unwrap();
    let code = output.status.code().unwrap_or_else(|| 128 + output.status.signal().unwrap());
    (code, String::from_utf8(output.stderr).unwrap())
}

fn replaced() -> anyhow::Error {
    Replaced { successor: "restored-b".parse().unwrap() }.into()
}

#[test]
fn a_signal_asks_a_server_to_stop_and_one_of_a_local_cluster_outlives_its_terminal() {
    define_server(async |shutdown| {
        raise(SIGHUP)?;
        raise(case().parse()?)?;
        Ok(tokio::time::timeout(Duration::from_secs(60), shutdown.cancelled()).await?)
    });
    for signal in [SIGTERM, SIGINT] {
        let (code, log) = run_server(&[("CASE", &signal.to_string()), (LABEL_VARIABLE, "catalog")]);
        assert!(code == 0 && log.ends_with(": stopping\n"), "{code}: {log}");
        assert!(!log.contains('\x1b'), "only a terminal gets colors: {log:?}");
    }
}

#[test]
fn a_replaced_server_restarts_unless_it_is_stopping_and_any_other_error_ends_it() {
    define_server(async |shutdown| {
        if fs::create_dir("has run").is_err() {
            bail!("the second run has the note {:?}", restart_note());
        }
        if case().contains("stopping") {
            shutdown.cancel();
        }
        Err(if case().contains("replaced") { replaced() } else { anyhow::anyhow!("two\nlines").context("it failed") })
    });
    assert_eq!(run_server(&[("CASE", "stopping")]), (1, "error: it failed: two lines\n".into()));
    assert_eq!(run_server(&[("CASE", "replaced while stopping")]), (0, String::new()));
    let (code, log) = run_server(&[("CASE", "replaced")]);
    let end = "restored cluster restored-b; restarting\nerror: the second run has the note None\n";
    assert!(code == 1 && log.ends_with(end), "{code}: {log}");
}

#[test]
fn a_restart_finds_its_binary_its_note_and_the_directory_of_the_first_start() {
    define_server(async |_| {
        if let Some(note) = restart_note() {
            bail!("{note}, and sees its data: {}", Path::new("data").is_dir());
        }
        anchor::enter(Path::new("data"))?;
        Err(restart_now("it has restarted").into())
    });
    for name in ["bin/server", "server"] {
        let directory = TempDir::new().unwrap();
        let bin = directory.path().join("bin");
        fs::create_dir(&bin).unwrap();
        std::os::unix::fs::symlink(env::current_exe().unwrap(), bin.join("server")).unwrap();
        let ending = ending_of(child(directory.path()).arg0(name).env("PATH", bin));
        assert_eq!(ending, (1, "error: it has restarted, and sees its data: true\n".into()), "{name}");
    }
}

#[test]
fn the_settings_for_logs_threads_and_empty_variables_take_effect() {
    define_server(async |_| {
        let runtime = Handle::current();
        tracing::info!("filtered out");
        tracing::warn!(
            threads = runtime.metrics().num_workers(),
            is_single = runtime.runtime_flavor() == RuntimeFlavor::CurrentThread,
            is_slow = is_slow(Duration::from_millis(5)),
            has_variable = env::var_os("OTEL_SERVICE_NAME").is_some(),
        );
        Ok(())
    });
    for (threads, slow_ms, name, expected) in
        [("1", "5", "", "1 true true false"), ("3", "6", "a", "3 false false true")]
    {
        let (code, log) = run_server(&[
            ("BAZAAR_LOG_FORMAT", "json"),
            ("RUST_LOG", "warn"),
            ("THREADS", threads),
            ("BAZAAR_SLOW_REQUEST_MS", slow_ms),
            ("OTEL_SERVICE_NAME", name),
        ]);
        let line: serde_json::Value = serde_json::from_str(&log).expect(&log);
        let found = ["threads", "is_single", "is_slow", "has_variable"].map(|field| line[field].to_string());
        assert_eq!((code, found.join(" ").as_str()), (0, expected));
    }
}

#[test]
fn in_the_journal_each_line_of_a_message_has_its_priority() {
    define_server(async |_| {
        tracing::warn!("first\nsecond");
        tracing::info!(target: "bazaar_test", "usual");
        tracing::debug!(target: "bazaar_test", "detailed");
        bail!("last")
    });
    let directory = TempDir::new().unwrap();
    let path = directory.path().join("journal");
    let journal = fs::File::create(&path).unwrap();
    let stream = journal.metadata().map(|file| format!("{}:{}", file.dev(), file.ino())).unwrap();
    child(directory.path())
        .env("JOURNAL_STREAM", stream)
        .env("RUST_LOG", "bazaar_test=debug")
        .stderr(journal)
        .output()
        .unwrap();
    let log = fs::read_to_string(path).unwrap();
    let expected =
        [("<4>", " first"), ("<4>second", ""), ("<6>", " usual"), ("<7>", " detailed"), ("<3>error: last", "")];
    assert_eq!(log.lines().count(), expected.len(), "{log}");
    for (line, (start, end)) in log.lines().zip(expected) {
        assert!(line.starts_with(start) && line.ends_with(end), "{log}");
    }
}

#[test]
fn a_panic_reaches_the_log_and_aborts_the_process_if_it_leaves_a_partial_update() {
    define_server(async |_| {
        Resource::CORE.set(0, 0)?;
        drop(AbortOnPanic);
        let _guard = if case() == "guarded" { Some(AbortOnPanic) } else { None };
        panic!("for the test")
    });
    for (case, expected) in [("guarded", 128 + SIGABRT), ("", 101)] {
        let (code, log) = run_server(&[("CASE", case)]);
        assert!(code == expected && log.contains(" ERROR ") && log.contains("for the test"), "{code}: {log}");
    }
}

#[test]
fn a_server_raises_its_open_file_limit_and_does_not_start_if_that_stays_too_low() {
    if is_child() {
        Resource::NOFILE.set(100, case().parse().unwrap()).unwrap();
    }
    define_server(async |_| bail!("half of the limit is {}", open_files::percent(50)));
    assert_eq!(run_server(&[("CASE", "192")]), (1, "error: half of the limit is 96\n".into()));
    let (code, log) = run_server(&[("CASE", "191")]);
    assert!(code == 1 && log.contains("the open file limit is 191, but at least 192 are needed"), "{code}: {log}");
}

#[test]
fn a_server_exits_when_the_path_of_its_data_directory_leads_elsewhere() {
    define_server(async |_| {
        let data = anchor::enter(Path::new("data"))?;
        assert_eq!(data.join("raft").shown(), "data/raft");
        // None of this is a reason to exit.
        anchor::exit_if_displaced();
        for file in [MARKER, LOCK] {
            fs::write(file, "")?;
        }
        anchor::exit_if_displaced();
        fs::remove_file(LOCK)?;
        anchor::exit_if_displaced();
        tracing::info!("still running");

        match case().as_str() {
            "was emptied" => fs::remove_file(MARKER)?,
            _ => fs::rename("../data", "../moved")?,
        }
        match case().as_str() {
            "was replaced by another directory" => fs::create_dir("../data")?,
            "has an unclear error" => {
                std::os::unix::fs::symlink("data", "../data")?;
                anchor::exit_if_displaced();
                return Ok(());
            }
            _ => {}
        }
        tokio::time::sleep(Duration::from_secs(60)).await;
        bail!("nothing watches the directory")
    });
    for case in ["was emptied", "disappeared", "was replaced by another directory"] {
        let (code, log) = run_server(&[("CASE", case)]);
        let end = format!("still running\nerror: the data directory data {case} while in use; ");
        assert!(code == 1 && log.contains(&end), "{code}: {log}");
    }
    assert_eq!(run_server(&[("CASE", "has an unclear error")]).0, 0);
}

#[test]
fn the_periodic_tasks_of_an_idle_server_sleep_between_their_turns() {
    define_server(async |_| {
        let data = anchor::enter(Path::new("data"))?;
        fs::write("tokens.toml", "")?;
        let _auth = Auth::load(Some(&AuthConfig { tokens: "tokens.toml".into(), anonymous_reads: false }))?;
        let start = std::time::Instant::now();
        let _ = tokio::time::timeout(Duration::from_millis(100), overdue::watch(&data)).await;
        // A slow machine makes this take longer, but cannot add wake-ups beyond those of the timers.
        let wakeups = Handle::current().metrics().worker_park_count(0);
        anyhow::ensure!(u128::from(wakeups) < 30 + start.elapsed().as_millis() / 20, "{wakeups} wake-ups");
        Ok(())
    });
    let (code, log) = run_server(&[]);
    assert_eq!(code, 0, "{log}");
}

#[test]
fn the_files_of_a_configuration_become_absolute_and_tokens_need_tls() {
    alone(async || {
        fs::create_dir("etc").unwrap();
        let load = |text: &str| {
            fs::write("etc/cluster.toml", format!("{text}{REPLICA}")).unwrap();
            Arguments::parse_from(["server", "--config", "etc/cluster.toml", "--tokens", "t"]).common.load_config()
        };
        let config = load("[tls]\nca = 'a'\ncertificate = 'c'\nkey = 'k'\n").unwrap();
        let expected = ["etc/a", "t"].map(|file| env::current_dir().unwrap().join(file).display().to_string());
        assert_eq!([config.tls.unwrap().ca, config.auth.unwrap().tokens], expected);
        assert!(load("").unwrap_err().to_string().starts_with("tokens need TLS"));
    });
}

#[test]
fn a_check_finds_what_would_stop_a_start_and_both_warn_of_a_name_for_loopback() {
    alone(async || {
        let config = |text: &str| ClusterConfig::parse(&format!("{text}{REPLICA}")).unwrap();
        let check = |text, host| {
            let listeners = [("public", Address::new(host, 80))];
            bazaar_runtime::check(Identity::Frontend, &config(text), &listeners).map_err(|error| error.to_string())
        };
        assert_eq!(check("[auth]\ntokens = 'missing'\n", "127.0.0.1").unwrap_err(), "cannot load the tokens");
        assert!(check("", "0.0.0.0").unwrap_err().contains("cannot listen on 0.0.0.0:80 without TLS"));

        // This is no IP address to us, but the system resolves it without DNS.
        let name = "127.1";
        check("", name).unwrap();
        bazaar_runtime::bind(&Address::new(name, 0), "the public listener", &config("")).await.unwrap();
        let is_warning = |line: &String| line.starts_with("WARN other machines cannot reach the public listener");
        assert_eq!(Vec::from_iter(logged().iter().map(is_warning)), [true, true]);
    });
}

#[test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs /dev/full")]
fn output_that_cannot_be_written_turns_only_a_success_into_a_failure() {
    alone(async || {
        let stdout = rustix::io::dup(std::io::stdout()).unwrap();
        rustix::stdio::dup2_stdout(fs::File::options().write(true).open("/dev/full").unwrap()).unwrap();
        let is_printed = output::print_line("lost");
        rustix::stdio::dup2_stdout(stdout).unwrap();
        assert!(!is_printed);
        assert_eq!([0, 3].map(|code| output::finish(code.into())), [ExitCode::FAILURE, 3.into()]);
    });
}

#[tokio::test]
async fn a_listener_whose_port_is_taken_is_named_with_its_address() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port();
    let config = ClusterConfig::parse(REPLICA).unwrap();
    let error =
        bazaar_runtime::bind(&Address::new("127.0.0.1", port), "the admin listener", &config).await.unwrap_err();
    let expected = format!("the admin listener cannot listen on 127.0.0.1:{port}: port {port} is in use by another");
    assert!(error.to_string().starts_with(&expected), "{error}");
}

#[test]
fn a_listener_that_fails_for_another_reason_is_named_with_that_reason() {
    alone(async || {
        let config = ClusterConfig::parse(REPLICA).unwrap();
        let (soft, hard) = Resource::NOFILE.get().unwrap();
        Resource::NOFILE.set(0, hard).unwrap();
        let result = bazaar_runtime::bind(&Address::new("127.0.0.1", 0), "the admin listener", &config).await;
        Resource::NOFILE.set(soft, hard).unwrap();
        let error = result.unwrap_err();
        assert_eq!(error.to_string(), "the admin listener cannot listen on 127.0.0.1:0");
        assert_eq!(error.downcast_ref().and_then(Errno::from_io_error), Some(Errno::MFILE));
    });
}
