//! The commands that a capability adds to the command line.

use std::{fmt, process::ExitCode, rc::Rc};

use clap::{ArgMatches, Subcommand};
use futures_util::future::LocalBoxFuture;
use purlin_api::Group;

use crate::{Client, CommandResult, Global, Output, runtime::on_runtime};

/// Top-level commands, each with its place in the help and the function that runs it.
///
/// Each constructor takes a function of an enum that derives [`clap::Subcommand`]. Each variant of
/// the enum becomes one command. All commands get the options of [`Global`]. If a command has a
/// switch `--json`, it has the effect of `--output json`.
#[derive(Default)]
#[must_use]
pub struct Commands {
    enums: Vec<CommandEnum>,
    exceptions: Vec<(&'static str, Exception)>,
    before_parsing: Vec<fn() -> Option<ExitCode>>,
}

/// A way in which one command treats the global options differently.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exception {
    /// The command also accepts `--output markdown`, `sarif` and `junit`.
    ReportFormats,
    /// The command reads its `--json` itself, so the flag does not change how errors are printed.
    OwnJsonFlag,
    /// The arguments name a cluster, so the variables that choose a node do not apply.
    NamesCluster,
}

/// A parsed command that is ready to run.
#[doc(hidden)]
pub type Action<'a> = Box<dyn FnOnce(&Global, &mut Output) -> CommandResult + 'a>;

/// A parsed command that runs on the caller's runtime.
#[doc(hidden)]
pub type Task =
    Box<dyn for<'a> FnOnce(&'a Global, &'a mut Output) -> LocalBoxFuture<'a, CommandResult>>;

enum Parsed {
    Task(Task),
    WithoutRuntime(Action<'static>),
}

/// The commands of one enum, without its type.
struct CommandEnum {
    group: Group,
    add_to: fn(clap::Command) -> clap::Command,
    has: fn(&str) -> bool,
    parse: Box<Parse>,
}

type Parse = dyn Fn(&ArgMatches) -> Result<Parsed, clap::Error>;

impl Commands {
    /// Declares commands that call a node.
    ///
    /// `run` gets a client for the nodes that the user chose, and runs on a single-threaded tokio
    /// runtime.
    pub fn new<C: Subcommand + 'static>(
        group: Group,
        run: impl AsyncFn(&Client, &C, &mut Output) -> CommandResult + 'static,
    ) -> Self {
        Self::without_client(group, async move |global, command, output| {
            run(&Client::new(global)?, command, output).await
        })
    }

    /// Like [`Commands::new`], but creates no client. Use it if some commands need no node.
    ///
    /// `run` calls [`Client::new`] where it needs a client. The other commands then work even if
    /// the user's context or token file is invalid.
    pub fn without_client<C: Subcommand + 'static>(
        group: Group,
        run: impl AsyncFn(&Global, &C, &mut Output) -> CommandResult + 'static,
    ) -> Self {
        let run = Rc::new(run);
        Self::of(group, move |command: C| {
            let run = Rc::clone(&run);
            Parsed::Task(Box::new(|global, output| {
                Box::pin(async move { run(global, &command, output).await })
            }))
        })
    }

    /// Declares commands that run on the main thread, outside a tokio runtime.
    pub fn without_runtime<C: Subcommand + 'static>(
        group: Group,
        run: impl Fn(&Global, &C, &mut Output) -> CommandResult + 'static,
    ) -> Self {
        let run = Rc::new(run);
        Self::of(group, move |command: C| {
            let run = Rc::clone(&run);
            Parsed::WithoutRuntime(Box::new(move |global, output| run(global, &command, output)))
        })
    }

    fn of<C: Subcommand + 'static>(group: Group, prepare: impl Fn(C) -> Parsed + 'static) -> Self {
        let parse: Box<Parse> = Box::new(move |matches| C::from_arg_matches(matches).map(&prepare));
        let (add_to, has) = (C::augment_subcommands, C::has_subcommand);
        Self { enums: vec![CommandEnum { group, add_to, has, parse }], ..Self::default() }
    }

    /// Adds the commands of `other`. Within a group, the help lists them after those of `self`.
    pub fn merge(mut self, other: Self) -> Self {
        self.enums.extend(other.enums);
        self.exceptions.extend(other.exceptions);
        self.before_parsing.extend(other.before_parsing);
        self
    }

    /// Declares an exception for the command at `path`, such as `context add`. It does not apply to
    /// the subcommands of that command.
    #[doc(hidden)]
    pub fn except(mut self, path: &'static str, exception: Exception) -> Self {
        self.exceptions.push((path, exception));
        self
    }

    /// Declares a function that runs before the arguments are parsed. If it returns an exit code,
    /// the process ends with it. This is for commands that re-execute the binary.
    #[doc(hidden)]
    pub fn before_parsing(mut self, run: fn() -> Option<ExitCode>) -> Self {
        self.before_parsing.push(run);
        self
    }

    /// Runs the functions of [`Commands::before_parsing`] until one returns an exit code.
    #[doc(hidden)]
    #[must_use]
    pub fn run_before_parsing(&self) -> Option<ExitCode> {
        self.before_parsing.iter().find_map(|run| run())
    }

    /// Returns the paths of the commands that have `exception`.
    #[doc(hidden)]
    pub fn paths_with(&self, exception: Exception) -> impl Iterator<Item = &'static str> {
        self.exceptions.iter().filter(move |it| it.1 == exception).map(|it| it.0)
    }

    /// Adds the commands of `group` to `root`.
    #[doc(hidden)]
    #[must_use]
    pub fn add_group(&self, group: Group, root: clap::Command) -> clap::Command {
        self.enums.iter().filter(|it| it.group == group).fold(root, |root, it| (it.add_to)(root))
    }

    /// Returns the command that `matches` selects, or `None` if it is not one of these commands.
    #[doc(hidden)]
    #[must_use]
    pub fn action(&self, matches: &ArgMatches) -> Option<Result<Action<'static>, clap::Error>> {
        let action = |parsed| -> Action<'static> {
            match parsed {
                Parsed::Task(task) => Box::new(|global, output| on_runtime(task(global, output))),
                Parsed::WithoutRuntime(action) => action,
            }
        };
        Some(self.parse(matches)?.map(action))
    }

    /// Like [`Commands::action`], but also `None` for a command of [`Commands::without_runtime`].
    #[doc(hidden)]
    #[must_use]
    pub fn task(&self, matches: &ArgMatches) -> Option<Result<Task, clap::Error>> {
        match self.parse(matches)? {
            Ok(Parsed::Task(task)) => Some(Ok(task)),
            Ok(Parsed::WithoutRuntime(_)) => None,
            Err(error) => Some(Err(error)),
        }
    }

    fn parse(&self, matches: &ArgMatches) -> Option<Result<Parsed, clap::Error>> {
        let name = matches.subcommand_name()?;
        self.enums.iter().find(|it| (it.has)(name)).map(|it| (it.parse)(matches))
    }
}

impl fmt::Debug for Commands {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let root = self.enums.iter().fold(clap::Command::default(), |root, it| (it.add_to)(root));
        f.debug_list().entries(root.get_subcommands().map(clap::Command::get_name)).finish()
    }
}
