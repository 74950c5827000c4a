//! Checks that the manual names releases by their numbers: only the page of releases has commit hashes, and examples
//! show the current version.

use super::{
    links::without_code_blocks,
    page::{files, is_updating, read},
};

const RELEASES: &str = "docs/operations/releases.md";
/// Length of the shortest abbreviation of a hash.
const SHORT_HASH_LEN: usize = 7;

#[test]
fn page_of_releases_and_examples_show_the_current_version() {
    let version = env!("CARGO_PKG_VERSION");
    for (path, text) in [
        (RELEASES, format!("| {version} | Current |")),
        (RELEASES, format!("## Upgrading to {version}\n")),
        ("docs/getting-started.md", format!(" {version} ")),
        ("docs/operations/deployment.md", format!("/highwater:{version} ")),
        ("config/helm/values.yaml", format!("/highwater:{version}.")),
    ] {
        assert!(read(path).contains(&text), "{path} does not contain {text:?}");
    }
}

#[test]
fn only_the_page_of_releases_contains_commit_hashes() {
    if is_updating() {
        // Other tests are rewriting the pages.
        return;
    }

    let releases = read(RELEASES);
    let mut pages = files("docs", ".md");
    pages.push("README.md".into());

    let mut problems = Vec::new();
    for page in pages.iter().filter(|page| page.as_str() != RELEASES) {
        problems.extend(commit_hashes(&read(page), &releases).iter().map(|hash| format!("{page}: {hash}")));
    }
    assert!(problems.is_empty(), "name releases by their numbers, not by commits:\n{}", problems.join("\n"));
}

#[test]
fn hash_check_finds_any_hash_in_prose_and_only_those_of_releases_in_code_blocks() {
    let page = "Since `abc1234`, 10000000 records are defaced.\n\n```text\nplan 7323d287 at 0123abcd\n```\n";
    assert_eq!(commit_hashes(page, "| 0.1.0 | `0123abc` |"), ["abc1234", "0123abcd"]);
}

/// Returns the hashes on a page. Code blocks show other hexadecimal ids, so only the hashes of releases count there.
fn commit_hashes(page: &str, releases: &str) -> Vec<String> {
    let in_prose = hexadecimal_words(&without_code_blocks(page));
    let released = hexadecimal_words(&without_code_blocks(releases));

    let mut words = hexadecimal_words(page);
    words.retain(|word| {
        in_prose.contains(word) || released.iter().any(|hash| word.starts_with(&hash[..SHORT_HASH_LEN]))
    });
    words
}

/// Returns the words that look like a hash: hexadecimal, with both digits and letters.
fn hexadecimal_words(text: &str) -> Vec<String> {
    let mut found = Vec::new();
    for word in text.split(|c: char| !c.is_ascii_alphanumeric()) {
        let is_hexadecimal = word.chars().all(|c| matches!(c, '0'..='9' | 'a'..='f'));
        let is_mixed = word.chars().any(|c| c.is_ascii_digit()) && word.chars().any(|c| c.is_ascii_alphabetic());
        if is_hexadecimal && is_mixed && (SHORT_HASH_LEN..=40).contains(&word.len()) {
            found.push(word.to_owned());
        }
    }
    found
}
