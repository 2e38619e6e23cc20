//! The configuration and the stocks that are built into the binaries.
//!
//! `cargo install` copies only binaries. So a start that finds no configuration writes these files to `config/` in the
//! current directory. From then on, that directory works like a checkout, and the user has files to edit.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};

use super::location::{CONFIG_DEFAULT, config_of, implied_data};

/// The configuration comes last, because a process that finds it expects the stocks too.
const FILES: [(&str, &str); 2] = [
    ("config/stocks.toml", include_str!("../../../../config/stocks.toml")),
    (CONFIG_DEFAULT, include_str!("../../../../config/cluster.toml")),
];

/// Writes the built-in files if the search for a configuration has found none. `implied` is the result of that search;
/// never pass a file that the user has named. Returns the new files.
pub fn provide(implied: &Path) -> Result<Vec<PathBuf>> {
    if implied != Path::new(CONFIG_DEFAULT) || implied.is_symlink() || implied.exists() {
        return Ok(Vec::new());
    }
    // A cluster that has lost its configuration must not fall back to the defaults, which have neither TLS nor tokens.
    if config_of(&implied_data(implied)).is_some() {
        return Ok(Vec::new());
    }
    let mut written = Vec::new();
    for (file, text) in FILES.map(|(file, text)| (Path::new(file), text)) {
        if !file.exists() {
            write(file, text).with_context(|| {
                format!("cannot create {}; run this in another directory, or add --config", file.display())
            })?;
            written.push(file.to_owned());
        }
    }
    Ok(written)
}

/// Deletes the `files` that [`provide`] has written, and their directory if that is then empty.
pub fn withdraw(files: &[PathBuf]) {
    for file in files.iter().rev() {
        let _ = fs::remove_file(file);
        let _ = file.parent().map(fs::remove_dir);
    }
}

/// Writes a file atomically, because several servers may start at once.
fn write(file: &Path, text: &str) -> io::Result<()> {
    let draft = file.with_extension(format!("new-{}", std::process::id()));
    file.parent().map_or(Ok(()), fs::create_dir_all)?;
    fs::write(&draft, text).and_then(|()| fs::rename(&draft, file)).inspect_err(|_| drop(fs::remove_file(&draft)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{process::location::CONFIG_NOTE, testing::alone};

    const STOCKS: &str = "config/stocks.toml";

    fn provided() -> Vec<PathBuf> {
        provide(Path::new(CONFIG_DEFAULT)).unwrap()
    }

    #[test]
    fn only_missing_files_are_written_and_only_those_are_withdrawn() {
        alone(async || {
            let written = provided();
            assert_eq!(written, [STOCKS, CONFIG_DEFAULT].map(Path::new));
            bazaar_protocol::config::ClusterConfig::parse(&fs::read_to_string(CONFIG_DEFAULT).unwrap()).unwrap();
            withdraw(&written);
            assert!(!Path::new("config").exists());

            write(Path::new(STOCKS), "own").unwrap();
            withdraw(&provided());
            assert_eq!(fs::read_to_string(STOCKS).unwrap(), "own");
            assert_eq!(fs::read_dir("config").unwrap().count(), 1);
        });
    }

    #[test]
    fn nothing_is_written_where_a_configuration_is_or_has_been() {
        alone(async || {
            assert!(provide(Path::new("other.toml")).unwrap().is_empty());
            write(Path::new(CONFIG_DEFAULT), "own").unwrap();
            assert!(provided().is_empty());
            fs::remove_file(CONFIG_DEFAULT).unwrap();
            std::os::unix::fs::symlink("unmounted", CONFIG_DEFAULT).unwrap();
            assert!(provided().is_empty());
            fs::remove_file(CONFIG_DEFAULT).unwrap();
            write(&Path::new("data").join(CONFIG_NOTE), CONFIG_DEFAULT).unwrap();
            assert!(provided().is_empty());
        });
    }

    #[test]
    fn a_file_that_cannot_be_written_is_named_with_a_way_out() {
        alone(async || {
            fs::write("config", "not a directory").unwrap();
            let error = provide(Path::new(CONFIG_DEFAULT)).unwrap_err().to_string();
            assert_eq!(error, format!("cannot create {STOCKS}; run this in another directory, or add --config"));
        });
    }
}
