//! Tokens with every kind of permission.

use anyhow::Result;
use bazaar_runtime::security::auth::tokens::hash;
use tempfile::TempDir;

/// Writes a token file in which each token is its own name. Returns the configuration lines that use it.
pub fn tokens_file(directory: &TempDir) -> Result<String> {
    let entry = |(name, scope): (&str, &str)| {
        format!("[[token]]\nname = \"{name}\"\nhash = \"{}\"\nscopes = [\"{scope}\"]\n", hash(name))
    };
    let owner = entry(("owner", r#"admin", "trade"#));
    let keeper = entry(("keeper", r#"manage", "trade"#));
    let expired = entry(("expired", "trade")) + "expires = 2020-01-01\n";
    let bound = entry(("alice", "trade")) + "account = \"alice\"\n";
    let file = directory.path().join("tokens.toml");
    std::fs::write(
        &file,
        [("till", "trade"), ("shop", "trade"), ("guest", "read"), ("boss", "admin")].map(entry).concat()
            + &owner
            + &keeper
            + &bound
            + &expired,
    )?;
    Ok(format!("[auth]\ntokens = \"{}\"\n", file.display()))
}
