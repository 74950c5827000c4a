//! Checks that the Rust code in the guides is taken from `examples/`, where it is compiled and run.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::{fs, path::Path};

const GUIDES: &[&str] = &["docs/guides/embedding.md", "docs/guides/testing.md"];

#[test]
fn every_rust_code_block_in_the_user_guides_is_an_excerpt_of_an_example_program() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let examples: Vec<String> = fs::read_dir(root.join("examples"))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "rs"))
        .map(|path| fs::read_to_string(path).unwrap())
        .collect();

    for guide in GUIDES {
        let text = fs::read_to_string(root.join(guide)).unwrap();
        let blocks = rust_blocks(&text);
        assert!(!blocks.is_empty(), "{guide} has no Rust blocks");

        for block in blocks {
            let found = examples.iter().any(|example| is_excerpt(block, example));
            assert!(found, "{guide} has a Rust block that is in no file in examples/:\n{block}");
        }
    }
}

#[test]
fn docs_checker_accepts_a_code_excerpt_only_if_it_equals_its_source_apart_from_indentation() {
    let source = "fn main() {\n    first();\n    second();\n    third();\n}\n";
    assert!(is_excerpt("first();\nsecond();\n", source));
    assert!(!is_excerpt("first();\nthird();\n", source));
    assert!(!is_excerpt("first(1);\n", source));
    assert!(!is_excerpt("", source));
}

/// Returns the contents of the fenced Rust code blocks in a Markdown page.
fn rust_blocks(page: &str) -> Vec<&str> {
    let fenced = page.split("```").skip(1).step_by(2).filter_map(|block| block.split_once('\n'));
    fenced.filter(|(language, _)| language.starts_with("rust")).map(|(_, code)| code).collect()
}

/// Whether `block` equals consecutive lines of `source`, ignoring indentation.
fn is_excerpt(block: &str, source: &str) -> bool {
    let [block, source] = [block, source].map(|text| text.trim().lines().map(str::trim).collect::<Vec<_>>());
    !block.is_empty() && source.windows(block.len()).any(|lines| lines == block)
}
