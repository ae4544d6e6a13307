//! The command-line arguments and their help texts, with examples.

mod access;
mod advise;
mod chaos;
mod coordination;
mod groups;
mod names;
mod operations;
mod programs;
mod raft;
#[cfg(test)]
mod released;
mod review;
mod settings;
mod state;
mod supervisor;
mod telemetry;
mod work;

use std::{ffi::OsString, path::PathBuf};

use clap::{
    Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand, ValueEnum,
    error::ErrorKind, parser::ValueSource,
};

pub(crate) use self::access::{
    AuditCommand, AuditSource, CreateTokenArgs, Lifetime, TokenCommand, node_head,
};
pub(crate) use self::advise::AdviseArgs;
pub(crate) use self::chaos::{ChaosArgs, ChaosCommand};
pub(crate) use self::coordination::{ElectArgs, HoldingArgs, KvCommand, LockArgs};
pub(crate) use self::groups::GROUPS;
pub(crate) use self::names::{GroupsCommand, PresenceCommand, RegistryCommand};
pub(crate) use self::operations::{BackupArgs, ContextCommand, ForgetArgs, JoinArgs, RestoreArgs};
pub(crate) use self::programs::{LogsArgs, PsArgs, RunArgs, StopArgs};
pub(crate) use self::raft::{RaftCommand, RaftLogCommand};
pub(crate) use self::review::{FailOn, ReviewArgs, ReviewCommand};
pub(crate) use self::settings::{ChangeArgs, SettingsCommand};
pub(crate) use self::state::{
    CacheCommand, CounterCommand, EphemeralCommand, FlagCommand, MapCommand, RegisterCommand,
    SetCommand, Signature, StateCommand, SwitchCommand, TextCommand,
};
pub(crate) use self::supervisor::{SimulateSplitArgs, SupervisorCommand};
pub(crate) use self::telemetry::{SupportBundleArgs, TopArgs, TopSort};
pub(crate) use self::work::{
    CronCommand, EnqueueArgs, FilterArgs, JobsCommand, KeyArgs, LimitArgs, ListArgs, QueueCommand,
    SelectionArgs, ShowArgs, WorkflowsCommand,
};

const EXIT_CODES: &str =
    "Exit codes: 0 done, 1 not done, 2 usage, 3 outcome unknown, 4 cannot reach a node.";

/// Connects processes across many nodes: clusters, calls, publish and subscribe.
#[derive(Debug, Parser)]
#[command(
    name = "purlin",
    version,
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
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: Global,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// Builds the command-line parser. Every argument that takes a value accepts a negative number.
///
/// Single-valued arguments that hold user data also set `allow_hyphen_values`, so they accept `-x`
/// and `--x` unless that is an option of the command. A repeated argument cannot do this, because
/// it would consume the options after it. Users write `--` before such values.
pub(crate) fn command() -> clap::Command {
    with_negative_numbers(Cli::command())
}

fn with_negative_numbers(command: clap::Command) -> clap::Command {
    command
        .mut_args(|arg| {
            let takes_values = arg.get_action().takes_values();
            if takes_values { arg.allow_negative_numbers(true) } else { arg }
        })
        .mut_subcommands(with_negative_numbers)
}

/// Parses a command line whose first word is the program name.
pub(crate) fn parse(line: impl IntoIterator<Item = OsString>) -> Result<Cli, clap::Error> {
    let mut command = command();
    let line: Vec<_> = line.into_iter().collect();
    let matches = command.try_get_matches_from_mut(&line).map_err(|error| match error.kind() {
        // Grouping renders the whole list, so it is done only when help is printed.
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            let mut grouped = groups::with_grouped_help(self::command());
            grouped.try_get_matches_from_mut(&line).err().unwrap_or(error)
        }
        _ => error,
    })?;
    let mut cli = Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut command))?;
    if !matches!(cli.global.output, OutputForm::Text | OutputForm::Json)
        && !matches!(cli.command, Command::Review(ReviewArgs { command: None, .. }))
    {
        let text = "only the report of `purlin review` has this format: use --output text or json";
        return Err(command.error(ErrorKind::InvalidValue, text));
    }
    // The released `sub --json` prints its errors as text.
    let subcommand = matches.subcommand().filter(|(name, _)| *name != "sub");
    if subcommand.is_some_and(|(_, it)| matches!(it.try_get_one("json"), Ok(Some(true)))) {
        cli.global.output = OutputForm::Json;
    }
    if cli.global.cluster.is_some()
        || matches!(cli.command, Command::Context(ContextCommand::Add { .. }))
    {
        // The variables may describe a cluster other than the named one.
        let is_from_env = |id| matches.value_source(id) == Some(ValueSource::EnvVariable);
        cli.global.node.take_if(|_| is_from_env("node"));
        cli.global.token_file.take_if(|_| is_from_env("token_file"));
        cli.global.ca_file.take_if(|_| is_from_env("ca_file"));
    }
    Ok(cli)
}

/// Guesses whether a command line that failed to parse requests JSON output.
pub(crate) fn wants_json(line: impl IntoIterator<Item = OsString>) -> bool {
    let words: Vec<_> = line.into_iter().take_while(|word| word != "--").collect();
    let has = |wanted: &str| words.iter().any(|word| word == wanted);
    has("--output=json")
        || (has("--json") && !has("sub"))
        || words.windows(2).any(|pair| pair[0] == "--output" && pair[1] == "json")
}

#[derive(Debug, Clone, Args)]
pub(crate) struct Global {
    /// Context to use (see `purlin context`); for `up`, the name of the new context
    #[arg(long, global = true, value_name = "NAME", help_heading = "Global options")]
    pub(crate) cluster: Option<String>,
    /// Node to contact: a URL, host:port, or the name of a member of the selected cluster
    #[arg(
        long,
        global = true,
        env = "PURLIN_NODE",
        value_name = "URL",
        help_heading = "Global options"
    )]
    pub(crate) node: Option<String>,
    /// File whose first line is the bearer token
    #[arg(
        long,
        global = true,
        env = "PURLIN_TOKEN_FILE",
        value_name = "FILE",
        help_heading = "Global options"
    )]
    pub(crate) token_file: Option<PathBuf>,
    /// PEM file of the authority that signed the nodes' certificates, for HTTPS. Reach a node by
    /// its address with `--node https://NAME@HOST:PORT`
    #[arg(
        long,
        global = true,
        env = "PURLIN_CA_FILE",
        value_name = "FILE",
        help_heading = "Global options"
    )]
    pub(crate) ca_file: Option<PathBuf>,
    /// Output format. With json, a listing is one document, a stream is one document per line, and
    /// an error is an object on standard error. Markdown, sarif and junit are only for `review`
    #[arg(long, global = true, value_enum, default_value_t = OutputForm::Text, help_heading = "Global options")]
    pub(crate) output: OutputForm,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum OutputForm {
    Text,
    Json,
    Markdown,
    Sarif,
    Junit,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Start a local cluster: one process per node, certificates included
    #[command(after_help = "\
Examples:
  purlin up                                      n1, n2, n3 on ports 4900.. and 7400..
  purlin up --nodes 5 --data /tmp/five           five nodes, files in /tmp/five
  purlin up --http-port 5900 --cluster-port 8400 --data /tmp/second
                                                 a second cluster: `purlin --cluster second ...`

Each node has its own directory DIR/nI with purlin.toml, pid, log and data. A later `up` on the
same DIR resumes it. Ctrl-C drains all nodes; a second Ctrl-C stops them at once.
Bring a killed node back with `purlin node --data DIR/nI`.")]
    Up(UpArgs),
    /// Run one node in the foreground
    #[command(after_help = "\
Examples:
  purlin node --config /etc/purlin.toml
  purlin node --data ./n2                        reads ./n2/purlin.toml, keeps ./n2/data
  purlin node --config base.toml --name n7 --join 10.0.0.1:7400,10.0.0.2:7400
  PURLIN_LOG__LEVEL=debug purlin node --data ./n2

Flags override PURLIN_SECTION__KEY variables, which override the file. Ctrl-C or SIGTERM drains and
leaves; a second one stops at once. `purlin config show` lists every key.")]
    Node(NodeArgs),
    /// Add a new node to a running cluster and run it
    Join(JoinArgs),
    /// Print the state of the cluster and its alarms
    #[command(after_help = "\
Examples:
  purlin status
  purlin status --node http://10.0.0.1:4900 --output json

Each alarm states its cause and its effect. The exit code is 1 if any alarm is an error, such as
a lost majority or a full disk.")]
    Status,
    /// Watch the processor, memory, rates and alarms of all nodes
    Top(TopArgs),
    /// Collect the diagnostics of all reachable nodes in one file, without secrets
    SupportBundle(SupportBundleArgs),
    /// Check whether the cluster is safe to run, with evidence and fixes
    Review(ReviewArgs),
    /// Recommend the lowest level that meets your requirements, with features and configuration
    Advise(AdviseArgs),
    /// List the members with state, address, zone and round-trip time
    #[command(after_help = "\
Examples:
  purlin members
  purlin members --watch
  purlin members --output json | jq -r '.members[] | select(.state != \"alive\") | .name'")]
    Members(MembersArgs),
    /// Ask the contacted node to ping a member over the cluster
    #[command(after_help = "\
Examples:
  purlin ping n2
  purlin ping n3 --count 5 --node n1")]
    Ping(PingArgs),
    /// Let a node finish its work and leave
    #[command(after_help = "\
Examples:
  purlin drain n3                                for a restart: n3 keeps its vote
  purlin drain n3 --remove                       permanently: another node gets its vote
  purlin drain n3 --deadline 2m
  purlin drain --node http://127.0.0.1:4902      the contacted node

Waits until the node has left. Needs the token.")]
    Drain(DrainArgs),
    /// Remove a down member permanently and give its votes to other nodes
    Forget(ForgetArgs),
    /// Save the cluster's keys, CRDTs, flags, programs and jobs to a file
    Backup(BackupArgs),
    /// Load a backup into a running cluster
    Restore(RestoreArgs),
    /// Create, list and revoke the tokens of the HTTP API, and join tokens
    #[command(subcommand)]
    Token(TokenCommand),
    /// List and verify the record of administrative requests
    #[command(subcommand)]
    Audit(AuditCommand),
    /// Name clusters and select the default for commands
    #[command(subcommand)]
    Context(ContextCommand),
    /// Print cluster events
    #[command(after_help = "\
Examples:
  purlin events                                  the node's recent events
  purlin events --follow
  purlin events --follow --output json")]
    Events(EventsArgs),
    /// Publish text, or each line of standard input
    #[command(after_help = "\
Examples:
  purlin pub feed 'hello'
  purlin pub feed - < lines.txt                  one message a line, in order
  tail -f app.log | purlin pub logs/app -

At most once: a message reaches only the current subscribers. When a connection breaks while a
batch is in flight, the exit code is 3 and the count says how many are known to be published.")]
    Pub(PubArgs),
    /// Print the messages published on matching topics
    #[command(after_help = "\
Examples:
  purlin sub feed
  purlin sub 'logs/*/error'                      * matches one level
  purlin sub 'logs/**'                           ** matches all deeper levels
  purlin sub feed --count 10 --json

Payloads go to standard output, one a line; notes about gaps go to standard error.")]
    Sub(SubArgs),
    /// Read, add to and delete replicated counters (writable during a partition)
    #[command(subcommand)]
    Counter(CounterCommand),
    /// Read and change replicated sets (writable during a partition)
    #[command(subcommand)]
    Set(SetCommand),
    /// Read and change replicated maps (writable during a partition)
    #[command(subcommand)]
    Map(MapCommand),
    /// Read and write replicated single values (writable during a partition)
    #[command(subcommand)]
    Register(RegisterCommand),
    /// Turn replicated switches on and off (writable during a partition)
    #[command(subcommand)]
    Switch(SwitchCommand),
    /// Read and edit replicated text (writable during a partition)
    #[command(subcommand)]
    Text(TextCommand),
    /// List replicated state, watch its changes, and show replica lag
    #[command(subcommand)]
    State(StateCommand),
    /// Read and write in-memory values that replicate to all nodes and can expire
    #[command(subcommand)]
    Ephemeral(EphemeralCommand),
    /// Find processes by name, on any node
    #[command(subcommand)]
    Registry(RegistryCommand),
    /// List and watch process groups and their members
    #[command(subcommand)]
    Groups(GroupsCommand),
    /// Inspect Raft groups, manage their members and leaders, and repair their log
    #[command(subcommand)]
    Raft(RaftCommand),
    /// List, watch and track presences in topics
    #[command(subcommand)]
    Presence(PresenceCommand),
    /// Inspect and manage supervised children, which can run on any node
    #[command(subcommand)]
    Supervisor(SupervisorCommand),
    /// Keep a command running on some node of the cluster
    #[command(after_help = "\
Examples:
  purlin run web -- ./server --port 8080
  purlin run --singleton nightly -- ./job.sh     PURLIN_FENCE holds its fencing token
  purlin run once --restart never -- sh -c 'date; hostname'
  purlin run big --memory-max 512MiB --user daemon --env LEVEL=debug -- ./big
  purlin run model --role gpu --label disk=ssd -- ./model
  purlin run web-2 --apart web -- ./server       avoid nodes with other --apart web programs

The program restarts when it exits (--restart), and on another node when its node goes down.
A program that keeps failing is quarantined; run it again to release it.

With --restart never it starts only once. A drain waits for it until the deadline. If its node
stops first, it is listed as interrupted until you run it again or stop it.

With --singleton and raft.voters, only the node that holds its lease runs it, so it never runs on
the minority side of a partition. Other programs run on both sides unless exec.split is set.
After the heal, the copy that started later survives. A program can be paused, so a resource that
needs a single writer must reject a PURLIN_FENCE lower than the highest that it has seen.

Variables: PURLIN_CHILD, PURLIN_FENCE, PURLIN_RESTARTS, PURLIN_NODE_NAME, PURLIN_NODE (its node's URL).
Needs the token, and nodes with exec.enabled; those of `purlin up` have it.")]
    Run(RunArgs),
    /// List the cluster's programs and the nodes they run on
    #[command(after_help = "\
Examples:
  purlin ps
  purlin ps web
  purlin ps --output json | jq -r '.programs[] | select(.state != \"running\") | .name'")]
    Ps(PsArgs),
    /// Print a program's output, from whichever node it runs on
    #[command(after_help = "\
Examples:
  purlin logs web
  purlin logs -f web                             keep following if it moves to another node
  purlin logs web --tail 20 --timestamps
  purlin logs web --on n1                        the output stored on n1

The program's standard error goes to standard error. So do status lines, which begin with --.
Each node keeps the last 1 MiB per program in memory, and up to 16 MiB in DATA_DIR/exec/NAME.log.")]
    Logs(LogsArgs),
    /// Stop a program permanently
    #[command(after_help = "\
Examples:
  purlin stop web

Sends the stop signal, and kills the program and its descendants after the grace period.
Waits for the program to exit. The exit code is 3 if its node does not confirm the exit.")]
    Stop(StopArgs),
    /// Enqueue, inspect, cancel and retry durable jobs, and control their queues
    #[command(subcommand, arg = work::json_flag(), after_help = work::FIRST_JOB)]
    Jobs(JobsCommand),
    /// List, run, pause and remove the jobs that run on a schedule
    #[command(subcommand, arg = work::json_flag())]
    Cron(CronCommand),
    /// Start, inspect, signal and repair workflows, and check them against new code
    #[command(subcommand, arg = work::json_flag())]
    Workflows(WorkflowsCommand),
    /// Read and write keys in the strongly consistent key-value store
    #[command(subcommand)]
    Kv(KvCommand),
    /// Run a command while holding a lock
    #[command(after_help = "\
Examples:
  purlin lock nightly -- ./backup.sh
  purlin lock nightly --wait 0s -- ./backup.sh   fail if the lock is held
  purlin lock report --shared --ttl 30s -- ./report.sh

PURLIN_FENCE holds the fencing token, which is greater than that of every earlier grant.
The lease is renewed while the command runs. If renewal fails, the command gets SIGTERM after 75 %
of --ttl and is killed after 87.5 %. It is also killed if `purlin lock` is killed or stopped.
A machine can pause between checking its clock and writing, so a resource that needs a single
writer must reject a token lower than the highest that it has seen.

The exit code is the command's own, or 128 plus its signal, or 1 if the lock was not acquired.
The command runs in its own process group and cannot read from a terminal. A process that leaves
the group (setsid) is not killed. After ten minutes, a waiter moves to the back of the queue.")]
    Lock(LockArgs),
    /// Run a command while leading an election, or print the leader
    #[command(after_help = "\
Examples:
  purlin elect scheduler                         print the leader and every change
  purlin elect scheduler -- ./schedule.sh
  purlin elect scheduler --value http://10.0.0.7:80 -- ./schedule.sh

PURLIN_FENCE, renewal and exit codes work as in `purlin lock`. The leader resigns when the command exits.")]
    Elect(ElectArgs),
    /// Read and write cached values, which can be evicted at any time, and show cache statistics
    #[command(subcommand)]
    Cache(CacheCommand),
    /// Manage feature flags and show their audit history
    #[command(
        subcommand,
        after_help = "\
A gradual rollout:
  purlin flag set new-cart '{\"rules\": [{\"groups\": [\"staff\"], \"then\": \"on\"}]}' --why 'staff first'
  purlin flag percent new-cart 10 --why 'first tenth'
  purlin flag eval new-cart --actor user-4711
  purlin flag kill new-cart --why 'it loses carts'
  purlin flag unkill new-cart --why 'fixed'
  purlin flag on new-cart --why 'launch day'
  purlin flag audit new-cart"
    )]
    Flag(FlagCommand),
    /// Run fault experiments on a running cluster, or test a temporary cluster under load
    #[command(after_help = "\
Examples:
  purlin chaos run split-brain                   an experiment on the running cluster
  sudo purlin chaos                              all kinds of faults for one minute
  sudo purlin chaos --for 30m --clients 8 --history history.jsonl
  purlin chaos --faults kill,pause               needs no root
  purlin chaos --check history.jsonl             check a recorded history without a cluster

Without a subcommand, it starts its own nodes and touches no other cluster. Clients read, write and
compare-and-set keys, and take locks, over HTTP. Afterwards every node must serve again, and the
history must be linearizable: no acknowledged write is lost, no read is stale, and no lock has two
holders.
Partitions, packet loss and full disks need root, ip and nft; otherwise they are skipped with a note.
A seed gives the same faults at the same times, not the same history: the nodes are real.

A line of the history: {\"client\": 3, \"op\": \"cas\", \"key\": ..., \"expected\": ..., \"value\": ..., \"succeeded\": true,
\"outcome\": \"done\", \"start_ns\": ..., \"end_ns\": ..., \"node\": \"n2\", \"revision\": 812}; op is read, write, delete, cas,
lock or fenced_write; outcome is done, not_done or unknown.
Exit code 0: the history is linearizable. 1: it is not, or a node does not recover. 3: the checker could not decide.")]
    Chaos(ChaosArgs),
    /// Change the log level, limits, rates and timeouts of running nodes
    #[command(subcommand)]
    Settings(SettingsCommand),
    /// Show and validate configuration without starting a node
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Create and inspect the certificates that nodes use to authenticate each other
    #[command(
        subcommand,
        after_help = "\
Create the credentials of a new cluster:
  purlin cert new-ca --out ca
  purlin cert gossip-key --out gossip.key
  purlin cert issue n1 --ca ca --out n1"
    )]
    Cert(CertCommand),
    /// Print a completion script
    #[command(after_help = "\
Examples:
  purlin completions bash > /etc/bash_completion.d/purlin
  purlin completions zsh  > ~/.zfunc/_purlin
  purlin completions fish > ~/.config/fish/completions/purlin.fish")]
    Completions {
        /// Shell to generate the script for
        shell: clap_complete::Shell,
    },
    /// Write a man page for each command
    #[command(after_help = "\
Examples:
  purlin man ~/.local/share/man/man1             then: man purlin-kv-put")]
    Man {
        /// Directory for the pages; created if it is missing
        dir: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(crate) struct UpArgs {
    /// Number of nodes, named n1, n2, ...
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=32))]
    pub(crate) nodes: u16,
    /// Directory of the cluster [default: the user's data directory]
    #[arg(long, value_name = "DIR")]
    pub(crate) data: Option<PathBuf>,
    /// HTTP port of n1; n2 has the next, and so on
    #[arg(long, default_value_t = 4900, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) http_port: u16,
    /// Cluster port of n1 (TCP and UDP); n2 has the next, and so on
    #[arg(long, default_value_t = 7400, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) cluster_port: u16,
    /// Restart a node when it crashes
    #[arg(long)]
    pub(crate) restart: bool,
    /// Allow `purlin chaos run` to inject faults into the nodes
    #[arg(long)]
    pub(crate) allow_chaos: bool,
    /// Spread the nodes over this many zones [default: one zone per node]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=32))]
    pub(crate) zones: Option<u16>,
    /// Run the jobs, cron entries and workflows that this TOML file defines
    #[arg(long, value_name = "FILE")]
    pub(crate) work: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) log: LogArgs,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct LogArgs {
    /// Log format: text lines or JSON objects
    #[arg(long, value_enum, value_name = "FORM")]
    pub(crate) log_format: Option<LogFormatArg>,
    /// off, error, warn, info, debug or trace; or a filter: info,purlin_net=debug
    #[arg(long, value_name = "LEVEL", value_parser = purlin::config::parse_log_filter)]
    pub(crate) log_level: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum LogFormatArg {
    Text,
    Json,
}

impl LogFormatArg {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Text => "text",
            Self::Json => "json",
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct NodeArgs {
    #[command(flatten)]
    pub(crate) config: ConfigArgs,
    #[command(flatten)]
    pub(crate) log: LogArgs,
    /// Run the jobs, cron entries and workflows that this TOML file defines
    #[arg(long, value_name = "FILE")]
    pub(crate) work: Option<PathBuf>,
    /// Drain when standard input closes; `purlin up` holds the other end of the pipe
    #[arg(long, hide = true)]
    pub(crate) stop_with_stdin: bool,
}

/// Where a node's configuration comes from, shared by `node` and `config`.
#[derive(Debug, Default, Args)]
pub(crate) struct ConfigArgs {
    /// Configuration file [default: DIR/purlin.toml of --data]
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// The node's directory: purlin.toml, pid and data are in it
    #[arg(long, value_name = "DIR")]
    pub(crate) data: Option<PathBuf>,
    /// node.name
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// cluster.bind
    #[arg(long, value_name = "ADDR")]
    pub(crate) cluster_bind: Option<String>,
    /// cluster.seeds, separated by commas
    #[arg(long, value_name = "HOST:PORT,...")]
    pub(crate) join: Option<String>,
    /// http.bind
    #[arg(long, value_name = "ADDR")]
    pub(crate) http_bind: Option<String>,
    /// http.loopback: whether clients on this machine need the token
    #[arg(long, value_name = "auto|open|token")]
    pub(crate) http_loopback: Option<String>,
    /// node.zone
    #[arg(long)]
    pub(crate) zone: Option<String>,
    /// node.region
    #[arg(long)]
    pub(crate) region: Option<String>,
    /// node.roles, separated by commas
    #[arg(long, value_name = "ROLE,...")]
    pub(crate) roles: Option<String>,
    /// Set any other configuration key
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE", value_parser = key_value)]
    pub(crate) set: Vec<(String, String)>,
}

fn key_value(text: &str) -> Result<(String, String), String> {
    text.split_once('=')
        .map(|(key, value)| (key.trim().to_owned(), value.to_owned()))
        .ok_or_else(|| "expected SECTION.KEY=VALUE".to_owned())
}

#[derive(Debug, Args)]
pub(crate) struct MembersArgs {
    /// Keep the list updated as membership changes
    #[arg(long)]
    pub(crate) watch: bool,
}

#[derive(Debug, Args)]
pub(crate) struct PingArgs {
    /// Member to ping
    pub(crate) member: String,
    /// Number of pings
    #[arg(long, default_value_t = 1)]
    pub(crate) count: u32,
}

#[derive(Debug, Args)]
pub(crate) struct DrainArgs {
    /// Member to drain [default: the node given by --node]
    pub(crate) member: Option<String>,
    /// Maximum wait for accepted work to finish [default: the node's node.drain_deadline]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub(crate) deadline: Option<std::time::Duration>,
    /// Drain even if a Raft group loses its majority, or no other node can finish some workflows
    #[arg(long)]
    pub(crate) force: bool,
    /// Remove the node permanently: give its Raft votes to other nodes first
    #[arg(long)]
    pub(crate) remove: bool,
    /// Return as soon as the drain has started
    #[arg(long, conflicts_with = "remove")]
    pub(crate) no_wait: bool,
}

fn duration(text: &str) -> Result<std::time::Duration, String> {
    purlin::config::parse_duration(text)
        .ok_or_else(|| "expected a duration such as 250ms, 30s or 2m".to_owned())
}

#[derive(Debug, Args)]
pub(crate) struct EventsArgs {
    /// Keep printing new events
    #[arg(long, short)]
    pub(crate) follow: bool,
}

#[derive(Debug, Args)]
pub(crate) struct PubArgs {
    /// Topic, e.g. feed or logs/app
    pub(crate) topic: String,
    /// The message; if '-' or omitted, each line of standard input is published
    #[arg(allow_hyphen_values = true)]
    pub(crate) text: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct SubArgs {
    /// Topic or pattern: 'logs/*/error', 'logs/**'
    pub(crate) pattern: String,
    /// Stop after this many messages
    #[arg(long, value_name = "N")]
    pub(crate) count: Option<u64>,
    /// Print one JSON object per message, with topic and publisher; same as --output json
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Load the configuration and its files as a node would, and report problems
    #[command(
        after_help = "Examples:\n  purlin config check --config purlin.toml\n  purlin config check --data ./n2"
    )]
    Check(ConfigArgs),
    /// Print every key with its value and its source, as TOML
    #[command(
        after_help = "Examples:\n  purlin config show --data ./n2\n  purlin config show --name n1 --output json"
    )]
    Show(ConfigArgs),
}

#[derive(Debug, Subcommand)]
pub(crate) enum CertCommand {
    /// Create a certificate authority: ca.pem and ca.key
    NewCa {
        /// Cluster name
        #[arg(long, value_name = "NAME", default_value = "purlin")]
        cluster: String,
        /// Directory for the two files
        #[arg(long, value_name = "DIR", default_value = "ca")]
        out: PathBuf,
    },
    /// Issue a certificate for one node: node.pem and node.key
    Issue {
        /// The node's name
        name: String,
        /// Directory of the certificate authority
        #[arg(long, value_name = "DIR", default_value = "ca")]
        ca: PathBuf,
        /// Directory for the two files [default: the node's name]
        #[arg(long, value_name = "DIR")]
        out: Option<PathBuf>,
        /// Validity in days [default: 365, or until the authority expires]
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        days: Option<u32>,
    },
    /// Renew a node's certificate, keeping its private key
    #[command(after_help = "\
The new certificate replaces the old one in its file. A running node reads it within seconds.

Examples:
  purlin cert renew n1 --ca ca
  purlin cert renew n1 --ca ca --out /etc/purlin --days 90")]
    Renew {
        /// The node's name
        name: String,
        /// Directory of the certificate authority
        #[arg(long, value_name = "DIR", default_value = "ca")]
        ca: PathBuf,
        /// Directory of the certificate, node.pem [default: the node's name]
        #[arg(long, value_name = "DIR")]
        out: Option<PathBuf>,
        /// Validity in days [default: 365, or until the authority expires]
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        days: Option<u32>,
    },
    /// Revoke the certificates of a node: crl.pem
    Revoke(crate::cert::RevokeArgs),
    /// Generate a gossip key
    GossipKey {
        /// File for the key
        #[arg(long, value_name = "FILE", default_value = "gossip.key")]
        out: PathBuf,
    },
    /// Print a certificate's subject, names and validity period, or a revocation list
    Show {
        /// PEM file
        file: PathBuf,
    },
}

#[cfg(test)]
mod tests {
    use clap::Arg;

    use super::*;

    /// Builds one command line per value-taking option or positional of `command`, passing it `-5`.
    fn lines_with_negative_values(path: &[&str], command: &clap::Command) -> Vec<Vec<String>> {
        let takes_values = |arg: &&Arg| arg.get_action().takes_values();
        let mut positionals: Vec<_> =
            command.get_positionals().filter(|arg| !arg.is_last_set()).collect();
        positionals.sort_by_key(|arg| arg.get_index());
        let start: Vec<String> = path.iter().map(|&word| word.to_owned()).collect();
        let before = |count: usize| std::iter::repeat_n("1".to_owned(), count);
        let values = (0..positionals.len())
            .map(|at| start.iter().cloned().chain(before(at)).chain(["-5".to_owned()]).collect());
        let options = command.get_opts().filter(takes_values).map(|option| {
            let flag = format!("--{}", option.get_long().expect("every option has a long name"));
            start.iter().cloned().chain([flag, "-5".to_owned()]).collect()
        });
        values.chain(options).collect()
    }

    fn check_all(path: &[&str], command: &clap::Command, checked: &mut usize) {
        for line in lines_with_negative_values(path, command) {
            *checked += 1;
            if let Err(error) = parse(line.iter().map(OsString::from)) {
                // Out-of-range values and missing arguments are acceptable errors, but `-5` must
                // never be parsed as an option.
                let kind = error.kind();
                assert_ne!(kind, ErrorKind::UnknownArgument, "{line:?}: {error}");
                assert!(!error.to_string().contains("a value is required"), "{line:?}: {error}");
            }
        }
        for subcommand in command.get_subcommands().filter(|it| it.get_name() != "help") {
            check_all(&[path, &[subcommand.get_name()]].concat(), subcommand, checked);
        }
    }

    #[test]
    fn every_argument_of_every_command_takes_a_value_that_begins_with_a_hyphen() {
        let (mut command, mut checked) = (command(), 0);
        command.build();
        check_all(&["purlin"], &command, &mut checked);
        assert!(checked > 200, "only {checked} arguments were found");
    }

    #[test]
    fn user_data_may_look_like_an_option() {
        for line in [
            "kv cas state -x --y",
            "kv put k -x",
            "set has tags -x",
            "set add tags -5 red --type grow_set",
            "elect e --value -x -- true",
            "flag on f --why --never-again",
            "flag eval f --actor -x",
            "lock l --owner -x -- true",
            "presence track room -x",
        ] {
            let words = ["purlin"].into_iter().chain(line.split(' '));
            if let Err(error) = parse(words.map(OsString::from)) {
                panic!("{line}: {error}");
            }
        }
        let add = parse("purlin set add tags a --type grow_set".split(' ').map(OsString::from));
        let Ok(Cli { command: Command::Set(SetCommand::Add { elements, .. }), .. }) = add else {
            panic!("{add:?}");
        };
        assert_eq!(elements, ["a"], "a trailing option is not an element");
    }

    #[test]
    fn json_output_is_detected_in_an_invalid_command_line() {
        let wants = |line: &str| wants_json(line.split(' ').map(OsString::from));
        assert!(wants("purlin kv gte --output json"));
        assert!(wants("purlin --output=json"));
        assert!(!wants("purlin kv gte"));
        assert!(!wants("purlin lock l -- x --output json"));
    }
}
