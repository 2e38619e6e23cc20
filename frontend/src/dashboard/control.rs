//! `POST /ui/control`: kills, pauses, isolates and restarts the processes of a local cluster. The route exists only in a
//! *playground*: a frontend that `bazaar cluster` has started on a loopback address.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Stdio,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use axum::{
    extract::State,
    http::{HeaderMap, HeaderName},
    response::{IntoResponse, Response},
};
use bazaar_protocol::{ErrorKind, api::Data};
use bazaar_runtime::{
    ApiFailure, Json, JsonResponse,
    security::cross_site::{is_for_loopback, is_same_origin},
};
use serde::{Deserialize, Serialize};
use subtle::ConstantTimeEq;
use sysinfo::{ProcessRefreshKind, ProcessStatus, ProcessesToUpdate, System};
use tokio::{process::Command, sync::Mutex, time::timeout};

use super::Ui;

const CONTROL_BODY_BYTES_MAX: usize = 1_024;
/// File with the token, in the cluster's data directory.
const TOKEN_FILE: &str = "playground-token";
/// Shorter tokens are rejected because they could be guessed.
const TOKEN_BYTES_MIN: usize = 32;
/// The timeout for a command. It is long because a restart waits until the process is ready.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(70);
const TOKEN_HEADER: HeaderName = HeaderName::from_static("x-playground-token");

/// A local cluster whose processes can be killed from the dashboard.
#[derive(Debug, Clone)]
pub struct Playground {
    /// The `bazaar` binary.
    program: PathBuf,
    data: PathBuf,
    config: PathBuf,
    token: String,
}

impl Playground {
    /// Describes the local cluster with the data directory `data` and the configuration file `config`, and reads its
    /// playground token. `program` is the path of `bazaar`. Fails if the token is missing or too short.
    pub fn open(program: &Path, data: &Path, config: &Path) -> Result<Self> {
        let file = data.join(TOKEN_FILE);
        let token = fs::read_to_string(&file)
            .with_context(|| format!("cannot read the playground token {}", file.display()))?;
        let token = token.trim().to_owned();
        ensure!(
            token.len() >= TOKEN_BYTES_MIN,
            "the playground token {} is shorter than {TOKEN_BYTES_MIN} characters",
            file.display()
        );
        // Do not resolve symbolic links: relative paths in the file start at the directory that was given.
        let config = std::path::absolute(config).with_context(|| format!("invalid path {}", config.display()))?;
        Ok(Self { program: program.to_owned(), data: data.to_owned(), config, token })
    }

    /// Builds the command `bazaar cluster VERB NAME` for a button of the dashboard.
    fn command(&self, verb: Verb, name: &str) -> Command {
        let mut command = Command::new(&self.program);
        command.args(["cluster", verb.as_str()]);
        if verb.takes_process() {
            command.arg(name);
        }
        command.arg("--data").arg(&self.data).arg("--config").arg(&self.config);
        command.stdin(Stdio::null());
        command
    }
}

/// Runs the commands of the dashboard's buttons.
#[derive(Debug)]
pub(crate) struct Control {
    playground: Playground,
    /// Allows one command at a time. The task that waits for the command holds the lock, because the command continues
    /// if the browser disconnects.
    running: Arc<Mutex<()>>,
}

/// What a button does. Each is a subcommand of `bazaar cluster`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Verb {
    Kill,
    Pause,
    Resume,
    Restart,
    Isolate,
    Heal,
    Compact,
}

impl Verb {
    /// Whether the command acts on one process. The others act on the whole cluster.
    fn takes_process(self) -> bool {
        !matches!(self, Self::Heal | Self::Compact)
    }

    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Kill => "kill",
            Self::Pause => "pause",
            Self::Resume => "resume",
            Self::Restart => "restart",
            Self::Isolate => "isolate",
            Self::Heal => "heal",
            Self::Compact => "compact",
        }
    }
}

/// The state of a process of the local cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProcessState {
    Running,
    Paused,
    Gone,
}

impl ProcessState {
    /// The commands that make sense in this state.
    pub(crate) fn verbs(self) -> &'static [Verb] {
        match self {
            Self::Running => &[Verb::Kill, Verb::Pause, Verb::Restart],
            Self::Paused => &[Verb::Kill, Verb::Resume, Verb::Restart],
            Self::Gone => &[Verb::Restart],
        }
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ControlBody {
    /// Without one, the request only checks the token.
    verb: Option<Verb>,
    #[serde(default)]
    name: String,
}

#[derive(Serialize)]
struct CommandOutput {
    output: String,
}

/// Handles `POST /ui/control`: checks the playground token, and runs the command in a body such as
/// `{"verb": "kill", "name": "2"}`.
pub(super) async fn control(
    State(ui): State<Arc<Ui>>,
    headers: HeaderMap,
    body: Result<Json<ControlBody, CONTROL_BODY_BYTES_MAX>, ApiFailure>,
) -> Response {
    let Some(control) = &ui.control else {
        return forbidden("controls require a local cluster");
    };
    if let Err(reason) = authorize(&headers, &control.playground.token) {
        return forbidden(reason);
    }
    match body {
        Err(failure) => failure.into_response(),
        Ok(Json(body)) => control.run(body).await.unwrap_or_else(IntoResponse::into_response),
    }
}

fn forbidden(reason: &str) -> Response {
    ApiFailure::new(ErrorKind::Forbidden, reason).into_response()
}

/// Checks that a request has the playground token and comes from a page of this listener on this machine, to prevent
/// CSRF. Returns the reason if not.
fn authorize(headers: &HeaderMap, token: &str) -> Result<(), &'static str> {
    if !is_for_loopback(headers) {
        return Err("only browsers on this machine can send commands");
    }
    if !is_same_origin(headers) {
        return Err("cross-site requests are not allowed");
    }
    // In constant time, so that the token cannot be guessed byte by byte.
    if !headers.get(TOKEN_HEADER).is_some_and(|given| given.as_bytes().ct_eq(token.as_bytes()).into()) {
        return Err("missing or invalid token; open the address that 'bazaar cluster start' printed");
    }
    Ok(())
}

/// Whether `name` is a replica number or `catalog`. Anything else could be parsed as a flag of `bazaar`, which itself
/// checks that the process exists.
fn is_process(name: &str) -> bool {
    name == "catalog" || ((1..=2).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_digit()))
}

impl Control {
    pub(crate) fn new(playground: Playground) -> Self {
        Self { playground, running: Arc::default() }
    }

    /// Returns the state of a process such as `replica-2` or `catalog`. It asks the operating system, because over the
    /// network a paused process looks like a slow one.
    pub(crate) fn state(&self, process: &str) -> ProcessState {
        // Read the process id from its file, and look up that process. `None` means that there is no such process.
        let status = || {
            let pid = fs::read_to_string(self.playground.data.join(format!("run/{process}.pid")))
                .ok()?
                .trim()
                .parse()
                .ok()?;
            let mut system = System::new().ok()?;
            let details = ProcessRefreshKind::nothing().without_tasks();
            let forgets_exited = true;
            system.refresh_processes_specifics(ProcessesToUpdate::Some(&[pid]), forgets_exited, details);
            Some(system.process(pid)?.status())
        };
        match status() {
            None | Some(ProcessStatus::Zombie | ProcessStatus::Dead) => ProcessState::Gone,
            Some(ProcessStatus::Stop) => ProcessState::Paused,
            Some(_) => ProcessState::Running,
        }
    }

    /// Runs one command and responds with its output. Fails if another command is still running.
    async fn run(&self, body: ControlBody) -> Result<Response, ApiFailure> {
        let respond = |output| JsonResponse(Data { data: CommandOutput { output } }).into_response();
        let Some(verb) = body.verb else { return Ok(respond(String::new())) };
        if verb.takes_process() && !is_process(&body.name) {
            let text = format!("unknown process '{}'; expected a replica number or catalog", body.name);
            return Err(ApiFailure::invalid(text));
        }
        let Ok(guard) = Arc::clone(&self.running).try_lock_owned() else {
            return Err(ApiFailure::new(ErrorKind::Overloaded, "another command is running; try again"));
        };
        let command = self.playground.command(verb, &body.name);
        // The command runs in its own task, which holds the lock, so that it continues if the browser disconnects.
        let waiting = tokio::spawn(async move {
            let _guard = guard;
            run_command(command).await
        });
        let output = waiting.await.map_err(|error| failed(&error.to_string()))??;
        Ok(respond(output))
    }
}

/// Waits for a command and returns its output. Kills it after a timeout.
async fn run_command(mut command: Command) -> Result<String, ApiFailure> {
    let output = timeout(COMMAND_TIMEOUT, command.kill_on_drop(true).output()).await;
    let output = output.map_err(|_| failed("timeout"))?.map_err(|error| failed(&error.to_string()))?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(failed(&text(&output.stderr))) }
}

fn failed(reason: &str) -> ApiFailure {
    ApiFailure::new(ErrorKind::Internal, format!("the command failed: {reason}"))
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    const TOKEN: &str = "0123456789abcdef0123456789abcdef";

    fn request(host: &str, origin: Option<&str>, token: &str) -> HeaderMap {
        let mut headers = HeaderMap::new();
        let mut put = |name: &'static str, value: &str| {
            headers.insert(HeaderName::from_static(name), HeaderValue::from_str(value).unwrap());
        };
        put("host", host);
        put("x-playground-token", token);
        if let Some(origin) = origin {
            put("origin", origin);
        }
        headers
    }

    #[test]
    fn only_a_local_page_with_the_token_is_authorized() {
        for host in ["127.0.0.1:8080", "localhost:8080", "[::1]:8080"] {
            assert_eq!(authorize(&request(host, Some(&format!("http://{host}")), TOKEN), TOKEN), Ok(()));
        }
        let refusal = |host, origin, token| authorize(&request(host, origin, token), TOKEN).unwrap_err();
        for origin in [Some("http://evil.example"), Some("http://127.0.0.1:9090"), None] {
            assert_eq!(refusal("127.0.0.1:8080", origin, TOKEN), "cross-site requests are not allowed");
        }
        let remote = refusal("bazaar.example:8080", Some("http://bazaar.example:8080"), TOKEN);
        assert_eq!(remote, "only browsers on this machine can send commands");
        for token in ["", &TOKEN[1..], "0123456789abcdef0123456789abcdeX"] {
            let reason = refusal("127.0.0.1:8080", Some("http://127.0.0.1:8080"), token);
            assert!(reason.starts_with("missing or invalid token"), "{reason}");
        }
    }

    #[test]
    fn only_process_names_are_accepted() {
        assert!(["1", "12", "catalog"].into_iter().all(is_process));
        assert!(
            ["", "-h", "1x", "--data", "1;ls", "frontend", "replica-1", "999"]
                .into_iter()
                .all(|name| !is_process(name))
        );
    }
}
