//! Checks the structure of the product's source code. Test code may import anything, but must say why it is skipped.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    sync::LazyLock,
};

use bazaar_harness::project;
use regex::Regex;

const CRATES: [&str; 9] = [
    "catalog",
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

/// The paths in a file. `a::{b, c as d}` gives `a::b` and `a::c::d`, so an import ends with the name that it defines.
fn paths(file: &Path) -> Vec<Vec<String>> {
    let text = fs::read_to_string(file).unwrap();
    let code = text.split("mod tests {").next().unwrap();
    let mut paths = Vec::new();
    let mut path = Vec::new();
    let mut prefixes = Vec::<Vec<String>>::new();
    let mut previous = "";
    for token in Regex::new(r"(?-u:\w)+|//.*|::|\S").unwrap().find_iter(code).map(|token| token.as_str()) {
        match (previous, token) {
            (_, "::" | "as") => {}
            ("::", "{") => prefixes.push(std::mem::take(&mut path)),
            (_, "}") => drop(prefixes.pop()),
            ("::" | "as", name) => path.push(name.to_owned()),
            (_, name) => {
                paths.push(path);
                path = prefixes.last().cloned().unwrap_or_default();
                path.push(name.to_owned());
            }
        }
        previous = token;
    }
    paths.retain(|path| path.len() > 1 && !path.contains(&",".to_owned()));
    paths
}

/// The top-level modules that each top-level module imports. `lib` stands for the items that `lib.rs` defines.
fn imports(src: &Path) -> BTreeMap<String, BTreeSet<String>> {
    let is_module = |name: &str| src.join(name).is_dir() || src.join(format!("{name}.rs")).exists();
    let root = fs::read_to_string(src.join("lib.rs")).unwrap();
    let mut in_root = paths(&src.join("lib.rs"));
    for path in &mut in_root {
        path.retain(|name| name != "crate" && name != "self");
    }
    let mut imports =
        BTreeMap::from([("lib".to_owned(), BTreeSet::from_iter(in_root.iter().map(|path| path[0].clone())))]);
    for file in files(src) {
        assert!(!file.with_extension("").is_dir(), "move {} into its directory, as mod.rs", file.display());
        let relative = file.strip_prefix(src).unwrap().with_extension("");
        let module: Vec<&str> = relative.to_str().unwrap().split('/').filter(|name| *name != "mod").collect();
        if module.iter().any(|name| name.starts_with("test")) {
            continue;
        }
        for path in paths(&file) {
            let name = match path.iter().take_while(|name| *name == "super").count() {
                0 if path[0] == "crate" => &path[1],
                levels if levels == module.len() => &path[levels],
                _ => continue,
            };
            let imported = match in_root.iter().find(|path| path.last() == Some(name)) {
                _ if is_module(name) => name,
                Some(reexport) if !root.contains(&format!("fn {name}(")) => &reexport[0],
                _ => "lib",
            };
            imports.entry(module[0].to_owned()).or_default().insert(imported.to_owned());
        }
    }
    imports
}

#[test]
fn top_level_modules_have_one_style_and_no_import_cycles() {
    let mut cycles = Vec::new();
    for name in CRATES {
        let imports = imports(&project().join(name).join("src"));
        let mut edges: Vec<_> = imports.iter().flat_map(|(from, all)| all.iter().map(move |to| (from, to))).collect();
        edges.retain(|(from, to)| from != to);
        // Remove imports that begin or end a chain. What remains lies on cycles, or between them.
        for _ in 0..imports.len() {
            let (importers, imported): (Vec<_>, Vec<_>) = edges.iter().copied().unzip();
            edges.retain(|(from, to)| imported.contains(from) && importers.contains(to));
        }
        cycles.extend(edges.iter().map(|(from, to)| format!("{name}: {from} imports {to}")));
    }
    assert!(cycles.is_empty(), "these imports form cycles: {cycles:#?}");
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
