//! Runs the shell commands of `README.md`, `docs/getting-started.md` and `docs/guides/` as a user would type them.
//!
//! Each page gets a fresh directory, which is also `$HOME`, and its own `highwater dev` cluster. Each `sh` block is one
//! bash script, and every command in it must succeed. A `text` block directly after it is the expected output, stdout
//! and stderr together. There `...` matches any text; spacing, decimal fractions (which are durations) and notices
//! of a long wait are ignored.
//!
//! | in a page | what the test does |
//! |---|---|
//! | `highwater dev`, alone in its block | starts the cluster on free ports; otherwise the first command starts it |
//! | `cargo run -- ARGS` | runs `highwater ARGS` |
//! | any other `cargo` command | only checks that the packages, targets and unit test that it names exist |
//! | `highwater chaos` | runs it for 9 s, a scenario on free ports; `--kill` must cause a failover |
//! | `127.0.0.1:9092` | uses the cluster's first Kafka address |
//! | `kcat`, if it is not installed | skips the rest of the page, and reports that |
//! | `<!-- test: interrupt -->` before a block | sends Ctrl-C to its last command once the expected output is there |
//! | `<!-- test: numbers vary -->` before a block | lets any number in the expected output match any other |

mod cargo;
mod checks;
mod page;
mod terminal;

use crate::support::{self, format_seconds};
use page::Block;
use std::{fs, io::Write as _, path::Path, time::Instant};
use terminal::{DevCluster, Terminal};

const REPOSITORY: &str = env!("CARGO_MANIFEST_DIR");
/// Programs that pages use, and that a developer's machine need not have.
const OPTIONAL_TOOLS: [&str; 1] = ["kcat"];
const DOCUMENTED_KAFKA_ADDRESS: &str = "127.0.0.1:9092";

#[test]
fn shell_commands_in_the_readme_run_as_documented() {
    run_page("README.md");
}

#[test]
fn shell_commands_in_the_getting_started_page_run_as_documented() {
    run_page("docs/getting-started.md");
}

#[test]
fn shell_commands_in_every_user_guide_run_as_documented() {
    let entries = fs::read_dir(Path::new(REPOSITORY).join("docs/guides")).unwrap();
    let mut names: Vec<String> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.retain(|name| name.ends_with(".md"));
    names.sort();
    assert!(!names.is_empty(), "docs/guides has no pages");

    for name in names {
        run_page(&format!("docs/guides/{name}"));
    }
}

fn read_page(path: &str) -> String {
    fs::read_to_string(Path::new(REPOSITORY).join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

fn run_page(path: &str) {
    let _guard = support::run_exclusively();
    let started = Instant::now();
    let terminal = Terminal::new();
    let mut cluster = None;

    for block in page::parse_blocks(&read_page(path)) {
        let location = format!("{path}:{}", block.line);
        let commands: Vec<String> = block.commands.iter().filter_map(|line| translate(line, &location)).collect();
        if commands.is_empty() {
            continue;
        }

        if let Some(tool) = find_missing_tool(&terminal, &commands) {
            // The test harness captures only the print macros, so this is visible in a run that passes.
            let _ = writeln!(std::io::stderr(), "skipped from {location} on: {tool} is not installed");
            break;
        }

        let cluster = cluster.get_or_insert_with(|| DevCluster::start(&terminal));
        let output = if commands == ["highwater dev"] {
            cluster.banner.clone()
        } else {
            let script = commands.join("\n").replace(DOCUMENTED_KAFKA_ADDRESS, &cluster.kafka_address());
            run_block(&terminal, &block, &script, &location)
        };
        let expected = block.output.as_deref().unwrap_or_default();
        assert!(block.accepts(&output), "{location}: the page shows\n{expected}\nbut the output is\n{output}");

        let kills_nodes = commands.iter().any(|command| command.contains("chaos --kill"));
        assert!(!(kills_nodes && output.contains("failovers 0")), "{location}: no leader was killed\n{output}");
    }

    if let Some(cluster) = cluster {
        cluster.stop();
    }
    eprintln!("{path}: {}", format_seconds(started.elapsed()));
}

/// Returns the command to run for a line of a page, if any.
fn translate(line: &str, location: &str) -> Option<String> {
    let command = line.split_once(" # ").map_or(line, |(command, _)| command).trim_end();

    if let Some(arguments) = command.strip_prefix("cargo run -- ") {
        return translate(&format!("highwater {arguments}"), location);
    }
    if command.starts_with("cargo ") {
        let unknown = cargo::find_unknown_name(command);
        assert_eq!(unknown, None, "{location}: `{command}` names something that does not exist");
        return None;
    }

    Some(match command.starts_with("highwater chaos") {
        true if command.contains(".toml") => format!("{command} --minutes 0.15 --port {}", terminal::free_base_port()),
        true => format!("{} --for 9s", command.replace(" --for 1m", "")),
        false if command == "highwater dev" => command.to_owned(),
        false => line.to_owned(),
    })
}

fn find_missing_tool(terminal: &Terminal, commands: &[String]) -> Option<&'static str> {
    let is_used = |tool: &str| commands.iter().flat_map(|line| line.split_whitespace()).any(|word| word == tool);
    OPTIONAL_TOOLS.into_iter().find(|tool| is_used(tool) && !terminal.succeeds(&format!("command -v {tool}")))
}

/// Runs a block's script, asserts success, and returns its output up to its end or interruption.
fn run_block(terminal: &Terminal, block: &Block, script: &str, location: &str) -> String {
    if block.is_interrupted {
        let (setup, last) = script.rsplit_once('\n').unwrap_or(("", script));
        let mut running = terminal.spawn(&format!("{setup}\nexec {last}"));
        let output = running.wait_for_output(location, |output| block.accepts(output));
        running.interrupt(location);
        return output;
    }

    terminal.spawn(script).wait_for_success(location)
}
