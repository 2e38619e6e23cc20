//! The blocks of the guides that edit a file also work after an editor has changed that file.

use std::{
    fs,
    path::Path,
    process::{Command, Output},
};

use tempfile::TempDir;

use crate::support::{ended, text};

/// A directory with the shipped configuration.
fn checkout() -> TempDir {
    let directory = TempDir::new().unwrap();
    fs::create_dir(directory.path().join("config")).unwrap();
    fs::write(directory.path().join("config/cluster.toml"), include_str!("../../../../config/cluster.toml")).unwrap();
    directory
}

/// Runs the commands `before`, and then the block of `guide` that contains `words`.
fn paste(directory: &Path, before: &str, guide: &str, words: &str) -> Output {
    let mut blocks = guide.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
    let block = blocks.find(|block| block.contains(words)).unwrap();
    let mut shell = Command::new("bash");
    shell.env_clear().env("PATH", std::env::var("PATH").unwrap()).env("binary", env!("CARGO_BIN_EXE_bazaar"));
    shell.args(["-c", &format!("{before}\n{block}")]).current_dir(directory).output().unwrap()
}

fn token_entry(hash: &str) -> String {
    format!("[[token]]\nname = \"till-1\"\nhash = \"{hash}\"\nscopes = [\"trade\"]\n\n")
}

/// Replaces the token with one whose secret and hash are `new`.
fn replace_token(directory: &Path, new: &str) -> Output {
    let entry = token_entry(new);
    let stubs = format!(
        "bazaar() {{ :; }}; sleep() {{ :; }}
        jq() {{ if [ $2 = .token ]; then echo {new}; else printf %s '{entry}'; fi; }}"
    );
    paste(directory, &stubs, include_str!("../../../../docs/guides/security.md"), "new.token")
}

#[test]
fn a_replaced_token_is_revoked_with_any_line_endings() {
    for (in_tokens, in_entry) in [("\n", "\n"), ("\r\n", "\n"), ("\n", "\r\n"), ("\r\n", "\r\n")] {
        let directory = checkout();
        let path = |name| directory.path().join(name);
        let tokens = ["before", "first", "after"].map(token_entry).concat();
        fs::write(path("config/tokens.toml"), tokens.replace('\n', in_tokens)).unwrap();
        fs::write(path("client.entry"), token_entry("first").replace('\n', in_entry)).unwrap();
        for new in ["second", "third"] {
            ended(&replace_token(directory.path(), new), 0, "");
            let tokens = fs::read_to_string(path("config/tokens.toml")).unwrap();
            let hashes = tokens.lines().filter_map(|line| line.strip_prefix("hash = \"")?.strip_suffix('"'));
            assert_eq!(Vec::from_iter(hashes), ["before", "after", new], "{in_tokens:?} {in_entry:?}");
        }
    }
}

#[test]
fn a_token_whose_entry_was_edited_is_not_replaced() {
    let old = token_entry("old");
    for (tokens, entry) in [
        (old.replace(" = ", "="), &*old),
        // Without the lines above it, this one would apply to the previous token.
        (token_entry("other") + &old.replace("\n\n", "\nexpires = 2030-01-01\n"), &old),
        (old.clone(), ""),
    ] {
        let directory = checkout();
        let files = [("config/tokens.toml", &*tokens), ("client.entry", entry), ("client.token", "old")];
        files.iter().for_each(|(name, content)| fs::write(directory.path().join(name), content).unwrap());
        ended(&replace_token(directory.path(), "new"), 1, "client.entry does not match config/tokens.toml");
        for (name, content) in files {
            assert_eq!(text(&fs::read(directory.path().join(name)).unwrap()), content);
        }
    }
}

fn add_replicas(directory: &Path, before: &str) -> Output {
    let stub = r#"bazaar() { [ $1 != certs ] || "$binary" "$@"; }"#;
    paste(directory, &format!("{stub}\n{before}"), include_str!("../../../../docs/guides/replicas.md"), "members add 4")
}

#[test]
fn replicas_are_added_only_once_to_a_file_with_crlf() {
    let directory = checkout();
    let config = directory.path().join("config/cluster.toml");
    ended(&add_replicas(directory.path(), ""), 0, "");
    let saved = fs::read_to_string(&config).unwrap().replace('\n', "\r\n");
    assert!(saved.contains("\nid = 5\r"));
    fs::write(&config, &saved).unwrap();
    ended(&add_replicas(directory.path(), ""), 0, "");
    assert_eq!(fs::read_to_string(&config).unwrap(), saved);
}

#[test]
fn added_replicas_get_certificates_if_tls_was_set_up_by_hand() {
    let directory = checkout();
    ended(&add_replicas(directory.path(), "bazaar certs init --dir config/certs"), 0, "");
    assert!(
        ["replica-4.pem", "replica-5.pem"].iter().all(|name| directory.path().join("config/certs").join(name).exists())
    );
}
