//! The README stays short, and documentation links resolve.

use std::{fs, path::PathBuf};

use anyhow::{Context, Result, ensure};
use bazaar_harness::{faults::disk::files, project};
use regex::Regex;

const README_WORDS_MAX: usize = 1_200;
const OUTSIDE_DOCS: [&str; 11] = [
    "README.md",
    "ARCHITECTURE.md",
    "CONTRIBUTING.md",
    "CHANGELOG.md",
    "SECURITY.md",
    "client/python/README.md",
    "client/rust/README.md",
    "client/typescript/README.md",
    "examples/tickets/README.md",
    "scripts/README.md",
    "tests/README.md",
];

/// Paths and texts.
fn pages() -> Result<Vec<(PathBuf, String)>> {
    let docs = files(&project().join("docs"))?.into_iter().filter(|path| path.extension() == Some("md".as_ref()));
    let paths = OUTSIDE_DOCS.into_iter().map(|name| project().join(name)).chain(docs);
    paths.map(|path| Ok((path.clone(), fs::read_to_string(path)?))).collect()
}

#[test]
fn the_readme_is_short() -> Result<()> {
    let words = fs::read_to_string(project().join("README.md"))?.split_whitespace().count();
    ensure!(words < README_WORDS_MAX, "the README has {words} words; drop a topic");
    Ok(())
}

#[test]
fn every_link_has_a_target_and_the_index_has_every_page() -> Result<()> {
    let link = Regex::new(r"\]\(([^)#:]*)(?:#L\d+|#([^)]+))?\)")?;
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

/// With `UPDATE_DOCS`, this refreshes the line numbers instead.
#[test]
fn the_reading_list_links_to_the_lines_of_its_items() -> Result<()> {
    let list = project().join("docs/internals/reading-list.md");
    let old = fs::read_to_string(&list)?;
    let mut new = old.clone();
    for found in Regex::new(r"(\[`(?:(\w+)::)?(\w+)`\]\(([^)#]+))[^)]*\)")?.captures_iter(&old) {
        let code = fs::read_to_string(list.with_file_name(&found[4]))?;
        let owner = found.get(2).map_or(String::new(), |owner| format!(r"^impl[^\n]* {}\b.*?", owner.as_str()));
        let definition = Regex::new(&format!(r"(?ms){owner}(fn|struct|enum|trait|pub) {}\b", &found[3]))?;
        let end = definition.find(&code).with_context(|| format!("{} is stale", &found[0]))?.end();
        new = new.replace(&found[0], &format!("{}#L{})", &found[1], code[..end].lines().count()));
    }
    if std::env::var_os("UPDATE_DOCS").is_some() {
        return Ok(fs::write(list, new)?);
    }
    ensure!(new == old, "items of the reading list have moved; run: scripts/check/lint --format");
    Ok(())
}

/// The tests kill the example at every line. That covers the guide only if both have the same code.
#[test]
fn the_checkout_of_the_shop_guide_is_that_of_the_example() -> Result<()> {
    let guide = fs::read_to_string(project().join("docs/guides/shop.md"))?;
    let code = fs::read_to_string(project().join("examples/tickets/checkout.py"))?;
    ensure!(guide.contains(&format!("```python\n{code}```")), "the checkout in shop.md differs from checkout.py");
    Ok(())
}

/// A registry shows a package's README without the rest of the repository.
#[test]
fn the_readmes_of_the_packages_have_no_relative_links() -> Result<()> {
    let relative = Regex::new(r"\]\([^):]*\)")?;
    for language in ["python", "rust", "typescript"] {
        let readme = fs::read_to_string(project().join("client").join(language).join("README.md"))?;
        let link = relative.find(&readme).map(|found| found.as_str());
        ensure!(link.is_none(), "the README for {language} has the relative link {link:?}");
    }
    Ok(())
}

/// By default, zsh passes a pasted `#` to the command, or runs it as one.
#[test]
fn no_block_of_commands_has_a_comment() -> Result<()> {
    for (page, text) in pages()? {
        let blocks = text.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
        for line in blocks.flat_map(str::lines) {
            ensure!(!line.split_whitespace().any(|word| word == "#"), "{} has a comment in: {line}", page.display());
        }
    }
    Ok(())
}
