//! Arguments of `purlin pipeline`.

use std::time::Duration;

use clap::{Arg, ArgAction, ArgGroup, Args, Subcommand};
use purlin_command::parsers::duration;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Watch, audit and repair the pipelines that move messages from sources to sinks
    #[command(alias = "pipelines", arg = json_flag(), after_help = r#"Examples:
  purlin pipeline ls
  purlin pipeline audit orders --since 1h      was a message lost?
  purlin pipeline trace orders customer-7      what happened to this key?
  purlin pipeline dead-letters orders

Define a pipeline in Rust with #[purlin::pipeline], or in the work file of a node:
  [pipelines.orders]
  source = { file = "in.jsonl" }
  sink = { file = "out.jsonl" }

Delivery is at least once: a source is acknowledged only after every sink has accepted the message.
Changes and dead letters need a token with the role operate."#)]
    Pipeline(Box<PipelineArgs>),
}

fn json_flag() -> Arg {
    let flag = Arg::new("json").long("json").global(true).action(ArgAction::SetTrue);
    flag.help("Same as --output json")
}

#[derive(Debug, Args)]
pub(super) struct PipelineArgs {
    #[command(subcommand)]
    pub(super) action: Action,
}

#[derive(Debug, Subcommand)]
pub(super) enum Action {
    /// List the pipelines with their state and lag
    #[command(after_help = "\
Examples:
  purlin pipeline ls
  purlin pipeline ls --json | jq '.pipelines[].state'

DONE is the count of the ledger, so it survives a restart.")]
    Ls,
    /// Show the steps, sinks, nodes, partitions and hot keys of a pipeline
    #[command(after_help = "\
Examples:
  purlin pipeline show orders

States: running; connecting to the source; standby, while other nodes hold the source; blocked by a
sink or the ledger; paused; halted by a message; draining; stopped on all nodes.")]
    Show {
        /// The name of the pipeline
        name: String,
    },
    /// Prove that no message is missing, or name the missing positions and the cause
    #[command(after_help = "\
Examples:
  purlin pipeline audit orders
  purlin pipeline audit orders --since 1h --json

A hole is a range of positions that the source has passed, and that no sink and no dead letter has.
The exit code is 0 without a hole, and 1 with one. It is 3 if no hole is known but the ledger cannot
exclude one, for example because the source does not number its messages.")]
    Audit {
        /// The name of the pipeline
        name: String,
        /// Only this last interval, rounded up to a whole minute [default: the whole ledger]
        #[arg(long, value_name = "DURATION", value_parser = duration)]
        since: Option<Duration>,
    },
    /// Follow the recent messages with one key through a pipeline, or through all
    #[command(
        override_usage = "purlin pipeline trace [OPTIONS] [NAME] <KEY>",
        after_help = "\
Examples:
  purlin pipeline trace orders customer-7
  purlin pipeline trace customer-7            in all pipelines

KEY is the lane, the key or the id of a message. Nodes remember recent messages in memory only, so
an empty trace does not show that a message was lost. The exit code is 1 if nothing was found."
    )]
    Trace(TraceArgs),
    /// List, show or delete the messages that a pipeline has given up
    #[command(after_help = "\
Examples:
  purlin pipeline dead-letters orders
  purlin pipeline dead-letters orders 7                          with its key, headers and payload
  purlin pipeline dead-letters orders 7 --payload > message.bin  the exact bytes
  purlin pipeline dead-letters orders 7 --delete
  purlin pipeline dead-letters orders --delete --all

The message of a deleted letter is lost. To process it after a repair, use `purlin pipeline replay`.")]
    DeadLetters(LettersArgs),
    /// Pass dead letters through the pipeline again, and delete those that succeed
    #[command(group = ArgGroup::new("letters").args(["id", "all"]).required(true), after_help = "\
Examples:
  purlin pipeline replay orders 7
  purlin pipeline replay orders --all

The message passes all steps and routes, so a sink that has accepted it before receives it again.
The exit code is 1 if a letter failed again, and 3 if an outcome is unknown. Such letters remain.")]
    Replay {
        /// The name of the pipeline
        name: String,
        /// The id of the dead letter
        id: Option<u64>,
        /// All dead letters, oldest first
        #[arg(long)]
        all: bool,
    },
    /// Make dead letters of the messages that have halted a pipeline, so that it continues
    #[command(after_help = "\
Examples:
  purlin pipeline skip orders
  purlin pipeline skip orders --partition orders/3 --position 1842

`purlin pipeline show` lists the halted messages. The exit code is 1 if none matches. To try them
again instead, use `purlin pipeline resume`.")]
    Skip(SkipArgs),
    /// Read a partition again from a position
    #[command(after_help = "\
Examples:
  purlin pipeline rewind orders 0
  purlin pipeline rewind orders 1842 --partition orders/3

The source must be a log, such as Kafka or a file. Sinks receive the messages again. If you move
forward, the audit reports the omitted positions as a hole. The audit lists partitions and positions.")]
    Rewind(RewindArgs),
    /// Start no further message on any node, also after a restart
    #[command(after_help = "Examples:\n  purlin pipeline pause orders")]
    Pause {
        /// The name of the pipeline
        name: String,
    },
    /// End a pause, and try the halted messages again
    #[command(after_help = "Examples:\n  purlin pipeline resume orders")]
    Resume {
        /// The name of the pipeline
        name: String,
    },
    /// Change the rate or the concurrency of a pipeline without a restart
    #[command(after_help = "\
Examples:
  purlin pipeline set orders --rate 200/s --at-once 8
  purlin pipeline set orders --rate unlimited
  purlin pipeline set orders --reset

Each limit applies to each node. It overrides the definition until --reset, also after a restart.")]
    Set(SetArgs),
    /// Delete the ledger and the limits of a pipeline that no node runs
    #[command(after_help = "\
Examples:
  purlin pipeline remove orders

First remove its definition from all nodes, and replay or delete its dead letters. If the pipeline
starts again, a source without a broker is read from its start.")]
    Remove {
        /// The name of the pipeline
        name: String,
    },
}

#[derive(Debug, Args)]
pub(super) struct TraceArgs {
    /// The name of the pipeline, or the key if no second argument follows
    #[arg(value_name = "NAME")]
    pub(super) first: String,
    /// The lane, key or id of a message
    pub(super) key: Option<String>,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("letters").args(["id", "all"]))]
pub(super) struct LettersArgs {
    /// The name of the pipeline
    pub(super) name: String,
    /// The id of one dead letter [default: list all]
    pub(super) id: Option<u64>,
    /// Print only the payload
    #[arg(long, requires = "id", conflicts_with = "delete")]
    pub(super) payload: bool,
    /// Delete the dead letter
    #[arg(long, requires = "letters")]
    pub(super) delete: bool,
    /// With --delete: all dead letters
    #[arg(long, requires = "delete")]
    pub(super) all: bool,
}

#[derive(Debug, Args)]
pub(super) struct SkipArgs {
    /// The name of the pipeline
    pub(super) name: String,
    /// Only the messages of this partition
    #[arg(long)]
    pub(super) partition: Option<String>,
    /// Only the messages at this position
    #[arg(long)]
    pub(super) position: Option<String>,
}

#[derive(Debug, Args)]
pub(super) struct RewindArgs {
    /// The name of the pipeline
    pub(super) name: String,
    /// The next position to read, such as an offset, or the byte at which a line begins
    pub(super) position: String,
    /// The partition; required if the ledger has several
    #[arg(long)]
    pub(super) partition: Option<String>,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("limits").args(["rate", "at_once", "reset"]).required(true).multiple(true))]
pub(super) struct SetArgs {
    /// The name of the pipeline
    pub(super) name: String,
    /// Attempts that start per second, such as 200/s, or unlimited
    #[arg(long)]
    pub(super) rate: Option<String>,
    /// Messages whose steps run at once
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) at_once: Option<u32>,
    /// Return to the limits of the definition
    #[arg(long, conflicts_with_all = ["rate", "at_once"])]
    pub(super) reset: bool,
}
