//! Runs the frontend's binary against the fakes.

use std::fs;

use tempfile::TempDir;

use super::*;

/// Starts a frontend in its own process, and waits until it is ready. It logs to the file `log` in the directory,
/// and is killed when the test ends.
pub(crate) async fn process(settings: &str, flags: &str) -> (Bazaar, TempDir) {
    let (text, shared) = start_fakes(&format!("health_check_interval_ms = 20\n{settings}"), 400).await;
    let directory = TempDir::new().unwrap();
    fs::write(directory.path().join("cluster.toml"), &text).unwrap();
    let client = bazaar_runtime::security::tls::http_client().build().unwrap();
    let config = Arc::new(ClusterConfig::parse(&text).unwrap());
    // Another test can take one of the ports before the process binds it. The process then exits.
    let attempt = async || {
        let [public, internal, admin] = [bind().await, bind().await, bind().await].map(|it| it.local_addr().unwrap());
        let flags = format!("--config cluster.toml --public {public} --internal {internal} --admin {admin} {flags}");
        let mut child = tokio::process::Command::new(env!("CARGO_BIN_EXE_bazaar-frontend"))
            .current_dir(&directory)
            .args(flags.split_whitespace())
            .env_remove("RUST_LOG")
            .stderr(fs::File::create(directory.path().join("log")).unwrap())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let frontend = tokio::spawn(async move { anyhow::bail!("the frontend has ended: {}", child.wait().await?) });
        let has_ended_or_started = async || (frontend.is_finished() || shared.world().renewals > 0).then_some(());
        wait_until("the frontend asks for a lease", has_ended_or_started).await.unwrap();
        (!frontend.is_finished()).then_some((frontend, public, internal, admin))
    };
    let (frontend, public, internal, admin) = wait_until("the frontend starts", attempt).await.unwrap();
    let bazaar =
        Bazaar { shared, public, internal, admin, client, shutdown: CancellationToken::new(), frontend, config };
    let is_ready = async || {
        let response = bazaar.client.get(format!("http://{public}/readyz?trading=true")).send().await.unwrap();
        response.status().is_success().then_some(())
    };
    wait_until("the frontend is ready", is_ready).await.unwrap();
    (bazaar, directory)
}
