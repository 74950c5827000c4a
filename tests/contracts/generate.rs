//! `highwater generate`, run as a user runs it.

use std::{fs, process::Command};

const VISIBLE_BENCHMARKS: [&str; 4] = ["produce", "consume", "latency", "work"];
const HIDDEN_BENCHMARKS: [&str; 7] = ["group", "queues", "moves", "compaction", "quotas", "routing", "acls"];

fn run(args: &[&str]) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_highwater")).args(args).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

fn generate(args: &[&str]) -> String {
    run(&[&["generate"], args].concat())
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

#[test]
fn help_man_pages_and_completions_list_only_the_benchmarks_for_users() {
    let help = run(&["bench", "--help"]);
    let completions = generate(&["completions", "elvish"]);
    let pages = tempfile::tempdir().unwrap();
    generate(&["man", "--out", pages.path().to_str().unwrap()]);

    let listings = |name: &str| {
        [
            help.contains(&format!("\n  {name} ")),
            completions.contains(&format!("'highwater;bench;{name}'")),
            pages.path().join(format!("highwater-bench-{name}.1")).exists(),
        ]
    };
    for name in VISIBLE_BENCHMARKS {
        assert_eq!(listings(name), [true; 3], "{name}");
    }
    for name in HIDDEN_BENCHMARKS {
        assert_eq!(listings(name), [false; 3], "{name}");
    }
}

#[test]
fn hidden_benchmarks_are_still_commands() {
    for name in HIDDEN_BENCHMARKS {
        let help = run(&["bench", name, "--help"]);
        assert!(help.contains(&format!("Usage: highwater bench {name} ")), "{help}");
    }
}
