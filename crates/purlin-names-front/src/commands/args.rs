//! Arguments of `purlin registry`, `purlin groups` and `purlin presence`.

use std::time::Duration;

use clap::{Args, Subcommand};
use purlin_command::parsers::{duration, pair};

#[derive(Debug, Args)]
pub(crate) struct ScopeArgs {
    /// The scope
    #[arg(long, default_value = "default")]
    pub(crate) scope: String,
}

#[derive(Debug, Subcommand)]
pub(crate) enum RegistryCommand {
    /// List the names of processes in the cluster
    #[command(after_help = "\
Examples:
  purlin registry ls
  purlin registry ls cart/ --scope shop
  purlin registry ls --shared                    keys that several processes share
  purlin registry ls --local --node n2           names local to n2")]
    Ls {
        /// Only names with this prefix
        #[arg(default_value = "")]
        prefix: String,
        #[command(flatten)]
        scope: ScopeArgs,
        /// List keys that several processes may share, instead of unique names
        #[arg(long)]
        shared: bool,
        /// List names and keys that are local to the contacted node
        #[arg(long, conflicts_with_all = ["shared", "scope"])]
        local: bool,
    },
    /// Print the process registered under a name; exit code 1 if there is none
    #[command(after_help = "Examples:\n  purlin registry whereis cart/42")]
    Whereis {
        /// The name
        name: String,
        #[command(flatten)]
        scope: ScopeArgs,
    },
    /// Print registry changes as they happen, each with its reason
    #[command(
        after_help = "Examples:\n  purlin registry watch\n  purlin registry watch cart/ --count 1"
    )]
    Watch {
        /// Only names with this prefix
        #[arg(default_value = "")]
        prefix: String,
        #[command(flatten)]
        scope: ScopeArgs,
        /// Stop after this many changes
        #[arg(long)]
        count: Option<u64>,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum GroupsCommand {
    /// List groups of processes, or the members of one
    #[command(after_help = "\
Examples:
  purlin groups ls
  purlin groups ls --prefix room/
  purlin groups ls room/7                        its members")]
    Ls {
        /// The group whose members to list
        group: Option<String>,
        /// Only groups with this prefix
        #[arg(long, default_value = "", conflicts_with = "group")]
        prefix: String,
        #[command(flatten)]
        scope: ScopeArgs,
    },
    /// Print group joins and leaves as they happen, each with its reason
    #[command(after_help = "Examples:\n  purlin groups watch room/")]
    Watch {
        /// Only groups with this prefix
        #[arg(default_value = "")]
        prefix: String,
        #[command(flatten)]
        scope: ScopeArgs,
        /// Stop after this many changes
        #[arg(long)]
        count: Option<u64>,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum PresenceCommand {
    /// List the topics that have presences, or the presences of one topic
    #[command(after_help = "\
Examples:
  purlin presence ls
  purlin presence ls --prefix room/
  purlin presence ls room/7                      its presences")]
    Ls {
        /// The topic whose presences to list
        topic: Option<String>,
        /// Only topics with this prefix
        #[arg(long, default_value = "", conflicts_with = "topic")]
        prefix: String,
    },
    /// Track a presence in a topic until Ctrl-C
    #[command(after_help = "\
Examples:
  purlin presence track room/7 ada
  purlin presence track room/7 ada --meta device=phone --meta mood=good --session phone

Renews a lease while it runs. If it is killed, the presence ends when the lease expires.")]
    Track {
        /// The topic
        topic: String,
        /// The presence key, such as a user name
        #[arg(allow_hyphen_values = true)]
        key: String,
        /// Metadata, as name=value; may be given several times
        #[arg(long, value_name = "NAME=VALUE", value_parser = pair, allow_hyphen_values = true)]
        meta: Vec<(String, String)>,
        /// Session id, which distinguishes several presences of one key
        #[arg(long, default_value = "", allow_hyphen_values = true)]
        session: String,
        /// How long the presence lasts without renewal, for example if this command is killed
        #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = duration)]
        lease: Duration,
    },
    /// Print presence counts per topic and node as they change
    #[command(
        after_help = "Examples:\n  purlin presence counts\n  purlin presence counts --prefix room/"
    )]
    Counts {
        /// Only topics with this prefix
        #[arg(long, default_value = "")]
        prefix: String,
        /// Stop after this many updates
        #[arg(long)]
        count: Option<u64>,
    },
    /// Print joins, updates and leaves in a topic, each with its reason
    #[command(
        after_help = "Examples:\n  purlin presence watch room/7\n  purlin presence watch room/7 --count 1"
    )]
    Watch {
        /// The topic
        topic: String,
        /// Stop after this many changes
        #[arg(long)]
        count: Option<u64>,
    },
}
