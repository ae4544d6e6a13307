//! The groups in which `purlin --help` and the man page list the commands.

use std::fmt::Write as _;

use clap::Command;

/// The heading and the commands of each group. A test fails unless each command is in one group.
pub(crate) const GROUPS: &[(&str, &[&str])] = &[
    // Nodes, their placement in zones and regions, and their configuration.
    (
        "Cluster commands",
        &[
            "up", "node", "join", "status", "members", "top", "events", "ping", "drain", "forget",
            "raft", "config", "settings", "context",
        ],
    ),
    // What runs on the nodes, how it is found, and the messages between its parts.
    (
        "Process commands",
        &[
            "run",
            "ps",
            "logs",
            "stop",
            "supervisor",
            "registry",
            "groups",
            "presence",
            "pub",
            "sub",
        ],
    ),
    // Everything that stores a user's values or records.
    (
        "Data commands",
        &[
            "kv",
            "lock",
            "elect",
            "counter",
            "set",
            "map",
            "register",
            "switch",
            "text",
            "ephemeral",
            "state",
            "cache",
            "flag",
            "backup",
            "restore",
        ],
    ),
    // Durable processing in the background.
    ("Work commands", &["jobs", "workflows", "cron"]),
    ("Security commands", &["token", "cert", "audit"]),
    // Recommendations, checks and diagnostics.
    ("Advice commands", &["advise", "review", "chaos", "support-bundle"]),
    ("Help commands", &["help", "man", "completions"]),
];

/// Clap has one heading for all commands, so the groups are passed as `before-help`.
const TEMPLATE: &str =
    "{about-with-newline}\n{usage-heading} {usage}\n\n{before-help}{all-args}{after-help}";

/// Makes the help of the top-level command list its commands in groups.
///
/// The result is only for printing help: it hides the commands, which also removes them from
/// completions and man pages.
pub(super) fn with_grouped_help(root: Command) -> Command {
    let mut built = root.clone();
    built.build();
    let (listing, usage) = (listing(&built), built.render_usage().ansi().to_string());
    let usage = usage.split_once(' ').map(|(_, usage)| usage.to_owned()).unwrap_or_default();
    root.mut_subcommands(|command| command.hide(true))
        .before_help(listing)
        .override_usage(usage)
        .help_template(TEMPLATE)
}

fn listing(root: &Command) -> String {
    // Clap renders all groups as one list, so that it aligns and wraps them alike.
    let names = GROUPS.iter().flat_map(|(_, names)| *names);
    let commands = names.enumerate().map(|(order, name)| {
        let about = root.find_subcommand(name).and_then(Command::get_about);
        Command::new(*name).about(about.cloned().unwrap_or_default()).display_order(order)
    });
    let mut list = Command::new("purlin")
        .disable_help_subcommand(true)
        .subcommands(commands)
        .help_template("Commands:\n{subcommands}");
    let list = list.render_help().ansi().to_string();
    let mut headings = GROUPS
        .iter()
        .flat_map(|(heading, names)| (0..names.len()).map(move |at| (at == 0).then_some(heading)));
    let (style, mut text) = (root.get_styles().get_header(), String::new());
    for line in list.lines().skip(1).filter(|line| !line.trim().is_empty()) {
        let is_continuation = line.starts_with("   ");
        if !is_continuation && let Some(heading) = headings.next().flatten() {
            writeln!(text, "\n{style}{heading}:{style:#}").expect("a string accepts any write");
        }
        text.extend([line, "\n"]);
    }
    text.trim().to_owned()
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::*;
    use crate::args::{command, parse};

    fn help(line: &str) -> String {
        parse(line.split(' ').map(OsString::from)).unwrap_err().render().to_string()
    }

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let mut root = command();
        root.build();
        let visible = root.get_subcommands().filter(|it| !it.is_hide_set());
        let mut commands: Vec<_> = visible.map(Command::get_name).collect();
        let mut grouped: Vec<_> = GROUPS.iter().flat_map(|(_, names)| *names).copied().collect();
        commands.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(commands, grouped, "add the command to GROUPS");
    }

    #[test]
    fn every_way_to_ask_for_help_lists_the_groups() {
        for line in ["purlin", "purlin -h", "purlin --help", "purlin help"] {
            let help = help(line);
            assert!(help.contains("Usage: purlin [OPTIONS] <COMMAND>"), "{help}");
            assert!(!help.contains("Commands:"), "{help}");
            for (heading, names) in GROUPS {
                assert!(help.contains(&format!("\n\n{heading}:\n  {}", names[0])), "{help}");
            }
        }
    }

    #[test]
    fn the_help_of_a_command_has_no_groups() {
        for line in ["purlin kv", "purlin kv --help", "purlin help kv"] {
            let help = help(line);
            assert!(help.contains("Usage: purlin kv") && help.contains("Commands:"), "{help}");
            assert!(!help.contains(GROUPS[0].0), "{help}");
        }
    }
}
