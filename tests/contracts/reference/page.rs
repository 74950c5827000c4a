//! Reads source files and pages, and compares a page with its generated parts.

use std::{env, fs, path::Path};

const BEGIN: &str = "<!-- generated -->";
const END: &str = "<!-- /generated -->";

pub(crate) fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

pub(crate) fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Lists the files in and below `dir` that have this extension, sorted, as paths from the repository's root.
pub(crate) fn files(dir: &str, extension: &str) -> Vec<String> {
    let mut found = Vec::new();
    for entry in fs::read_dir(root().join(dir)).unwrap() {
        let path = format!("{dir}/{}", entry.unwrap().file_name().display());
        if root().join(&path).is_dir() {
            found.extend(files(&path, extension));
        } else if path.ends_with(extension) {
            found.push(path);
        }
    }
    found.sort();
    found
}

/// Returns the text after the first `start`, up to the next `end`; an empty string if either is missing.
pub(crate) fn between<'a>(text: &'a str, start: &str, end: &str) -> &'a str {
    text.split_once(start).and_then(|(_, rest)| rest.split_once(end)).map_or("", |(inner, _)| inner)
}

pub(crate) fn is_updating() -> bool {
    env::var_os("UPDATE_DOCS").is_some()
}

/// Compares the generated parts of a reference page with `parts`, or rewrites them if `UPDATE_DOCS` is set.
pub(crate) fn assert_generated(page: &str, parts: &[String]) {
    let path = format!("docs/reference/{page}.md");
    let actual = read(&path);
    assert_eq!(actual.matches(BEGIN).count(), parts.len(), "{path} has the wrong number of generated parts");

    let mut sections = actual.split(BEGIN);
    let mut expected = sections.next().unwrap().to_owned();
    for (section, part) in sections.zip(parts) {
        expected += &format!("{BEGIN}\n\n{}\n\n{END}{}", part.trim(), section.split_once(END).unwrap().1);
    }

    if is_updating() {
        fs::write(root().join(&path), expected).unwrap();
    } else if actual != expected {
        let (found, wanted) = actual.lines().zip(expected.lines()).find(|(a, b)| a != b).unwrap_or_default();
        panic!(
            "{path} is out of date; run `UPDATE_DOCS=1 cargo test --test contracts reference`\npage: {found}\ncode: {wanted}"
        );
    }
}

/// Asserts that each name is the first cell of a table row on a reference page.
pub(crate) fn assert_rows<'a>(page: &str, names: impl IntoIterator<Item = &'a str>) {
    let text = read(&format!("docs/reference/{page}.md"));
    let names: Vec<_> = names.into_iter().collect();
    assert!(!names.is_empty(), "found no names to look up in {page}.md");

    let missing: Vec<_> = names.iter().filter(|name| !text.contains(&format!("\n| `{name}` |"))).collect();
    assert!(missing.is_empty(), "docs/reference/{page}.md needs table rows for {missing:?}");
}

/// Starts a table whose column titles are separated by `|`.
pub(crate) fn table(titles: &str) -> String {
    let titles: Vec<_> = titles.split('|').collect();
    format!("{}|{}\n", row(&titles), "---|".repeat(titles.len()))
}

pub(crate) fn row(cells: &[&str]) -> String {
    let cells: Vec<_> = cells.iter().map(|cell| cell.trim().replace('\n', " ").replace('|', "\\|")).collect();
    format!("| {} |\n", cells.join(" | "))
}

/// A line of Rust source, with the doc comment and the attributes above it.
#[derive(Default)]
pub(crate) struct Declaration {
    pub(crate) line: String,
    pub(crate) doc: String,
    pub(crate) attributes: String,
}

/// Splits a source file into declarations. It relies on rustfmt's layout, and on attributes that fit on one line.
pub(crate) fn declarations(path: &str) -> Vec<Declaration> {
    let mut all = Vec::new();
    let mut next = Declaration::default();
    for line in read(path).lines() {
        if let Some(doc) = line.trim().strip_prefix("///") {
            next.doc += doc;
        } else if line.trim().starts_with("#[") {
            next.attributes += line.trim();
        } else {
            next.line = line.into();
            next.doc = without_rustdoc_links(next.doc.trim());
            all.push(std::mem::take(&mut next));
        }
    }
    all
}

/// Returns the doc comment of the first declaration that starts with `prefix`.
pub(crate) fn doc_of<'a>(declarations: &'a [Declaration], prefix: &str) -> &'a str {
    let found = declarations.iter().find(|it| it.line.trim().starts_with(prefix) && !it.doc.is_empty());
    &found.unwrap_or_else(|| panic!("found no doc comment for `{prefix}`")).doc
}

/// Replaces each link to a Rust item by its text. Links to web pages stay.
fn without_rustdoc_links(doc: &str) -> String {
    let Some((before, rest)) = doc.split_once('[') else { return doc.into() };
    let Some((text, after)) = rest.split_once(']') else { return doc.into() };

    match after.strip_prefix('(').and_then(|target| target.split_once(')')) {
        Some((target, after)) if !target.contains("://") => format!("{before}{text}{}", without_rustdoc_links(after)),
        None if text.starts_with('`') && text.ends_with('`') => {
            format!("{before}{text}{}", without_rustdoc_links(after))
        }
        _ => format!("{before}[{}", without_rustdoc_links(rest)),
    }
}

#[test]
fn links_to_rust_items_become_their_text_and_other_brackets_stay() {
    let doc = "[timed](Options::is_timed), [`Lease`], [`at`](Self::at), `[[listener]]`, [RFC](https://example.org)";
    assert_eq!(without_rustdoc_links(doc), "timed, `Lease`, `at`, `[[listener]]`, [RFC](https://example.org)");
}
