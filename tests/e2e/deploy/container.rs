//! Runs containers without a container engine. Each binary runs as PID 1 in its own namespaces, with the environment,
//! user and files from `compose.yaml` and the `Dockerfile`.
//!
//! The image contains this machine's `/usr` and the built binaries, or the files in the directory `BAZAAR_IMAGE_ROOT`.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::{PermissionsExt as _, chown},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};

use bazaar_harness::{
    process::{Process, binary, send_signal},
    project,
    wait::WAIT_MAX,
    wait_until,
};

use super::compose::{Image, Service};

/// Prepares the container's files and runs its command. Arguments: an empty directory for the container root, the image
/// directory (may be empty), the directory of built binaries, the hosts file, `SOURCE=TARGET` for each volume, `--`,
/// the command.
const ENTER: &str = r#"
set -e
root=$1 image=$2 binaries=$3 hosts=$4
shift 4
if [ -n "$image" ]; then
  mount --bind "$image" "$root"
else
  mount -t tmpfs -o mode=755 none "$root"
  mkdir -p "$root/usr" "$root/etc/bazaar" "$root/dev" "$root/proc" "$root/tmp" "$root/var/lib/bazaar"
  mount --rbind /usr "$root/usr"
  mount --bind "$binaries" "$root/usr/local/bin"
  for directory in bin sbin lib lib64; do ln -s "usr/$directory" "$root/$directory"; done
  echo 'root:x:0:0::/:/bin/sh
bazaar:x:10001:10001::/var/lib/bazaar:/usr/sbin/nologin' >"$root/etc/passwd"
  echo 'root:x:0:
bazaar:x:10001:' >"$root/etc/group"
fi
: >>"$root/etc/hosts"
mount -t proc proc "$root/proc"
mount --rbind /dev "$root/dev"
mount --bind "$hosts" "$root/etc/hosts"
while [ "$1" != -- ]; do
  source=${1%%=*} target=$root${1#*=}
  if [ -d "$source" ]; then mkdir -p "$target"; else mkdir -p "${target%/*}"; [ -e "$target" ] || : >"$target"; fi
  mount --bind "$source" "$target"
  shift
done
shift
mount -o remount,bind,ro "$root"
exec chroot "$root" "$@"
"#;

#[derive(Debug)]
pub(crate) struct Engine {
    image: Image,
    directory: PathBuf,
}

#[derive(Debug)]
pub(crate) struct Container {
    /// The parent of the container's main process.
    process: Process,
    /// The main process's host PID; `None` if it had already exited when `start` checked.
    pid: Option<u32>,
    enter_command: Vec<String>,
}

impl Engine {
    /// Keeps the hosts file, logs and root directories of containers in `directory`. `hosts` maps names to addresses.
    pub(crate) fn new(directory: &Path, hosts: &BTreeMap<String, String>) -> Result<Self> {
        let lines = hosts.iter().map(|(name, address)| format!("{address} {name}\n"));
        let text = format!("127.0.0.1 localhost\n{}", lines.collect::<String>());
        fs::write(directory.join("hosts"), text)?;
        // Users other than root read the hosts file too.
        fs::set_permissions(directory, fs::Permissions::from_mode(0o755))?;
        Ok(Self { image: Image::load()?, directory: directory.to_owned() })
    }

    /// A container's output so far.
    pub(crate) fn output(&self, name: &str) -> String {
        fs::read_to_string(self.log(name)).unwrap_or_default()
    }

    fn log(&self, name: &str) -> PathBuf {
        self.directory.join(format!("{name}.log"))
    }

    /// Starts a container. `prefix` is a command that runs it on a host of the network.
    pub(crate) async fn start(&self, name: &str, service: &Service, prefix: &[String]) -> Result<Container> {
        let root = self.directory.join(format!("{name}.root"));
        fs::create_dir_all(&root)?;
        let binaries = binary("").to_string_lossy().into_owned();
        let own_root = std::env::var("BAZAAR_IMAGE_ROOT").unwrap_or_default();
        let text = |path: PathBuf| path.to_string_lossy().into_owned();
        let mut arguments: Vec<String> =
            ["--mount", "--pid", "--fork", "sh", "-c", ENTER, "sh"].map(str::to_owned).into();
        arguments.extend([text(root), own_root, binaries, text(self.directory.join("hosts"))]);
        for (source, target) in &self.image.files {
            let copy = self.directory.join(format!("{name}{}", target.replace('/', "-")));
            fs::copy(project().join(source), &copy)?;
            fs::set_permissions(&copy, fs::Permissions::from_mode(0o644))?;
            arguments.push(format!("{}={target}", copy.display()));
        }
        for volume in &service.volumes {
            arguments.push(self.mount(volume)?);
        }
        arguments.push("--".into());
        let enter_command = self.enter_command(service)?;
        arguments.extend(enter_command.iter().chain(&service.command).cloned());
        let prefix: Vec<&str> = prefix.iter().map(String::as_str).collect();
        let mut process = Process::start_wrapped(&prefix, "/usr/bin/unshare", arguments, &self.log(name))?;
        let pid = child_pid(&mut process).await?;
        Ok(Container { process, pid, enter_command })
    }

    /// Converts a volume to `SOURCE=TARGET`, and creates it if it is missing, like a container engine.
    fn mount(&self, volume: &str) -> Result<String> {
        let Some((name, target)) = volume.split_once(':') else {
            let source = tempfile::tempdir_in(&self.directory)?.keep();
            fs::set_permissions(&source, fs::Permissions::from_mode(0o1777))?;
            return Ok(format!("{}={volume}", source.display()));
        };
        let source = self.directory.join("volumes").join(name);
        if !source.exists() {
            fs::create_dir_all(&source)?;
            if self.image.own_directories.iter().any(|directory| directory == target) {
                chown(&source, Some(self.user()?.0.parse()?), None)?;
            }
        }
        Ok(format!("{}={target}", source.display()))
    }

    fn user(&self) -> Result<(&str, &str)> {
        self.image.user.split_once(':').context("the user is not UID:GID")
    }

    /// A command prefix that drops privileges and sets the environment.
    fn enter_command(&self, service: &Service) -> Result<Vec<String>> {
        let (uid, gid) = self.user()?;
        let mut words = vec!["setpriv".to_owned(), format!("--reuid={uid}"), format!("--regid={gid}")];
        words.extend(["--clear-groups", "--no-new-privs", "--inh-caps=-all", "--bounding-set=-all"].map(str::to_owned));
        words.extend(["env", "-i", "-C", &self.image.directory].map(str::to_owned));
        words.push("PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin".to_owned());
        let environment = self.image.environment.iter().chain(&service.environment);
        words.extend(environment.map(|(name, value)| format!("{name}={value}")));
        Ok(words)
    }

    /// Runs a command in a running container. Returns whether it succeeded, and its output.
    pub(crate) async fn exec<A: AsRef<str>>(&self, container: &Container, program: &[A]) -> Result<(bool, String)> {
        let target = format!("--target={}", container.pid()?);
        let enter = [&target, "--mount", "--net", "--root", "--wd"];
        let words = container.enter_command.iter().map(String::as_str).chain(program.iter().map(AsRef::as_ref));
        let output = tokio::process::Command::new("nsenter").args(enter).args(words).output().await?;
        let text = [output.stdout, output.stderr].concat();
        Ok((output.status.success(), String::from_utf8_lossy(&text).into_owned()))
    }
}

impl Container {
    fn pid(&self) -> Result<u32> {
        self.pid.with_context(|| format!("the container has exited:\n{}", self.process.output()))
    }

    /// Sends a signal to the container's main process.
    pub(crate) fn signal(&self, signal: &str) -> Result<()> {
        send_signal(self.pid()?, signal)
    }

    /// Waits for the main process to exit. Returns its exit code, or `None` if a signal killed it.
    pub(crate) async fn wait(&mut self) -> Result<Option<i32>> {
        Ok(self.process.wait(WAIT_MAX).await?.code())
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        // Killing its parent would not end it. The process id stays valid until the parent has exited.
        if let Ok(None) = self.process.try_wait() {
            let _ = self.signal("KILL");
        }
    }
}

/// PID of the only child of `unshare`. Returns `None` if a short-lived child started and exited between polls.
async fn child_pid(parent: &mut Process) -> Result<Option<u32>> {
    let file = format!("/proc/{0}/task/{0}/children", parent.id());
    wait_until("the container's program has started", || {
        let children = fs::read_to_string(&file).unwrap_or_default();
        let pid = children.split_whitespace().next().and_then(|child| child.parse().ok());
        let has_exited = matches!(parent.try_wait(), Ok(Some(_)));
        std::future::ready((pid.is_some() || has_exited).then_some(pid))
    })
    .await
}
