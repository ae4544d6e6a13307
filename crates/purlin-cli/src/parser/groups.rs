//! The groups in which `purlin --help` and the man page list the commands.

use std::fmt::Write as _;

use clap::Command;

/// The heading and the command names of each group.
pub(crate) type Listing = [(&'static str, Vec<String>)];

/// Clap has one heading for all commands, so the groups are passed as `before-help`.
const TEMPLATE: &str =
    "{about-with-newline}\n{usage-heading} {usage}\n\n{before-help}{all-args}{after-help}";

/// Makes the help of the top-level command list its commands in groups.
///
/// The result is only for printing help: it hides the commands, which also removes them from
/// completions and man pages.
pub(super) fn with_grouped_help(root: Command, groups: &Listing) -> Command {
    let mut built = root.clone();
    built.build();
    let (listing, usage) = (listing(&built, groups), built.render_usage().ansi().to_string());
    let usage = usage.split_once(' ').map(|(_, usage)| usage.to_owned()).unwrap_or_default();
    root.mut_subcommands(|command| command.hide(true))
        .before_help(listing)
        .override_usage(usage)
        .help_template(TEMPLATE)
}

fn listing(root: &Command, groups: &Listing) -> String {
    // Clap renders all groups as one list, so that it aligns and wraps them alike.
    let names = groups.iter().flat_map(|(_, names)| names);
    let commands = names.enumerate().map(|(order, name)| {
        let command = root.find_subcommand(name).expect("the groups come from these commands");
        let about = command.get_about().cloned().unwrap_or_default();
        // Clap needs a static name. The process exits after it prints the help.
        Command::new(&*name.clone().leak()).about(about).display_order(order)
    });
    let mut list = Command::new("purlin")
        .disable_help_subcommand(true)
        .subcommands(commands)
        .help_template("Commands:\n{subcommands}");
    let list = list.render_help().ansi().to_string();
    let mut headings = groups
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
    use crate::tests::{parse, parser};

    fn help(line: &str) -> String {
        parse(line).unwrap_err().render().to_string()
    }

    #[test]
    fn every_way_to_ask_for_help_lists_the_groups() {
        for line in ["purlin", "purlin -h", "purlin --help", "purlin help"] {
            let help = help(line);
            assert!(help.contains("Usage: purlin [OPTIONS] <COMMAND>"), "{help}");
            assert!(!help.contains("Commands:"), "{help}");
            for (heading, names) in parser().command_and_groups().1 {
                assert!(help.contains(&format!("\n\n{heading}:\n  {}", names[0])), "{help}");
            }
        }
    }

    #[test]
    fn the_help_of_a_command_has_no_groups() {
        for line in ["purlin kv", "purlin kv --help", "purlin help kv"] {
            let help = help(line);
            assert!(help.contains("Usage: purlin kv") && help.contains("Commands:"), "{help}");
            assert!(!help.contains("Cluster commands"), "{help}");
        }
    }
}
