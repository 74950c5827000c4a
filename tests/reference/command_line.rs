//! The command-line page: commands and options from clap, exit codes and environment variables from the source.

use crate::page::{assert_generated, assert_rows, between, files, read, row, table};
use clap::{Arg, Command};

#[test]
fn cli_reference_page_matches_the_commands_and_options_defined_in_code() {
    let mut program = highwater::cli::command();
    program.build();

    let mut index = table("Command|Description");
    let mut commands = String::new();
    for command in subcommands(&program) {
        let name = command.get_name();
        index += &row(&[&format!("[`{name}`](#highwater-{name})"), &command.get_about().unwrap().to_string()]);
        commands += &describe_command(command, "##");
    }

    let global_options = describe_arguments(program.get_arguments());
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

fn describe_command(command: &Command, heading: &str) -> String {
    let about = command.get_long_about().or(command.get_about()).unwrap().to_string();
    let mut text = format!("{heading} {}\n\n{}\n\n", command.get_bin_name().unwrap(), sentence(&about));

    if !command.is_subcommand_required_set() {
        let usage = command.clone().render_usage().to_string();
        text += &format!("```text\n{}\n```\n\n", usage.trim_start_matches("Usage: "));
    }
    text += &describe_arguments(command.get_arguments().filter(|argument| !argument.is_global_set()));
    if let Some(notes) = command.get_after_long_help().or(command.get_after_help()).map(ToString::to_string) {
        let is_preformatted = notes.contains("\n ");
        text += &if is_preformatted { format!("```text\n{notes}\n```\n\n") } else { format!("{notes}\n\n") };
    }

    text.extend(subcommands(command).map(|inner| describe_command(inner, &format!("{heading}#"))));
    text
}

fn describe_arguments<'a>(arguments: impl Iterator<Item = &'a Arg>) -> String {
    let is_listed =
        |argument: &&Arg| !argument.is_hide_set() && !["help", "version"].contains(&argument.get_id().as_str());
    let rows: String = arguments.filter(is_listed).map(describe_argument).collect();
    if rows.is_empty() { rows } else { format!("{}{rows}\n", table("Argument|Description|Default")) }
}

fn describe_argument(argument: &Arg) -> String {
    let short = argument.get_short().map(|short| format!("-{short}, ")).unwrap_or_default();
    let help = argument.get_long_help().or(argument.get_help());
    let help = help.unwrap_or_else(|| panic!("{argument} has no help text")).to_string();

    // A default that is not a constant is spelled out at the end of the help text.
    let (help, default) = help.split_once(" [default: ").unwrap_or((&help, ""));
    let mut default = default.trim_end_matches(']').to_owned();
    if argument.get_action().takes_values() && default.is_empty() {
        let values: Vec<_> = argument.get_default_values().iter().map(|it| format!("`{}`", it.display())).collect();
        default = values.join(", ");
    }

    let mut description = sentence(help);
    for value in argument.get_possible_values().iter().filter(|value| !value.is_hide_set()) {
        let help = value.get_help().map(|help| format!(": {help}")).unwrap_or_default();
        description += &format!("<br>`{}`{help}", value.get_name());
    }
    row(&[&format!("`{short}{argument}`"), &description, &default])
}

/// Ends each paragraph of a help text with the period that clap leaves out.
fn sentence(help: &str) -> String {
    let paragraphs = help.split("\n\n").map(|paragraph| format!("{}.", paragraph.trim_end_matches('.')));
    paragraphs.collect::<Vec<_>>().join("\n\n")
}
