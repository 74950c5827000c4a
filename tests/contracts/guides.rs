//! Checks that the Rust code in the guides is taken from programs that are compiled and run, and that the common jobs
//! on the crate's front page stay short.

use std::{collections::BTreeSet, fs, path::Path};

const GUIDES: &[&str] = &[
    "docs/guides/embedding.md",
    "docs/guides/handlers.md",
    "docs/guides/producing-and-consuming.md",
    "docs/guides/request-reply.md",
    "docs/guides/testing.md",
    "docs/guides/transactions.md",
];
const JOBS: &str = include_str!("../jobs/src/lib.rs");
/// Each job with the most lines and type names that it may take. Imports and closing braces do not count.
const JOB_BUDGETS: &[(&str, usize, usize)] = &[
    ("connect", 1, 0),
    ("produce", 4, 2),
    ("group", 6, 0),
    ("push", 2, 1),
    ("embed one node", 2, 1),
    ("embed three nodes", 2, 1),
    ("test", 8, 3),
];

#[test]
fn every_rust_code_block_in_the_user_guides_is_an_excerpt_of_an_example_program() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let examples: Vec<String> = fs::read_dir(root.join("examples"))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "rs"))
        .map(|path| fs::read_to_string(path).unwrap())
        .chain([JOBS.to_owned()])
        .collect();

    for guide in GUIDES {
        let text = fs::read_to_string(root.join(guide)).unwrap();
        let blocks = rust_blocks(&text);
        assert!(!blocks.is_empty(), "{guide} has no Rust blocks");

        for block in blocks {
            let found = examples.iter().any(|example| is_excerpt(block, example));
            assert!(found, "{guide} has a Rust block that is neither in examples/ nor in tests/jobs/:\n{block}");
        }
    }
}

#[test]
fn guide_to_other_languages_shows_each_example_program_in_full() {
    let page = include_str!("../../docs/guides/other-languages.md");
    for (language, program) in [
        ("python", include_str!("../../examples/clients/python/orders.py")),
        ("go", include_str!("../../examples/clients/go/main.go")),
        ("java", include_str!("../../examples/clients/java/Orders.java")),
        ("js", include_str!("../../examples/clients/node/orders.js")),
    ] {
        assert!(
            page.contains(&format!("```{language}\n{program}```")),
            "the {language} block differs from its example"
        );
    }
}

#[test]
fn common_jobs_stay_within_their_budgets_of_lines_and_type_names() {
    for &(name, lines_max, types_max) in JOB_BUDGETS {
        let code = job(name);
        let lines = code.lines().filter(|line| line.chars().any(char::is_alphanumeric)).count();

        let words = code.split(|character: char| !character.is_alphanumeric() && character != '_');
        let is_type = |word: &&str| word.starts_with(char::is_uppercase) && word.contains(char::is_lowercase);
        let types: BTreeSet<_> = words.filter(is_type).filter(|word| *word != "Ok").collect();

        println!("{name}: {lines} lines, {} type names", types.len());
        assert!(lines <= lines_max, "{name} takes {lines} lines");
        assert!(types.len() <= types_max, "{name} names {types:?}");
    }
}

#[test]
fn front_page_of_the_crate_shows_each_common_job() {
    let page = include_str!("../../src/lib.rs").lines().filter_map(|line| line.strip_prefix("//! "));
    let visible = page.filter(|line| !line.starts_with("# ")).collect::<Vec<_>>().join("\n");
    for (name, ..) in JOB_BUDGETS {
        assert!(is_excerpt(job(name), &visible), "src/lib.rs does not show the job {name}");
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

fn job(name: &str) -> &'static str {
    let (_, rest) = JOBS.split_once(&format!("// job: {name}\n")).unwrap();
    rest.split_once("// end\n").unwrap().0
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
