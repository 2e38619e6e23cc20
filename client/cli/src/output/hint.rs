//! Builds the commands that hints suggest, so that they act on the same cluster when the user pastes them.
//!
//! The user may have selected a cluster with `--config`, `--data` or `--url`, and the binary may not be in the `PATH`.
//! A plain `bazaar cluster stop` would then fail, or stop another cluster. So the code that writes a message builds the
//! suggested command with `command`, and formats it into the message:
//!
//! ```text
//! the user runs   /opt/bazaar cluster start --data /srv/a
//! the code has    format!("stop it with: {}", hint::command("cluster stop"))
//! the user sees   stop it with: /opt/bazaar cluster stop --data /srv/a
//! ```
//!
//! `bazaar cluster` controls only a local cluster. If systemd, Compose or Kubernetes runs the processes, it would start
//! a second cluster beside them. So hints on starting and stopping ask `is_local`, and otherwise point to the guide.
//!
//! Messages are never rewritten, so text from a server or the user is printed verbatim.

use std::{
    env, fmt,
    path::Path,
    sync::{LazyLock, OnceLock},
};

use bazaar_protocol::ReplicaId;
use bazaar_protocol::{operations::command_parts, text::shell_word};
use bazaar_runtime::process::location::resolved;
use bazaar_shop::Listing;

const NAME: &str = "bazaar";
/// How to start and stop processes that `bazaar cluster` does not control.
pub(crate) const BY_THE_GUIDE: &str = "as \"Start and stop\" in docs/guides/operations.md shows";

/// How to invoke the CLI from a shell: by name if it is on the `PATH`, otherwise by path.
static PROGRAM: LazyLock<String> = LazyLock::new(|| {
    let search_path = env::var_os("PATH").unwrap_or_default();
    let found = env::split_paths(&search_path).map(|directory| directory.join(NAME)).find(|file| file.is_file());
    match env::current_exe() {
        Ok(own) if found.is_none_or(|found| resolved(&found) != resolved(&own)) => path_word(&own),
        _ => NAME.to_owned(),
    }
});

// The values of the flags that select the user's cluster, quoted for a shell.
static CONFIG: OnceLock<String> = OnceLock::new();
static DATA: OnceLock<String> = OnceLock::new();
static URL: OnceLock<String> = OnceLock::new();

/// Whether something other than `bazaar cluster` runs the processes of the user's cluster.
static IS_INSTALLED: OnceLock<bool> = OnceLock::new();

/// Records whether systemd, Compose or Kubernetes runs the user's cluster. Only the first call has an effect.
pub(crate) fn note_installed(is_installed: bool) {
    IS_INSTALLED.get_or_init(|| is_installed);
}

/// Whether `bazaar cluster` can start and stop the processes of the user's cluster.
pub(crate) fn is_local() -> bool {
    DATA.get().is_some() || IS_INSTALLED.get() != Some(&true)
}

/// Adds `--config` with this file to all commands that are built from now on. Only the first call has an effect.
pub(crate) fn name_config(file: &Path) {
    CONFIG.get_or_init(|| path_word(file));
}

/// Adds `--data` with this directory to the commands that are built from now on, if they have that flag. Only the first
/// call has an effect.
pub(crate) fn name_data(directory: &Path) {
    DATA.get_or_init(|| path_word(directory));
}

/// Adds `--url` to the commands that are built from now on, except `bazaar cluster`. Only the first call has an effect.
pub(crate) fn name_url(url: &str) {
    URL.get_or_init(|| shell_word(url));
}

/// Makes a path absolute and quotes it for a shell, so that the user can paste it in any directory.
pub(crate) fn path_word(path: &Path) -> String {
    shell_word(&std::path::absolute(path).as_deref().unwrap_or(path).to_string_lossy())
}

/// Builds a command for the user's cluster. `words` are the subcommand and its positional arguments, such as
/// `cluster restart 3`, already quoted for a shell.
pub(crate) fn command(words: impl Into<String>) -> Command {
    Command {
        words: words.into(),
        data: DATA.get().cloned(),
        url: URL.get().cloned(),
        config: CONFIG.get().cloned(),
        arguments: String::new(),
    }
}

/// Like [`command`], but quoted for use within a sentence.
pub(crate) fn quoted(words: impl Into<String>) -> String {
    command(words).quoted()
}

/// Builds the command that shows the help of a subcommand. The help is the same for all clusters, so the command has no
/// other flags.
pub(crate) fn help(subcommand: &str) -> Command {
    Command { words: subcommand.into(), arguments: "--help".into(), ..Command::default() }
}

/// The command that replaces replica `id`, which still has the data of the `old` cluster.
pub(crate) fn replace_old(id: ReplicaId, old: &str) -> Command {
    command(format!("members replace {id} --discard-orders {old}"))
}

/// Builds a subcommand of `bazaar certs` for the certificates in `directory`.
pub(crate) fn certs(subcommand: &str, directory: &Path) -> Command {
    command(format!("certs {subcommand}")).arguments(format!("--dir {}", path_word(directory)))
}

/// Builds the `bazaar stocks` command that makes this change in the user's cluster.
pub(crate) fn change_stock(listing: &Listing) -> Command {
    let (words, arguments) = command_parts(listing);
    command(words).arguments(arguments.trim_start())
}

/// A command line that the user can paste into a shell. All fields are already quoted for a shell.
#[derive(Debug, Clone, Default)]
pub(crate) struct Command {
    words: String,
    data: Option<String>,
    url: Option<String>,
    config: Option<String>,
    arguments: String,
}

impl Command {
    /// Sets the arguments at the end of the line. They follow the flags that select the cluster, so they may contain
    /// `--`.
    pub(crate) fn arguments(self, arguments: impl Into<String>) -> Self {
        Self { arguments: arguments.into(), ..self }
    }

    /// Adds a flag in front of the arguments.
    pub(crate) fn flag(self, flag: String) -> Self {
        let arguments = format!("{flag} {}", self.arguments).trim_end().to_owned();
        Self { arguments, ..self }
    }

    /// Makes a `bazaar cluster` command act on this data directory, overriding the user's selection.
    pub(crate) fn data(self, directory: &Path) -> Self {
        Self { data: Some(path_word(directory)), ..self }
    }

    /// Makes the command use this configuration, overriding the user's selection.
    pub(crate) fn config(self, file: &Path) -> Self {
        Self { config: Some(path_word(file)), ..self }
    }

    /// Returns the line in single quotes, or in double quotes if the line itself contains a single quote.
    pub(crate) fn quoted(&self) -> String {
        let line = self.to_string();
        let quote = if line.contains('\'') { '"' } else { '\'' };
        format!("{quote}{line}{quote}")
    }
}

impl fmt::Display for Command {
    /// Writes the whole line: the binary, the subcommand, the flags that select the cluster, and then the arguments.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", *PROGRAM, self.words)?;
        // `bazaar cluster` finds its processes through the data directory. The other commands connect to a URL, and
        // those that inject faults need both.
        let is_one_of = |names: &[&str]| names.iter().any(|name| self.words.starts_with(name));
        let data = self.data.as_ref().filter(|_| is_one_of(&["cluster", "failover", "tour"]));
        let url = self.url.as_ref().filter(|_| !is_one_of(&["cluster"]));
        for (flag, value) in [("--data", data), ("--url", url), ("--config", self.config.as_ref())] {
            if let Some(value) = value {
                write!(f, " {flag} {value}")?;
            }
        }
        if !self.arguments.is_empty() {
            write!(f, " {}", self.arguments)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_flags(words: &str) -> Command {
        Command { config: Some("C".into()), data: Some("D".into()), url: Some("U".into()), ..command(words) }
    }

    #[test]
    fn suggested_commands_select_the_cluster_of_the_user() {
        for (command, expected) in [
            (with_flags("cluster restart 3"), "cluster restart 3 --data D --config C"),
            (with_flags("failover"), "failover --data D --url U --config C"),
            (with_flags("status"), "status --url U --config C"),
            (with_flags("cluster start").data(Path::new("/a b")), "cluster start --data '/a b' --config C"),
            (with_flags("cluster stop").config(Path::new("/c")), "cluster stop --data D --config /c"),
            (with_flags("stocks add").arguments("-- -x"), "stocks add --url U --config C -- -x"),
            (help("recover"), "recover --help"),
        ] {
            assert_eq!(command.to_string(), format!("{} {expected}", *PROGRAM));
        }
    }

    #[test]
    fn the_quotes_around_a_command_differ_from_those_in_it() {
        let command = with_flags("stocks remove 'a b'");
        assert_eq!(command.quoted(), format!("\"{command}\""));
        let plain = with_flags("status");
        assert!(PROGRAM.contains('\'') || plain.quoted() == format!("'{plain}'"));
    }
}
