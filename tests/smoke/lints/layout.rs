//! Checks the structure of the product's source code. A test must say why it is skipped.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::LazyLock,
};

use bazaar_harness::project;
use regex::Regex;

const CRATES: [&str; 10] = [
    "catalog",
    "client/bulk",
    "client/cli",
    "client/load",
    "client/rust",
    "common/protocol",
    "common/runtime",
    "common/shop",
    "frontend",
    "order-raft",
];

fn files(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let files = paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] });
    files.filter(|path| path.extension() == Some("rs".as_ref())).collect()
}

#[test]
fn a_module_with_submodules_is_a_mod_rs() {
    for file in CRATES.into_iter().flat_map(|name| files(&project().join(name).join("src"))) {
        assert!(!file.with_extension("").is_dir(), "move {} into its directory, as mod.rs", file.display());
    }
}

/// Attributes that skip a test for any reason other than a missing feature or the platform.
fn unplanned_skips(code: &str) -> Vec<String> {
    static SKIP: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"#\[(cfg_attr\([^\]]*,)?ignore[^\]]*\]").unwrap());
    static PLANNED: LazyLock<Regex> = LazyLock::new(|| {
        let need = r#"(feature="[a-z0-9]+"|target_os="linux",target_env="gnu")"#;
        Regex::new(&format!(r#"^#\[cfg_attr\(not\(({need}|all\(({need},?)+\))\),ignore="[^"]+"\)\]$"#)).unwrap()
    });
    let compact: String = code.split_whitespace().collect();
    SKIP.find_iter(&compact).map(|skip| skip.as_str().to_owned()).filter(|skip| !PLANNED.is_match(skip)).collect()
}

/// With all features enabled, as on a fully equipped machine, no test is skipped.
#[test]
fn a_test_is_skipped_only_for_a_declared_need() {
    for unplanned in ["ignore", r#"ignore = "flaky""#, r#"cfg_attr(feature = "root", ignore = "flaky")"#] {
        assert_eq!(unplanned_skips(&format!("#[{unplanned}]")).len(), 1, "this check overlooks {unplanned}");
    }
    for file in CRATES.into_iter().chain(["tests"]).flat_map(|directory| files(&project().join(directory))) {
        let skips = unplanned_skips(&fs::read_to_string(&file).unwrap());
        assert!(skips.is_empty(), "{} has {skips:?}; declare what the test needs, see tests/README.md", file.display());
    }
}
