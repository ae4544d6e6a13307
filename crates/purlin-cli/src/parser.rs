//! Builds one command line from the global options and all commands, and parses it.

mod groups;
mod help;
#[cfg(test)]
mod tests;

use std::{cell::RefCell, collections::BTreeSet, ffi::OsString};

use clap::{
    ArgMatches, CommandFactory as _, FromArgMatches as _, Subcommand as _, error::ErrorKind,
    parser::ValueSource,
};
use purlin_command::{
    Action, CommandResult, Commands, Exception, Failure, Global, Group, OutputForm,
    output::memory::{self, Written},
};

pub(crate) use self::groups::Listing;
use self::help::HelpCommand;

/// All groups with their headings, in the order of the help.
const HEADINGS: [(Group, &str); 6] = [
    (Group::Cluster, "Cluster commands"),
    (Group::Processes, "Process commands"),
    (Group::Data, "Data commands"),
    (Group::Work, "Work commands"),
    (Group::Security, "Security commands"),
    (Group::Advice, "Advice commands"),
];

const EXIT_CODES: &str =
    "Exit codes: 0 done, 1 not done, 2 usage, 3 outcome unknown, 4 cannot reach a node.";

/// Connects processes across many nodes: clusters, calls, publish and subscribe.
#[derive(Debug, clap::Parser)]
#[command(
    name = "purlin",
    version,
    subcommand_required = true,
    arg_required_else_help = true,
    after_help = EXIT_CODES,
    after_long_help = "\
First steps:
  purlin up                          a local cluster of three nodes, with a console
  purlin members --watch             follow the membership              (another terminal)
  purlin sub 'feed/**'               print what is published
  seq 3 | purlin pub feed/numbers -  publish each line
  purlin drain n3                    stop one node gracefully

Commands contact --node or --cluster, else PURLIN_NODE or PURLIN_CLUSTER, else the context
selected by `purlin context use`, else the oldest running `purlin up`, else
http://127.0.0.1:4900. The token comes from --token-file, PURLIN_TOKEN_FILE or the context.

Exit codes: 0 done, 1 not done, 2 usage, 3 outcome unknown, 4 cannot reach a node."
)]
struct Cli {
    #[command(flatten)]
    global: Global,
}

/// The command line of a program.
pub(crate) struct Parser {
    commands: Commands,
}

/// A parsed command line.
pub(crate) struct Invocation<'a> {
    pub(crate) global: Global,
    pub(crate) action: Action<'a>,
}

impl Parser {
    pub(crate) fn new(commands: Commands) -> Self {
        Self { commands }
    }

    /// Builds clap's parser. Every argument that takes a value accepts a negative number.
    ///
    /// Single-valued arguments that hold user data also set `allow_hyphen_values`, so they accept
    /// `-x` and `--x` unless that is an option of the command. A repeated argument cannot do this,
    /// because it would consume the options after it. Users write `--` before such values.
    ///
    /// # Panics
    /// If two commands have the same name.
    pub(crate) fn command(&self) -> clap::Command {
        self.command_and_groups().0
    }

    /// Like [`Parser::command`], but also returns the heading and the visible commands of each group.
    pub(crate) fn command_and_groups(&self) -> (clap::Command, Vec<(&'static str, Vec<String>)>) {
        let (mut root, mut groups) = (Cli::command(), Vec::new());
        let about = root.get_about().cloned().unwrap_or_default();
        for (group, heading) in HEADINGS {
            let earlier = root.get_subcommands().count();
            root = self.commands.add_group(group, root);
            groups.push((heading, visible_names(&root, earlier).collect()));
        }
        let earlier = root.get_subcommands().count();
        root = HelpCommand::augment_subcommands(root);
        let names = std::iter::once("help".to_owned()).chain(visible_names(&root, earlier));
        groups.push(("Help commands", names.collect()));
        assert_unique_names(&root);
        // The doc comment of an enum of commands has replaced the description, if there is one.
        (with_negative_numbers(root.about(about).long_about(None)), groups)
    }

    /// Parses a command line whose first word is the program name.
    pub(crate) fn parse(
        &self,
        line: impl IntoIterator<Item = OsString>,
    ) -> Result<Invocation<'_>, clap::Error> {
        let mut command = self.command();
        let line: Vec<_> = line.into_iter().collect();
        let matches =
            command.try_get_matches_from_mut(&line).map_err(|error| match error.kind() {
                // Grouping renders the whole list, so it is done only when help is printed.
                ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
                    let (root, groups) = self.command_and_groups();
                    let mut grouped = groups::with_grouped_help(root, &groups);
                    grouped.try_get_matches_from_mut(&line).err().unwrap_or(error)
                }
                _ => error,
            })?;
        let action = self.action(&matches).map_err(|error| error.format(&mut command))?;
        let global = self.global(&matches).map_err(|error| error.format(&mut command))?;
        Ok(Invocation { global, action })
    }

    /// Runs a command that calls a node, on the caller's runtime. `root` is [`Parser::command`].
    pub(crate) async fn call(
        &self,
        root: &RefCell<clap::Command>,
        line: Vec<String>,
    ) -> (CommandResult, Written) {
        let parsed = root.borrow_mut().try_get_matches_from_mut(line).and_then(|matches| {
            let no_task = || clap::Error::raw(ErrorKind::InvalidSubcommand, "it calls no node");
            Ok((self.commands.task(&matches).ok_or_else(no_task)??, self.global(&matches)?))
        });
        let (task, global) = match parsed {
            Ok(parsed) => parsed,
            Err(error) => return (Err(Failure::Usage(error.to_string())), Written::default()),
        };
        let (mut output, written) = memory::output(global.output, false);
        let result = task(&global, &mut output).await;
        (output.flush().and(result), written)
    }

    /// Guesses whether a command line that failed to parse requests JSON output.
    pub(crate) fn wants_json(&self, line: impl IntoIterator<Item = OsString>) -> bool {
        let words: Vec<_> = line.into_iter().take_while(|word| word != "--").collect();
        let has = |wanted: &str| words.iter().any(|word| word == wanted);
        has("--output=json")
            || (has("--json") && !self.commands.paths_with(Exception::OwnJsonFlag).any(has))
            || words.windows(2).any(|pair| pair[0] == "--output" && pair[1] == "json")
    }

    fn action(&self, matches: &ArgMatches) -> Result<Action<'_>, clap::Error> {
        self.commands.action(matches).unwrap_or_else(|| {
            let command = HelpCommand::from_arg_matches(matches)?;
            Ok(Box::new(move |_, output| help::run(self, &command, output)))
        })
    }

    /// Reads the global options, and applies the exceptions that the matched command declares.
    fn global(&self, matches: &ArgMatches) -> Result<Global, clap::Error> {
        let Cli { mut global } = Cli::from_arg_matches(matches)?;
        let levels = std::iter::successors(matches.subcommand(), |(_, it)| it.subcommand());
        let path = levels.map(|(name, _)| name).collect::<Vec<_>>().join(" ");
        let has = |exception| self.commands.paths_with(exception).any(|it| it == path);
        if !matches!(global.output, OutputForm::Text | OutputForm::Json)
            && !has(Exception::ReportFormats)
        {
            let text =
                "only the reports of `purlin review` have this format: use --output text or json";
            return Err(clap::Error::raw(ErrorKind::InvalidValue, text));
        }
        let subcommand = matches.subcommand().filter(|_| !has(Exception::OwnJsonFlag));
        if subcommand.is_some_and(|(_, it)| matches!(it.try_get_one("json"), Ok(Some(true)))) {
            global.output = OutputForm::Json;
        }
        if global.cluster.is_some() || has(Exception::NamesCluster) {
            // The variables may describe a cluster other than the named one.
            let is_from_env = |id| matches.value_source(id) == Some(ValueSource::EnvVariable);
            global.node.take_if(|_| is_from_env("node"));
            global.token_file.take_if(|_| is_from_env("token_file"));
            global.ca_file.take_if(|_| is_from_env("ca_file"));
        }
        Ok(global)
    }
}

/// Returns the names of the commands of `root` after the first `skipped`, except hidden commands.
fn visible_names(root: &clap::Command, skipped: usize) -> impl Iterator<Item = String> {
    let visible = root.get_subcommands().skip(skipped).filter(|it| !it.is_hide_set());
    visible.map(|it| it.get_name().to_owned())
}

/// Clap checks this only in a debug build, and otherwise runs the first of two such commands.
fn assert_unique_names(root: &clap::Command) {
    let mut names = BTreeSet::from(["help"]);
    for command in root.get_subcommands() {
        for name in std::iter::once(command.get_name()).chain(command.get_all_aliases()) {
            assert!(names.insert(name), "two commands are named {name:?}: rename the added one");
        }
    }
}

fn with_negative_numbers(command: clap::Command) -> clap::Command {
    command
        .mut_args(|arg| {
            let takes_values = arg.get_action().takes_values();
            if takes_values { arg.allow_negative_numbers(true) } else { arg }
        })
        .mut_subcommands(with_negative_numbers)
}
