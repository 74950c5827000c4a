//! The command-line page: commands and options from clap, exit codes and environment variables from the source.

use super::page::{assert_generated, assert_rows, between, files, read, row, table};
use clap::{Arg, Command};
use std::collections::BTreeMap;

/// The descriptions of the options that sibling commands may share, each with the first command that has it.
type Described = BTreeMap<String, String>;

#[test]
fn cli_reference_page_matches_the_commands_and_options_defined_in_code() {
    let mut program = highwater::cli::command();
    program.build();

    let mut index = table("Command|Description");
    let mut commands = String::new();
    for command in subcommands(&program) {
        let name = command.get_name();
        index += &row(&[&format!("[`{name}`](#highwater-{name})"), &command.get_about().unwrap().to_string()]);
        commands += &describe_command(command, "##", &mut Described::new());
    }

    let global_options: String = program.get_arguments().filter(|it| is_listed(it)).map(describe_argument).collect();
    assert_generated("command-line", &[index, global_options, commands]);
}

#[test]
fn cli_reference_page_lists_every_exit_code_and_environment_variable() {
    let source: String = files("src/cli", ".rs").iter().map(|path| read(path)).collect();
    let exit_codes = source.lines().filter(|line| line.starts_with("const ") && line.contains("_EXIT_CODE:"));
    let words = source.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let is_pattern = |word: &str| word.ends_with('_') || word.starts_with("HIGHWATER_HEADER_") || word.contains("__");
    let variables = words.filter(|word| word.starts_with("HIGHWATER_"));
    let lookups = source.split("env::var").skip(1).map(|call| between(between(call, "(", ")"), "\"", "\""));

    assert_rows("command-line", exit_codes.map(|line| between(line, " = ", ";")));
    assert_rows("command-line", variables.chain(lookups).filter(|name| !name.is_empty() && !is_pattern(name)));
}

fn subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|command| !command.is_hide_set() && command.get_name() != "help")
}

fn describe_command(command: &Command, heading: &str, described: &mut Described) -> String {
    let name = command.get_bin_name().unwrap();
    let about = command.get_long_about().or(command.get_about()).unwrap().to_string();
    let mut text = format!("{heading} {name}\n\n{}\n\n", sentence(&about));

    if !command.is_subcommand_required_set() {
        let usage = command.clone().render_usage().to_string();
        let usage = usage.trim_start_matches("Usage: ");
        if usage != format!("{name} [OPTIONS]") {
            text += &format!("`{usage}`\n\n");
        }
    }
    text += &describe_arguments(command, described);
    if let Some(notes) = command.get_after_long_help().or(command.get_after_help()).map(ToString::to_string) {
        let is_preformatted = notes.contains("\n ");
        text += &if is_preformatted { format!("```text\n{notes}\n```\n\n") } else { format!("{notes}\n\n") };
    }

    for inner in subcommands(command) {
        text += &describe_command(inner, &format!("{heading}#"), described);
    }
    text
}

fn is_listed(argument: &Arg) -> bool {
    !argument.is_hide_set() && !["help", "version"].contains(&argument.get_id().as_str())
}

/// Lists a command's own arguments. Options that an earlier sibling also has are only named, with a link to it.
fn describe_arguments(command: &Command, described: &mut Described) -> String {
    let name = command.get_bin_name().unwrap();
    let mut text = String::new();
    let mut shared: BTreeMap<String, Vec<String>> = BTreeMap::new();

    for argument in command.get_arguments().filter(|it| is_listed(it) && !it.is_global_set()) {
        let description = describe_argument(argument);
        let first = described.entry(description.clone()).or_insert_with(|| name.to_owned()).clone();
        if first == name || argument.is_positional() {
            text += &description;
        } else {
            shared.entry(first).or_default().push(argument_name(argument));
        }
    }

    for (first, options) in shared {
        text += &format!("- {}: As for [`{first}`](#{}).\n", options.join(", "), first.replace(' ', "-"));
    }
    if text.is_empty() { text } else { text + "\n" }
}

fn describe_argument(argument: &Arg) -> String {
    let help = argument.get_long_help().or(argument.get_help());
    let help = help.unwrap_or_else(|| panic!("{argument} has no help text")).to_string();

    // A default that is not a constant is spelled out at the end of the help text.
    let (help, default) = help.split_once(" [default: ").unwrap_or((&help, ""));
    let mut default = default.trim_end_matches(']').to_owned();
    if argument.get_action().takes_values() && default.is_empty() {
        let values: Vec<_> = argument.get_default_values().iter().map(|it| format!("`{}`", it.display())).collect();
        default = values.join(", ");
    }

    let mut text = format!("- {}: {}", argument_name(argument), sentence(help).replace("\n\n", " ").replace('\n', " "));
    if !default.is_empty() {
        text += &format!(" Default: {default}.");
    }
    for value in argument.get_possible_values().iter().filter(|value| !value.is_hide_set()) {
        let help = value.get_help().map(|help| format!(": {help}")).unwrap_or_default();
        text += &format!("\n  - `{}`{help}", value.get_name());
    }
    text + "\n"
}

fn argument_name(argument: &Arg) -> String {
    let short = argument.get_short().map(|short| format!("-{short}, ")).unwrap_or_default();
    format!("`{short}{argument}`")
}

/// Ends each paragraph of a help text with the period that clap leaves out.
fn sentence(help: &str) -> String {
    let paragraphs = help.split("\n\n").map(|paragraph| format!("{}.", paragraph.trim_end_matches('.')));
    paragraphs.collect::<Vec<_>>().join("\n\n")
}
