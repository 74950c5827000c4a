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
//! | `tests/run` | only lists the parts |
//! | `highwater chaos` | runs it for 9 s, a scenario on free ports; `--kill` must cause a failover |
//! | `127.0.0.1:9092` | uses the cluster's first Kafka address |
//! | `kafka-1:9092,kafka-2:9092` | uses a second cluster, which has a topic `shop.orders` |
//! | any other host and port | fails without running the block |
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
const DOCUMENTED_MIRROR_SOURCE: &str = "kafka-1:9092,kafka-2:9092";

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

    names.retain(|name| std::panic::catch_unwind(|| run_page(&format!("docs/guides/{name}"))).is_err());
    assert!(names.is_empty(), "the commands of these guides fail: {names:?}");
}

#[test]
fn docs_checker_finds_addresses_of_other_machines() {
    assert_eq!(find_remote_address("check --from kafka://127.0.0.1:9092,kafka-3:9092"), Some("kafka-3:9092"));
    assert_eq!(find_remote_address("echo a:1 | kcat -b localhost:9092 # at 2030-01-01T10:30:00Z"), None);
}

fn read_page(path: &str) -> String {
    fs::read_to_string(Path::new(REPOSITORY).join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

fn run_page(path: &str) {
    let _guard = support::run_exclusively();
    let started = Instant::now();
    let terminal = Terminal::new();
    let mut cluster = None;
    let mut mirror_source = None;

    for block in page::parse_blocks(&read_page(path)) {
        let location = format!("{path}:{}", block.line);
        let commands: Vec<String> = block.commands.iter().filter_map(|line| translate(line, &location)).collect();
        if commands.is_empty() {
            continue;
        }

        if let Some(tool) = find_missing_tool(&terminal, &commands) {
            // The test harness captures only the print macros, so this is visible in a run that passes.
            let _ = writeln!(std::io::stderr(), "not run: the commands from {location} on; {tool} is not installed");
            break;
        }

        let cluster = cluster.get_or_insert_with(|| DevCluster::start(&terminal));
        let output = if commands == ["highwater dev"] {
            cluster.banner.clone()
        } else {
            let mut script = commands.join("\n").replace(DOCUMENTED_KAFKA_ADDRESS, &cluster.kafka_address());
            if script.contains(DOCUMENTED_MIRROR_SOURCE) {
                let (source, _) = mirror_source.get_or_insert_with(start_mirror_source);
                script = script.replace(DOCUMENTED_MIRROR_SOURCE, &source.kafka_address());
            }
            assert_eq!(find_remote_address(&script), None, "{location}: the test has no server for this address");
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
    if let Some((source, _directory)) = mirror_source {
        source.stop();
    }
    eprintln!("{path}: {}", format_seconds(started.elapsed()));
}

fn start_mirror_source() -> (DevCluster, Terminal) {
    let terminal = Terminal::new();
    let source = DevCluster::start(&terminal);
    terminal.run("highwater topic create shop.orders && seq 10 | highwater produce shop.orders");
    (source, terminal)
}

/// Returns the first `HOST:PORT` of a script that is not on this machine.
fn find_remote_address(script: &str) -> Option<&str> {
    let is_remote = |(host, port): (&str, &str)| {
        port.parse::<u16>().is_ok_and(|port| port >= 80) && !["", "127.0.0.1", "localhost"].contains(&host)
    };
    let mut words = script.split(|c: char| !c.is_alphanumeric() && !".-:".contains(c));
    words.find(|word| word.split_once(':').is_some_and(is_remote))
}

/// Returns the command to run for a line of a page, if any.
fn translate(line: &str, location: &str) -> Option<String> {
    let command = line.split_once(" # ").map_or(line, |(command, _)| command).trim();

    if let Some(arguments) = command.strip_prefix("cargo run -- ") {
        return translate(&format!("highwater {arguments}"), location);
    }
    if command.starts_with("tests/run") {
        return Some(format!("'{REPOSITORY}'/{command} --list"));
    }
    if command.starts_with("cargo ") {
        let unknown = cargo::find_unknown_name(command);
        assert_eq!(unknown, None, "{location}: `{command}` names something that does not exist");
        return None;
    }

    Some(match command.starts_with("highwater chaos") {
        true if command.contains(".toml") => format!("{command} --minutes 0.15 --port {}", support::free_base_port()),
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
