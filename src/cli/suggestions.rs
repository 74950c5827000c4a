//! Suggestions for commands and options that users know from other tools.

use clap::error::{ContextKind, ContextValue, ErrorKind};

/// Commands of other tools, with their equivalents here.
const COMMAND_SUGGESTIONS: [(&[&str], &str); 12] = [
    (
        &["queue", "queues"],
        "highwater topic create NAME --queue GROUP creates a work queue, and highwater group list shows them",
    ),
    (&["status", "health", "info"], "highwater cluster status"),
    (&["start", "up", "run", "server"], "highwater dev (a local cluster) or highwater serve (one node)"),
    (
        &["stop", "down", "restart"],
        "press Ctrl-C in the terminal of `highwater dev`, or send SIGTERM to a node's process",
    ),
    (&["version"], "highwater --version"),
    (&["create", "new"], "highwater topic create NAME"),
    (&["list", "ls"], "highwater topic list"),
    (&["describe", "show"], "highwater topic describe NAME"),
    (&["delete", "rm", "remove"], "highwater topic delete NAME"),
    (&["send", "publish", "pub", "write", "producer"], "highwater produce TOPIC"),
    (&["read", "subscribe", "sub", "tail", "cat", "consumer"], "highwater consume TOPIC"),
    (&["reset", "lag", "offsets"], "highwater group reset GROUP or highwater group describe GROUP"),
];

/// Subcommands of `highwater cluster` in other tools. They take precedence over `COMMAND_SUGGESTIONS` there.
const CLUSTER_SUGGESTIONS: [(&[&str], &str); 6] = [
    (&["list", "ls", "describe", "show", "nodes"], "highwater cluster status"),
    (&["stop", "restart"], "check with `highwater cluster safe-to-stop NODE`, then send SIGTERM to the node"),
    (&["delete", "rm", "forget", "decommission"], "highwater cluster remove NODE"),
    (&["undrain", "uncordon", "recommission"], "highwater cluster drain NODE --undo"),
    (&["add", "join"], "start the new node with `highwater serve`, then run `highwater cluster rebalance`"),
    (&["move", "reassign"], "highwater topic move NAME --to NODES"),
];

/// Options of other tools, with their equivalents here.
const OPTION_SUGGESTIONS: [(&[&str], &str); 8] = [
    (&["--topic", "-t"], "the topic is a positional argument, as in `highwater consume orders`"),
    (&["-n", "-c", "--max-messages", "--limit", "--max"], "use --count N"),
    (
        &["--offset", "--from-beginning", "--begin", "--since", "--start"],
        "use --from, as in `--from earliest` or `--from 2h`",
    ),
    (&["-f", "--tail"], "use --follow"),
    (
        &["-K", "--key", "--delimiter", "--property"],
        "use --key-separator TEXT: each line has the key, the separator, then the value",
    ),
    (
        &["-b", "--bootstrap-server", "--broker", "--brokers", "--url"],
        "name the nodes with --server HOST,HOST and --ca FILE",
    ),
    (&["--config", "--conf"], "pass settings with --set NAME=VALUE"),
    (&["--format", "--json"], "use -o json"),
];

/// Adds a suggestion to a usage error if the unknown command or option is in `COMMAND_SUGGESTIONS` or
/// `OPTION_SUGGESTIONS`.
pub(super) fn add_suggestion(mut error: clap::Error) -> clap::Error {
    let (kind, suggestions) = match error.kind() {
        ErrorKind::InvalidSubcommand => (ContextKind::InvalidSubcommand, &COMMAND_SUGGESTIONS[..]),
        ErrorKind::UnknownArgument => (ContextKind::InvalidArg, &OPTION_SUGGESTIONS[..]),
        _ => return error,
    };

    let Some(ContextValue::String(typed)) = error.get(kind) else { return error };
    let typed = typed.split(['=', ' ']).next().unwrap_or_default();
    let parent = parent_command(&error).filter(|_| kind == ContextKind::InvalidSubcommand);
    let specific = if parent.as_deref() == Some("cluster") { &CLUSTER_SUGGESTIONS[..] } else { &[] };
    // `group remove` must not lead to `topic delete`.
    let fits_parent =
        |suggestion: &str| parent.as_ref().is_none_or(|it| suggestion.starts_with(&format!("highwater {it} ")));

    let mut candidates = specific.iter().chain(suggestions.iter().filter(|(_, suggestion)| fits_parent(suggestion)));
    if let Some((_, suggestion)) = candidates.find(|(aliases, _)| aliases.contains(&typed)) {
        // clap's own suggestion is to pass the word as a value.
        for kind in [ContextKind::SuggestedSubcommand, ContextKind::SuggestedArg, ContextKind::SuggestedCommand] {
            error.remove(kind);
        }
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![(*suggestion).into()]));
    }
    error
}

/// Returns the subcommand within which an error occurred, from its line `Usage: highwater SUBCOMMAND ...`.
fn parent_command(error: &clap::Error) -> Option<String> {
    let usage = error.get(ContextKind::Usage)?.to_string();
    usage.split_whitespace().nth(2).filter(|word| word.starts_with(char::is_lowercase)).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser as _;

    fn usage_error(command_line: &str) -> String {
        let error =
            crate::Args::try_parse_from(command_line.split(' ')).err().expect("the command line should be invalid");
        let text = add_suggestion(error).to_string();
        text.lines().filter(|line| line.contains("error") || line.contains("tip")).collect::<Vec<_>>().join("\n")
    }

    #[test]
    fn cli_suggests_its_own_equivalent_for_commands_and_options_of_other_tools() {
        let command_lines = [
            "status",
            "queue create jobs",
            "consume -t orders",
            "consume orders --offset=5",
            "topic describe orders --topic x",
            "produce x -b y",
        ];

        insta::assert_snapshot!(command_lines.map(|words| usage_error(&format!("highwater {words}"))).join("\n"), @r"
        error: unrecognized subcommand 'status'
          tip: highwater cluster status
        error: unrecognized subcommand 'queue'
          tip: highwater topic create NAME --queue GROUP creates a work queue, and highwater group list shows them
        error: unexpected argument '-t' found
          tip: the topic is a positional argument, as in `highwater consume orders`
        error: unexpected argument '--offset' found
          tip: use --from, as in `--from earliest` or `--from 2h`
        error: unexpected argument '--topic' found
          tip: the topic is a positional argument, as in `highwater consume orders`
        error: unexpected argument '-b' found
          tip: name the nodes with --server HOST,HOST and --ca FILE
        ");
    }

    #[test]
    fn cli_never_suggests_a_command_for_another_kind_of_resource() {
        for parent in ["cluster", "group", "dlq", "schedule", "cert", "config"] {
            for typed in ["rm 5 --force", "new x"] {
                let error = usage_error(&format!("highwater {parent} {typed}"));
                assert!(!error.contains("highwater topic"), "{error}");
            }
        }
        assert!(usage_error("highwater cluster decommission 5").contains("tip: highwater cluster remove NODE"));
        assert!(usage_error("highwater topic remove orders").contains("tip: highwater topic delete NAME"));
    }

    #[test]
    fn cli_suggests_correct_spelling_for_mistyped_command_or_option() {
        assert!(usage_error("highwater topc").contains("'topic'"));
        assert!(usage_error("highwater consume orders --folow").contains("'--follow'"));
    }
}
