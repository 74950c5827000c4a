//! `highwater generate`, run as a user runs it.

#![cfg(feature = "cli")]
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::{fs, process::Command};

fn generate(args: &[&str]) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_highwater")).arg("generate").args(args).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn cli_completion_script_for_every_shell_includes_options_of_subcommands() {
    for shell in ["bash", "elvish", "fish", "powershell", "zsh"] {
        assert!(generate(&["completions", shell]).contains("partitions"), "{shell}");
    }
}

#[test]
fn generated_bash_completion_script_completes_a_partial_subcommand() {
    let complete = "COMP_WORDS=(highwater topic cr); COMP_CWORD=2; _highwater highwater cr topic; echo $COMPREPLY";
    let script = tempfile::NamedTempFile::new().unwrap();
    fs::write(&script, generate(&["completions", "bash"]) + complete).unwrap();

    let output = Command::new("bash").arg(script.path()).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), "create\n");
}

#[test]
fn cli_prints_its_main_man_page_or_writes_one_man_page_per_command() {
    let main_page = generate(&["man"]);
    assert!(main_page.contains(".TH highwater 1") && main_page.contains(r"highwater\-chaos(1)"), "{main_page}");

    let temp = tempfile::tempdir().unwrap();
    let directory = temp.path().join("share/man1");
    generate(&["man", "--out", directory.to_str().unwrap()]);
    let page = fs::read_to_string(directory.join("highwater-topic-create.1")).unwrap();
    assert!(page.contains(r#".TH highwater-topic-create 1 " " "highwater "#) && page.contains("partitions"), "{page}");
}
