//! Completes the commands that messages advise, so that they act on the same cluster when the user pastes them.
//!
//! A message writes a command in its short form, after a colon or in quotes: `start it with: bazaar cluster start`, or
//! `see 'bazaar status'`. Servers write such messages too, and they cannot know the user's flags. So the flags are added
//! here, when a message is printed.

use std::{env, path::Path, sync::OnceLock};

use bazaar_protocol::text::shell_word;

use crate::location::resolved;

const PROGRAM: &str = "bazaar";

static CONFIG: OnceLock<String> = OnceLock::new();
static DATA: OnceLock<String> = OnceLock::new();
static URL: OnceLock<String> = OnceLock::new();

/// From now on, advice names this configuration.
pub(crate) fn name_config(file: &Path) {
    CONFIG.get_or_init(|| path_word(file));
}

/// From now on, advice about `bazaar cluster` names this data directory.
pub(crate) fn name_data(folder: &Path) {
    DATA.get_or_init(|| path_word(folder));
}

/// From now on, advice about other commands names this frontend.
pub(crate) fn name_url(url: &str) {
    URL.get_or_init(|| shell_word(url));
}

/// A path as one word for a shell in any folder.
pub(crate) fn path_word(path: &Path) -> String {
    shell_word(&std::path::absolute(path).as_deref().unwrap_or(path).to_string_lossy())
}

/// Completes all commands in a message. Complete ones stay as they are.
pub(crate) fn complete(message: &str) -> String {
    Invocation::current().complete(message)
}

/// The complete command line for words such as `cluster start`.
pub(crate) fn command(words: &str) -> String {
    Invocation::current().command(words)
}

/// How the user calls this program for this cluster. All values are quoted for a shell.
struct Invocation<'a> {
    program: String,
    config: Option<&'a str>,
    data: Option<&'a str>,
    url: Option<&'a str>,
}

impl Invocation<'_> {
    fn current() -> Self {
        let search_path = env::var_os("PATH").unwrap_or_default();
        let found = env::split_paths(&search_path).map(|folder| folder.join(PROGRAM)).find(|file| file.is_file());
        let program = match env::current_exe() {
            Ok(own) if found.is_none_or(|found| resolved(&found) != resolved(&own)) => path_word(&own),
            _ => PROGRAM.to_owned(),
        };
        let value = |flag: &'static OnceLock<String>| flag.get().map(String::as_str);
        Self { program, config: value(&CONFIG), data: value(&DATA), url: value(&URL) }
    }

    fn complete(&self, message: &str) -> String {
        let mut completed = String::new();
        let mut rest = message;
        while let Some((before, after)) = rest.split_once("bazaar ") {
            completed += before;
            if before.ends_with('\'')
                && let Some((words, after)) = after.split_once('\'')
            {
                let command = self.command(words);
                // The quotes of the message must differ from those around a path in the command.
                let quote = if command.contains('\'') { '"' } else { '\'' };
                completed.pop();
                completed += &format!("{quote}{command}{quote}");
                rest = after;
            } else if before.trim_end_matches(' ').ends_with(':') {
                let (words, after) = after.split_at(after.find([';', '(', '\n']).unwrap_or(after.len()));
                completed += &self.command(words);
                rest = after;
            } else {
                completed += "bazaar ";
                rest = after;
            }
        }
        completed + rest
    }

    /// `text` starts with the words of a command, and may go on with the rest of a message.
    fn command(&self, text: &str) -> String {
        // The flags go after the leading plain words. Later ones can be quoted, or follow a `--`.
        let unquoted = text.split([',', ')']).next().unwrap_or_default();
        let is_plain = |word: &&str| word.starts_with(|first: char| first.is_ascii_alphanumeric());
        let words = unquoted.split(' ').take_while(is_plain).collect::<Vec<_>>().join(" ");
        let rest = &text[words.len()..];
        let place = if words.starts_with("cluster") { ("--data", self.data) } else { ("--url", self.url) };
        let mut line = format!("{} {words}", self.program);
        for (flag, value) in [place, ("--config", self.config)] {
            if let Some(value) = value
                && !rest.contains(&format!(" {flag} "))
                && !rest.starts_with(" --help")
            {
                line += &format!(" {flag} {value}");
            }
        }
        line + rest
    }
}

#[cfg(test)]
mod tests {
    use super::Invocation;

    #[test]
    fn advised_commands_get_the_flags_that_they_lack() {
        let user = Invocation { program: "/b".into(), config: Some("C"), data: Some("D"), url: Some("U") };
        for (message, expected) in [
            ("with: bazaar cluster restart 3", "with: /b cluster restart 3 --data D --config C"),
            ("see 'bazaar status', or check --config", "see '/b status --url U --config C', or check --config"),
            ("run: bazaar cluster replace 1 (or wait)", "run: /b cluster replace 1 --data D --config C (or wait)"),
            ("run: bazaar cluster start --data 'a b'", "run: /b cluster start --config C --data 'a b'"),
            ("run: bazaar stocks add -- -x", "run: /b stocks add --url U --config C -- -x"),
            ("run: bazaar stocks remove 'a b'; then", "run: /b stocks remove --url U --config C 'a b'; then"),
            ("see: bazaar recover --help", "see: /b recover --help"),
            ("not a bazaar backup", "not a bazaar backup"),
        ] {
            assert_eq!(user.complete(message), expected);
        }
    }
}
