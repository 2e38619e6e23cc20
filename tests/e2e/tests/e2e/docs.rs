//! The documentation stays short, and its links lead somewhere.

use std::{fs, path::PathBuf};

use anyhow::{Result, ensure};
use bazaar_tests::{faults::disk::files, project};
use regex::Regex;

const WORDS_MAX: usize = 30_000;
const README_WORDS_MAX: usize = 1_200;
const OUTSIDE_DOCS: [&str; 7] = [
    "README.md",
    "ARCHITECTURE.md",
    "CONTRIBUTING.md",
    "CHANGELOG.md",
    "client/python/README.md",
    "client/typescript/README.md",
    "examples/tickets/README.md",
];

/// Paths and texts, the README first.
fn pages() -> Result<Vec<(PathBuf, String)>> {
    let docs = files(&project().join("docs"))?.into_iter().filter(|path| path.extension() == Some("md".as_ref()));
    let paths = OUTSIDE_DOCS.into_iter().map(|name| project().join(name)).chain(docs);
    paths.map(|path| Ok((path.clone(), fs::read_to_string(path)?))).collect()
}

#[test]
fn the_documentation_is_short() -> Result<()> {
    let words: Vec<usize> = pages()?.iter().map(|(_, text)| text.split_whitespace().count()).collect();
    let all: usize = words.iter().sum();
    ensure!(words[0] < README_WORDS_MAX && all <= WORDS_MAX, "{all} words, {} in the README; drop a topic", words[0]);
    Ok(())
}

#[test]
fn every_link_has_a_target_and_the_index_has_every_page() -> Result<()> {
    let link = Regex::new(r"\]\(([^)#:]*)(?:#([^)]+))?\)")?;
    let punctuation = Regex::new(r"[^a-z0-9 -]")?;
    let anchor = |heading: &str| punctuation.replace_all(&heading.to_lowercase(), "").trim().replace(' ', "-");
    let index = fs::read_to_string(project().join("docs/README.md"))?;
    let mut wrong = Vec::new();
    for (path, text) in pages()? {
        let in_docs = path.strip_prefix(project().join("docs")).ok().and_then(|name| name.to_str());
        if in_docs.is_some_and(|name| name != "README.md" && !index.contains(&format!("]({name}"))) {
            wrong.push(format!("the index lacks {}", path.display()));
        }
        for found in link.captures_iter(&text) {
            let target = if found[1].is_empty() { path.clone() } else { path.with_file_name(&found[1]) };
            let has_heading = |wanted: regex::Match| {
                let text = fs::read_to_string(&target).unwrap_or_default();
                text.lines().any(|line| line.starts_with('#') && anchor(line) == wanted.as_str())
            };
            if !target.exists() || !found.get(2).is_none_or(has_heading) {
                wrong.push(format!("{}: {}", path.display(), &found[0]));
            }
        }
    }
    ensure!(wrong.is_empty(), "{wrong:#?}");
    Ok(())
}
