//! Arguments of `purlin settings`.

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  purlin settings ls --all
  purlin settings set log.level=debug --node n2      one node
  purlin settings set http.streams_max=2000 --all    every member
  purlin settings rollback --all

Each node has its own settings and history. Without --all, a command affects only the contacted
node. Changes need the token.")]
pub(crate) enum SettingsCommand {
    /// List the settings that can change while a node runs
    #[command(
        visible_alias = "list",
        after_help = "Examples:\n  purlin settings ls\n  purlin settings ls --all"
    )]
    Ls {
        /// List those of every member
        #[arg(long)]
        all: bool,
    },
    /// Override settings; an override survives a restart
    #[command(after_help = "\
Examples:
  purlin settings set log.level debug --why 'slow joins'
  purlin settings set http.connections_max=8000 http.streams_max=5000 --all --preview

An override takes precedence over the file, the environment and the flags until it is unset.")]
    Set {
        /// KEY=VALUE pairs, or one KEY and its VALUE
        #[arg(required = true, value_name = "KEY=VALUE")]
        values: Vec<String>,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Remove overrides, so that the configured values apply again
    #[command(after_help = "Examples:\n  purlin settings unset log.level --all")]
    Unset {
        /// Keys whose overrides to remove
        #[arg(required = true, value_name = "KEY")]
        keys: Vec<String>,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Read the configuration file again, as SIGHUP does
    #[command(after_help = "\
Examples:
  purlin settings reload --preview               what the edited file would change
  purlin settings reload --all

An invalid file changes nothing. Changed keys that need a restart are listed.")]
    Reload {
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// List the latest 100 changes, with their authors and reasons
    #[command(after_help = "Examples:\n  purlin settings history\n  purlin settings history --all")]
    History {
        /// List those of every member
        #[arg(long)]
        all: bool,
    },
    /// Undo the latest change, or return to a revision
    #[command(after_help = "\
Examples:
  purlin settings rollback --all                 if the latest change is the same on all members
  purlin settings rollback --to 4 --node n2 --preview

A rollback is a change too, so a second one undoes the first. It does not edit the file: a value
that a reload has changed is restored as an override.")]
    Rollback {
        /// Revision whose values to restore; each node numbers its own
        #[arg(long, value_name = "REVISION", conflicts_with = "all")]
        to: Option<u64>,
        #[command(flatten)]
        change: ChangeArgs,
    },
}

#[derive(Debug, Args)]
pub(crate) struct ChangeArgs {
    /// Change every reachable member, after all of them have accepted a preview
    #[arg(long)]
    pub(crate) all: bool,
    /// Show the effect, and change nothing
    #[arg(long)]
    pub(crate) preview: bool,
    /// Reason for the change, recorded in the history
    #[arg(long, allow_hyphen_values = true)]
    pub(crate) why: Option<String>,
}
