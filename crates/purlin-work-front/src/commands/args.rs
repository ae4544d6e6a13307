//! Arguments of `purlin jobs`, `cron` and `workflows`.

use std::{path::PathBuf, time::Duration};

use clap::{Arg, ArgAction, Args, Subcommand};
use purlin_command::parsers::{duration, pair};
use purlin_work::engine::JobState;

pub(super) const FIRST_JOB: &str = r#"A first job, without Rust. Save this as work.toml:
  [jobs.hello]
  command = ["echo", "Hello, {args.name}"]

Then:
  purlin up --work work.toml
  purlin jobs enqueue hello '{"name": "Ada"}' --wait     (another terminal)
  purlin jobs ls"#;

/// Defines `--json` for a command and all its subcommands.
pub(super) fn json_flag() -> Arg {
    let flag = Arg::new("json").long("json").global(true).action(ArgAction::SetTrue);
    flag.help("Same as --output json")
}

#[derive(Debug, Subcommand)]
pub(crate) enum JobsCommand {
    /// Add a job, or all jobs of a file
    #[command(after_help = r#"Examples:
  purlin jobs enqueue receipt '{"order": 7}'     prints the job's id
  purlin jobs enqueue report --wait              prints its result
  purlin jobs enqueue remind --after 2h --unique user-7 --replace
  purlin jobs enqueue --file jobs.jsonl          a line: {"kind": "receipt", "args": {"order": 7}}
  purlin jobs enqueue receipt --file args.jsonl  a line: {"order": 7}

A file holds JSON lines, a JSON array, or TOML tables named [[jobs]]. A job in a file may set the
job options as fields, with "tags" for --tag. The whole file is checked before any job is sent.
After exit code 3, repeat the command with the printed --idempotency-key to avoid duplicates.
Needs the token. `purlin jobs kinds` lists the kinds that nodes can run."#)]
    Enqueue(Box<EnqueueArgs>),
    /// List jobs, newest first
    #[command(
        alias = "list",
        after_help = "\
Examples:
  purlin jobs ls
  purlin jobs ls --queue mail --state retrying,discarded
  purlin jobs ls --kind receipt --arg order=7
  purlin jobs ls --tag import --all --json | jq '.jobs[].result'"
    )]
    Ls(ListArgs),
    /// Print a job with its arguments, result and errors
    #[command(after_help = "\
Examples:
  purlin jobs show 42
  purlin jobs show remind:user-7                 by kind and unique key
  purlin jobs show 42 --wait 5m")]
    Show(ShowArgs),
    /// Explain what a job waits for: the limit, its key and the place in line
    #[command(after_help = "Examples:\n  purlin jobs why 42")]
    Why {
        /// The job's id, or KIND:KEY
        id: String,
    },
    /// Print the output of a job's latest tries
    #[command(after_help = "\
Examples:
  purlin jobs logs 42
  purlin jobs logs 42 --json | jq -r '.tries[-1].text'

The last 16 KiB of each of the last ten tries are kept. A running try is stored every two seconds.
Needs the token.")]
    Logs {
        /// The job's id, or KIND:KEY
        id: String,
    },
    /// Cancel jobs or workflows, even while they run
    #[command(after_help = "\
Examples:
  purlin jobs cancel 42 43
  purlin jobs cancel --queue mail --state scheduled
  purlin jobs cancel --kind receipt --arg order=7

A workflow compensates its finished steps. `purlin jobs ls` shows what a filter selects.
Needs the token. The exit code is 1 if none of the given ids can be cancelled.")]
    Cancel(SelectionArgs),
    /// Run jobs again or early, and resume parked workflows
    #[command(after_help = "\
Examples:
  purlin jobs retry 42
  purlin jobs retry --kind receipt --state discarded

A filter without --state selects only retrying, parked and discarded jobs.
A compensated workflow starts again from its first step, and only if you give its id. For a
completed or abandoned workflow, use `purlin workflows fork`.
Needs the token. The exit code is 1 if none of the given ids can be retried.")]
    Retry(SelectionArgs),
    /// Delete jobs that have ended, without archiving them
    #[command(after_help = "Examples:\n  purlin jobs delete --tag import --state completed")]
    Delete(SelectionArgs),
    /// List the queues, or pause, resume, drain or scale one
    #[command(after_help = "\
Examples:
  purlin jobs queues
  purlin jobs queues pause mail
  purlin jobs queues scale mail --local-limit 50

A change applies to all nodes and is stored with the jobs. It needs the token.")]
    Queues {
        #[command(subcommand)]
        change: Option<QueueCommand>,
    },
    /// List the kinds of jobs and workflows, and the nodes that run them
    Kinds,
}

#[derive(Debug, Subcommand)]
pub(crate) enum QueueCommand {
    /// Start no more jobs; running jobs continue
    Pause(QueueArgs),
    /// End a pause or a drain
    Resume(QueueArgs),
    /// Refuse new jobs and run the stored ones
    Drain(QueueArgs),
    /// Set limits; the value `none` removes a limit
    #[command(after_help = "\
Examples:
  purlin jobs queues scale mail --global-limit 100 --rate 500/m
  purlin jobs queues scale mail --tenant-limit 5 --weight acme=3
  purlin jobs queues scale mail --rate none")]
    Scale {
        #[command(flatten)]
        queue: QueueArgs,
        #[command(flatten)]
        limits: LimitArgs,
    },
}

#[derive(Debug, Args)]
pub(crate) struct QueueArgs {
    /// Queue name
    pub(crate) name: String,
    /// Create the queue if it does not exist
    #[arg(long)]
    pub(crate) create: bool,
}

#[derive(Debug, Args)]
#[group(required = true)]
pub(crate) struct LimitArgs {
    /// Most running jobs on each node
    #[arg(long, alias = "at-once", value_name = "N")]
    pub(crate) local_limit: Option<String>,
    /// Most running jobs in the cluster
    #[arg(long, value_name = "N")]
    pub(crate) global_limit: Option<String>,
    /// Most running jobs of each tenant
    #[arg(long, value_name = "N")]
    pub(crate) tenant_limit: Option<String>,
    /// Most starts in the cluster, such as 10/s or 500/15m
    #[arg(long)]
    pub(crate) rate: Option<String>,
    /// Most starts of each tenant
    #[arg(long, value_name = "RATE")]
    pub(crate) tenant_rate: Option<String>,
    /// A tenant's share, from 1 (default) to 1000; may be given several times
    #[arg(long, value_name = "TENANT=N", value_parser = pair)]
    pub(crate) weight: Vec<(String, String)>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CronCommand {
    /// List the cron entries in plain words, with their next run
    #[command(
        alias = "list",
        after_help = "\
Examples:
  purlin cron ls
  purlin cron ls --json | jq '.cron[].upcoming'  the next five runs

Entries come from #[cron] methods and from the TOML file of work.file."
    )]
    Ls,
    /// Enqueue the job of an entry now, and print its id
    #[command(after_help = "\
Examples:
  purlin cron run file.digest

The next tick does not move, and a paused entry stays paused. Needs the token.")]
    Run(CronArgs),
    /// Stop the ticks of an entry, also across restarts
    #[command(after_help = "Examples:\n  purlin cron pause file.digest\n\nNeeds the token.")]
    Pause(CronArgs),
    /// Continue a paused entry with its next tick
    #[command(after_help = "Examples:\n  purlin cron resume file.digest\n\nNeeds the token.")]
    Resume(CronArgs),
    /// Remove an entry; its enqueued jobs remain
    #[command(
        alias = "rm",
        after_help = "\
Examples:
  purlin cron remove file.digest

A node that still defines the entry adds it again when it starts. Needs the token."
    )]
    Remove(CronArgs),
}

#[derive(Debug, Args)]
pub(crate) struct CronArgs {
    /// The entry's name, as `purlin cron ls` prints it
    pub(crate) name: String,
}

#[derive(Debug, Subcommand)]
pub(crate) enum WorkflowsCommand {
    /// Start a workflow, or all workflows of a file
    #[command(after_help = r#"Examples:
  purlin workflows start order '{"sku": "a-1"}' --wait
  purlin workflows start order '{"sku": "a-1"}' --unique 1001
                                                 starts only once; other commands accept order:1001

A workflow is a job, so `purlin jobs why`, `cancel` and `retry` apply to it. Needs the token."#)]
    Start(Box<EnqueueArgs>),
    /// List workflows, newest first
    #[command(
        alias = "list",
        after_help = "\
Examples:
  purlin workflows ls --kind order
  purlin workflows ls --state parked             those that need an operator"
    )]
    Ls(ListArgs),
    /// Print a workflow's steps with their timings, results and compensation
    #[command(
        after_help = "Examples:\n  purlin workflows show 42\n  purlin workflows show order:1001"
    )]
    Show(ShowArgs),
    /// Send a signal to a workflow
    #[command(after_help = r#"Examples:
  purlin workflows signal 42 approved
  purlin workflows signal order:1001 approved '{"by": "ada"}'

The signal is stored until the workflow waits for it. Needs the token."#)]
    Signal {
        /// The workflow's id, or KIND:KEY
        id: String,
        /// Signal name
        name: String,
        /// A JSON value, or '-' for standard input
        #[arg(default_value = "null")]
        payload: String,
        #[command(flatten)]
        key: KeyArgs,
    },
    /// Print a value that a workflow exposes, or the result of a step
    #[command(after_help = "Examples:\n  purlin workflows query order:1001 reserve")]
    Query {
        /// The workflow's id, or KIND:KEY
        id: String,
        /// Name of the value or step
        name: String,
    },
    /// Rehearse unfinished workflows against new code, without running any step
    #[command(after_help = "\
Examples:
  purlin workflows check --node n3               live workflows against the code of n3
  purlin workflows check --work new.toml         live workflows against a changed TOML file
  purlin workflows export > live.jsonl           then in CI, with a node that runs the new code:
  purlin workflows check live.jsonl
  purlin workflows check live.jsonl --work new.toml
                                                 needs no node

Exit code 0: all workflows can continue. 1: some would stop. 3: some could not be checked.")]
    Check {
        /// Output of `purlin workflows export` [default: the live workflows]
        #[arg(conflicts_with = "kind")]
        export: Option<PathBuf>,
        /// TOML file with the new workflows [default: the code of the contacted node]
        #[arg(long, value_name = "FILE")]
        work: Option<PathBuf>,
        /// Only live workflows of this kind
        #[arg(long)]
        kind: Option<String>,
    },
    /// Print the unfinished workflows as JSON lines, for `check`
    Export {
        /// Only workflows of this kind
        #[arg(long)]
        kind: Option<String>,
    },
    /// Start copies of workflows that keep the results of their earlier steps
    #[command(after_help = "\
Examples:
  purlin workflows fork 42                       from the first failed or compensated step
  purlin workflows fork 42 43 44 --from charge

Prints the id of each copy. The originals do not change. Needs the token.")]
    Fork {
        /// The workflows' ids, or KIND:KEY
        #[arg(required = true, value_name = "ID")]
        ids: Vec<String>,
        /// First step to run again: NAME, NAME#2 or NAME:KEY
        #[arg(long, value_name = "STEP")]
        from: Option<String>,
        #[command(flatten)]
        key: KeyArgs,
    },
    /// Decide the outcome of the step that blocks a parked workflow
    #[command(after_help = r#"Examples:
  purlin workflows resolve 42 done               you did the step or its compensation manually
  purlin workflows resolve 42 done '{"id": 9}'   the same, with the step's result
  purlin workflows resolve 42 failed             the step had no effect
  purlin workflows resolve 42 abandon            discard it without further compensation
  purlin workflows resolve 42 unpin              let nodes of any release continue it

`abandon` and `unpin` also apply to a workflow that is waiting.
To try the step again instead, use `purlin jobs retry 42`. Needs the token."#)]
    Resolve {
        /// The workflow's id, or KIND:KEY
        id: String,
        /// The decision
        #[arg(value_parser = ["done", "failed", "abandon", "unpin"])]
        action: String,
        /// With done: the step's result as JSON, or '-' for standard input
        #[arg(default_value = "null")]
        result: String,
    },
}

const JOB: &str = "Job options";

#[derive(Debug, Args)]
pub(crate) struct EnqueueArgs {
    /// Name of the worker or workflow
    #[arg(required_unless_present = "file")]
    pub(crate) kind: Option<String>,
    /// Arguments as JSON, or '-' for standard input
    #[arg(default_value = "{}", conflicts_with = "file")]
    pub(crate) args: String,
    /// File of jobs, or '-' for standard input. With KIND, it holds only their arguments
    #[arg(long, short, conflicts_with = "wait")]
    pub(crate) file: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) waiting: WaitArgs,
    #[command(flatten)]
    pub(crate) key: KeyArgs,
    /// Queue name [default: that of the kind]
    #[arg(long, help_heading = JOB)]
    pub(crate) queue: Option<String>,
    /// From 0, which runs first, to 9
    #[arg(long, value_name = "N", help_heading = JOB)]
    pub(crate) priority: Option<String>,
    /// Most tries; not for a workflow
    #[arg(long, value_name = "N", help_heading = JOB)]
    pub(crate) tries: Option<String>,
    /// Time limit of one try
    #[arg(long, value_name = "DURATION", help_heading = JOB)]
    pub(crate) timeout: Option<String>,
    /// Delay before the start, such as 5m
    #[arg(long, value_name = "DURATION", help_heading = JOB)]
    pub(crate) after: Option<String>,
    /// Earliest start, such as 2030-01-31T07:00+01:00
    #[arg(long, value_name = "TIME", help_heading = JOB)]
    pub(crate) at: Option<String>,
    /// Key for fair turns and limits
    #[arg(long, help_heading = JOB)]
    pub(crate) tenant: Option<String>,
    /// Add nothing if a job of this kind has this key
    #[arg(long, value_name = "KEY", conflicts_with = "file", help_heading = JOB)]
    pub(crate) unique: Option<String>,
    /// States in which that job counts [default: all but cancelled and discarded]
    #[arg(long, value_name = "STATE,...", value_delimiter = ',', value_parser = state, help_heading = JOB)]
    pub(crate) unique_states: Vec<String>,
    /// Age up to which that job counts, such as 1h [default: as long as it is stored]
    #[arg(long, alias = "unique-within", value_name = "DURATION", help_heading = JOB)]
    pub(crate) unique_for: Option<String>,
    /// Give that job the new arguments and options, if it is waiting for a try. Another --queue or
    /// --tenant is refused. Without the two options above, a job that is running or has ended does not count
    #[arg(long, help_heading = JOB)]
    pub(crate) replace: bool,
    /// Label for filters; may be given several times
    #[arg(long, help_heading = JOB)]
    pub(crate) tag: Vec<String>,
    /// Jobs that must complete first
    #[arg(long, value_name = "ID,...", value_delimiter = ',', help_heading = JOB)]
    pub(crate) depends_on: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct KeyArgs {
    /// Makes a repetition of this command with the same key change nothing [default: random]
    #[arg(long, value_name = "KEY", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(crate) idempotency_key: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct WaitArgs {
    /// Wait until it ends, for at most DURATION or 1h. Exit code 0: completed. 1: cancelled or
    /// discarded. 3: parked or still unfinished
    #[arg(long, value_name = "DURATION", num_args = 0..=1, default_missing_value = "1h", value_parser = duration)]
    pub(crate) wait: Option<Duration>,
}

#[derive(Debug, Args)]
pub(crate) struct ShowArgs {
    /// The id, or KIND:KEY
    pub(crate) id: String,
    #[command(flatten)]
    pub(crate) waiting: WaitArgs,
}

#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    pub(crate) filter: FilterArgs,
    /// Most rows
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) limit: u32,
    /// List all matches
    #[arg(long, conflicts_with = "limit")]
    pub(crate) all: bool,
}

#[derive(Debug, Args)]
pub(crate) struct SelectionArgs {
    /// The jobs' ids, or KIND:KEY
    #[arg(value_name = "ID", conflicts_with_all = ["all", "FilterArgs"])]
    pub(crate) ids: Vec<String>,
    #[command(flatten)]
    pub(crate) filter: FilterArgs,
    /// Select jobs without a filter
    #[arg(long)]
    pub(crate) all: bool,
    #[command(flatten)]
    pub(crate) key: KeyArgs,
}

#[derive(Debug, Args)]
pub(crate) struct FilterArgs {
    /// Only these states: available, scheduled, waiting, running, retrying, suspended, parked,
    /// completed, cancelled, discarded
    #[arg(long, value_name = "STATE,...", value_delimiter = ',', value_parser = state)]
    pub(crate) state: Vec<String>,
    /// Only this queue
    #[arg(long)]
    pub(crate) queue: Option<String>,
    /// Only this kind
    #[arg(long)]
    pub(crate) kind: Option<String>,
    /// Only with this tag
    #[arg(long)]
    pub(crate) tag: Option<String>,
    /// Only this tenant
    #[arg(long)]
    pub(crate) tenant: Option<String>,
    /// Only the jobs of this workflow or batch
    #[arg(long, value_name = "ID")]
    pub(crate) parent: Option<u64>,
    /// Only with this argument, such as order=7 or to.name=Ada; may be given several times
    #[arg(long, value_name = "PATH=VALUE", value_parser = pair)]
    pub(crate) arg: Vec<(String, String)>,
}

fn state(text: &str) -> Result<String, String> {
    text.parse::<JobState>().map(|state| state.to_string()).map_err(|refusal| refusal.message)
}
