//! Checks the names in a `cargo` command without running it.

use super::REPOSITORY;
use serde_json::Value;
use std::{process::Command, sync::LazyLock};

/// The workspace's packages, as `cargo metadata` describes them.
static PACKAGES: LazyLock<Vec<Value>> = LazyLock::new(|| {
    let arguments = ["metadata", "--format-version=1", "--no-deps", "--offline"];
    let output = Command::new(env!("CARGO")).args(arguments).current_dir(REPOSITORY).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let metadata: Value = serde_json::from_slice(&output.stdout).unwrap();
    metadata["packages"].as_array().unwrap().clone()
});

/// Returns the first package, target or unit test that `command` names and the workspace lacks.
pub(super) fn find_unknown_name(command: &str) -> Option<&str> {
    let words: Vec<&str> = command.split_whitespace().take_while(|word| *word != "--").collect();
    let exists = |option: &str, name: &str| match option {
        "-p" | "--package" => PACKAGES.iter().any(|package| package["name"] == name),
        "--bin" | "--example" | "--test" => has_target(option.trim_start_matches('-'), name),
        "--lib" if !name.starts_with('-') => has_function_or_module(name),
        _ => true,
    };
    words.windows(2).find(|pair| !exists(pair[0], pair[1])).map(|pair| pair[1])
}

fn has_target(kind: &str, name: &str) -> bool {
    let mut targets = PACKAGES.iter().flat_map(|package| package["targets"].as_array().unwrap());
    targets.any(|target| target["kind"][0] == kind && target["name"] == name)
}

/// Whether the last segment of a test filter is part of the name of a function or module.
fn has_function_or_module(filter: &str) -> bool {
    let pattern = format!("(fn|mod) [a-z0-9_]*{}", filter.rsplit("::").next().unwrap());
    let mut grep = Command::new("grep");
    grep.args(["-rqE", &pattern, "src", "raft/src", "chaos/src"]).current_dir(REPOSITORY).status().unwrap().success()
}

#[test]
fn docs_checker_reports_cargo_commands_that_name_a_nonexistent_package_target_or_test() {
    assert_eq!(find_unknown_name("cargo test -p highwater --test cluster manual"), None);
    assert_eq!(find_unknown_name("cargo test -p missing"), Some("missing"));
    assert_eq!(find_unknown_name("cargo run --example cluster"), Some("cluster"));
    assert_eq!(find_unknown_name("cargo test --lib no_test_has_this_name"), Some("no_test_has_this_name"));
}
