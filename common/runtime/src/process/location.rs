//! Decides which cluster a command targets: its configuration file, and the data directory of a local cluster.
//!
//! `--config` and `--data` each imply the other, so that no command combines the configuration of one cluster with the
//! processes of another. With neither, a command targets the cluster of its checkout. A server that is started by hand
//! finds its configuration and its data in the same way.

use std::{
    env, fs,
    io::ErrorKind,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use rustix::process::geteuid;

/// The path of the configuration file within a checkout or an unpacked tarball.
pub const CONFIG_DEFAULT: &str = "config/cluster.toml";
/// The configuration that the Debian package installs.
const CONFIG_INSTALLED: &str = "/etc/bazaar/cluster.toml";
/// The environment variable in which `scripts/cluster` passes the path of its checkout.
const CHECKOUT_VARIABLE: &str = "BAZAAR_CHECKOUT";
/// The file in a data directory that records the configuration with which the cluster was last started. A relative path
/// in it is resolved against the data directory's parent, so that it stays valid when a checkout is copied or moved.
pub const CONFIG_NOTE: &str = "run/config";

/// Chooses the configuration file for a command without `--config`. That is the file with which the cluster in `data`
/// was last started, or else that of the checkout of `scripts/cluster`, or else the nearest one. It may not exist.
pub fn implied_config(data: Option<&Path>, has_url: bool) -> PathBuf {
    let of_script = || Some(Path::new(&env::var_os(CHECKOUT_VARIABLE)?).join(CONFIG_DEFAULT));
    data.and_then(config_of).or_else(of_script).unwrap_or_else(|| nearest_config(has_url))
}

/// Searches for a configuration file: in the checkout that contains the current directory, then in the checkout that
/// contains this binary, and then in `/etc/bazaar`.
///
/// With `--url` (`has_url`), the cluster is already identified, so parent directories are not searched.
pub fn nearest_config(has_url: bool) -> PathBuf {
    if Path::new(CONFIG_DEFAULT).exists() {
        return CONFIG_DEFAULT.into();
    }
    if !has_url {
        // Accept only the user's own files, because anybody can write to some parent directories, such as /tmp.
        let is_own = |file: &PathBuf| fs::metadata(file).is_ok_and(|file| file.uid() == geteuid().as_raw());
        for start in [env::current_dir(), env::current_exe()].into_iter().flatten() {
            if let Some(file) = start.ancestors().map(|directory| directory.join(CONFIG_DEFAULT)).find(is_own) {
                // A second cluster can have its own directory within the checkout, so prefer a `cluster.toml` in the
                // current directory.
                return Some(PathBuf::from("cluster.toml")).filter(is_own).unwrap_or(file);
            }
        }
    }
    if Path::new(CONFIG_INSTALLED).exists() { CONFIG_INSTALLED.into() } else { CONFIG_DEFAULT.into() }
}

/// Whether the configuration is in the directory that the package, Compose and Kubernetes use.
pub fn is_installed(config: &Path) -> bool {
    std::path::absolute(config).is_ok_and(|config| config.parent() == Path::new(CONFIG_INSTALLED).parent())
}

/// The configuration with which the cluster in `data` was last started.
pub fn config_of(data: &Path) -> Option<PathBuf> {
    let noted = fs::read_to_string(data.join(CONFIG_NOTE)).ok()?;
    Some(resolved(data).parent()?.join(noted))
}

/// Chooses the data directory for a command without `--data`. It is called `data` and is next to the configuration
/// file, or next to the file's directory if that is called `config`.
pub fn implied_data(config: &Path) -> PathBuf {
    // Data does not belong in /etc. So with the installed configuration, use `data` in the current directory.
    if config == Path::new(CONFIG_INSTALLED) {
        return "data".into();
    }
    let config = std::path::absolute(config).unwrap_or_else(|_| config.to_owned());
    match config.parent() {
        Some(directory) if directory.ends_with("config") => directory.with_file_name("data"),
        _ => config.with_file_name("data"),
    }
}

/// Makes a path absolute and resolves its symbolic links. Unlike `canonicalize`, this also works if the path does not
/// exist.
pub fn resolved(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    match (path.canonicalize(), path.parent(), path.file_name()) {
        (Ok(found), ..) => found,
        (Err(error), Some(parent), Some(name)) => match fs::read_link(&path) {
            // The path is a dangling symlink, so follow it manually. A symlink loop gives an error other than
            // `NotFound`, so the recursion terminates.
            Ok(target) if error.kind() == ErrorKind::NotFound => resolved(&parent.join(target)),
            _ => resolved(parent).join(name),
        },
        (Err(_), ..) => path,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_lies_beside_its_configuration() {
        assert_eq!(implied_data(Path::new("/a/config/cluster.toml")), Path::new("/a/data"));
        assert_eq!(implied_data(Path::new("/a/copy/cluster.toml")), Path::new("/a/copy/data"));
        assert_eq!(implied_data(Path::new("/etc/bazaar/cluster.toml")), Path::new("data"));
        let paths = ["/etc/bazaar/other.toml", "/etc/bazaar/a/cluster.toml", "/a/cluster.toml"];
        assert_eq!(paths.map(|path| is_installed(Path::new(path))), [true, false, false]);
    }

    #[test]
    fn a_deleted_directory_keeps_its_resolved_path() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("real/data")).unwrap();
        std::os::unix::fs::symlink("real", root.path().join("link")).unwrap();
        let data = root.path().join("link/data");
        let before = data.canonicalize().unwrap();
        fs::remove_dir(&data).unwrap();
        assert_eq!(resolved(&data), before);
        let beside = data.join("../other");
        assert_eq!(resolved(&beside), beside, "a missing directory has no known parent");
    }

    #[test]
    fn a_dangling_link_is_followed_and_a_loop_is_not() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().canonicalize().unwrap();
        for (link, target) in [("link", "missing"), ("loop", "loop")] {
            std::os::unix::fs::symlink(target, root.join(link)).unwrap();
            assert_eq!(resolved(&root.join(link)), root.join(target));
        }
    }

    #[test]
    fn the_search_finds_the_nearest_configuration_that_the_user_owns() {
        crate::testing::alone(async || {
            let checkout = env::current_dir().unwrap().join(CONFIG_DEFAULT);
            for directory in ["config", "second"] {
                fs::create_dir(directory).unwrap();
            }
            fs::write(CONFIG_DEFAULT, "").unwrap();
            assert_eq!(nearest_config(false), Path::new(CONFIG_DEFAULT));
            env::set_current_dir("second").unwrap();
            assert_eq!(nearest_config(false), checkout);
            let installed = Some(CONFIG_INSTALLED).filter(|file| Path::new(file).exists());
            assert_eq!(nearest_config(true), Path::new(installed.unwrap_or(CONFIG_DEFAULT)));
            fs::write("cluster.toml", "").unwrap();
            assert_eq!(nearest_config(false), Path::new("cluster.toml"));

            // Only root can give a file away. For others, the root directory belongs to a stranger.
            if geteuid().is_root() {
                std::os::unix::fs::chown("cluster.toml", Some(1), None).unwrap();
            } else {
                fs::remove_file("cluster.toml").unwrap();
                std::os::unix::fs::symlink("/", "cluster.toml").unwrap();
            }
            assert_eq!(nearest_config(false), checkout);
        });
    }
}
