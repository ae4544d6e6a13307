//! Arguments of the Raft-backed commands: `purlin kv`, `purlin lock` and `purlin elect`.

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use purlin_command::parsers::duration;

#[derive(Debug, Args)]
pub(crate) struct KvArgs {
    /// Use this sharded store; see `purlin shards` [default: the group main]
    #[arg(long, global = true, value_name = "NAME")]
    pub(crate) store: Option<String>,
    #[command(subcommand)]
    pub(crate) command: KvCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum KvCommand {
    /// Print a value, byte for byte
    #[command(after_help = "\
Examples:
  purlin kv get config/limits
  purlin kv get config/limits --read stale       read the node's copy; needs no majority")]
    Get {
        /// The key
        key: String,
        /// Consistency level of the read
        #[arg(long, value_enum, default_value_t = ReadConsistency::Linearizable)]
        read: ReadConsistency,
    },
    /// Write a value; prints its version
    #[command(after_help = "\
Examples:
  purlin kv put config/limits '{\"rps\": 100}'
  purlin kv put jobs/7/owner n1 --if-absent --ttl 30s
  v=$(purlin kv put motd hello) && purlin kv put motd bye --if-version $v
  purlin kv put logo.png - < logo.png
  purlin lock job -- sh -c 'purlin kv put job/runs-on \"$(hostname)\" --lease $PURLIN_LEASE; ./job.sh'

Exit code 1: the condition did not hold, or there is no majority; nothing was done.
Exit code 3: it may have been done; read before writing again.")]
    Put {
        /// The key
        key: String,
        /// The value; if '-' or omitted, standard input is read byte for byte
        #[arg(allow_hyphen_values = true)]
        value: Option<String>,
        /// Expire the key after this time [default: never]
        #[arg(long, value_name = "DURATION", value_parser = duration)]
        ttl: Option<Duration>,
        /// Delete the key when this lease ends; leases come from a lock, an election or
        /// /v1/kv-leases [default: none]
        #[arg(long, value_name = "LEASE", conflicts_with = "ttl")]
        lease: Option<u64>,
        /// Only if the key currently has this version
        #[arg(long, value_name = "VERSION", conflicts_with = "if_absent")]
        if_version: Option<u64>,
        /// Only if there is no value
        #[arg(long)]
        if_absent: bool,
    },
    /// Remove a value, or all values with a prefix
    #[command(after_help = "\
Examples:
  purlin kv delete motd
  purlin kv delete motd --if-version 3
  purlin kv delete --prefix sessions/

With --prefix, keys are removed in transactions of up to 128, and the number removed is printed.
Exit code 3: some keys may remain; run it again.")]
    Delete {
        /// The key
        key: String,
        /// Remove every key that starts with KEY, which must not be empty
        #[arg(long, conflicts_with = "if_version")]
        prefix: bool,
        /// Only if the key currently has this version
        #[arg(long, value_name = "VERSION")]
        if_version: Option<u64>,
    },
    /// Write a value if the key holds the expected one; prints the new version
    #[command(after_help = "\
Examples:
  purlin kv cas state idle busy
  purlin kv cas counter 41 42

Exit code 1 if the key has another value or is absent. To create a key, use `put --if-absent`.")]
    Cas {
        /// The key
        key: String,
        /// The expected current value
        #[arg(allow_hyphen_values = true)]
        expected: String,
        /// The value to write
        #[arg(allow_hyphen_values = true)]
        value: String,
    },
    /// Run a transaction: its `then` operations if all conditions hold, otherwise its `else`
    /// operations
    #[command(after_help = "\
Examples:
  purlin kv txn '{\"if\": [{\"key\": \"a\", \"version\": 3}],
                 \"then\": [{\"put\": {\"key\": \"a\", \"value\": \"x\"}}, {\"delete\": \"b\"}],
                 \"else\": [{\"get\": \"a\"}]}'
  purlin kv txn - < transfer.json

Conditions: {\"key\": K, \"is\": \"=\", ...} with version, modified, value or exists, and
{\"lock\": NAME, \"token\": N}, which holds as long as that grant does.
Exit code 1 when a condition did not hold; the `else` operations then ran.")]
    Txn {
        /// The transaction as JSON; if '-' or omitted, standard input is read
        txn: Option<String>,
    },
    /// List keys with values and versions
    #[command(after_help = "\
Examples:
  purlin kv ls config/
  purlin kv ls --output json
  purlin kv ls --read stale                      read the node's copy; needs no majority")]
    Ls {
        /// Only keys with this prefix
        #[arg(default_value = "")]
        prefix: String,
        /// Consistency level of the read
        #[arg(long, value_enum, default_value_t = ReadConsistency::Linearizable)]
        read: ReadConsistency,
    },
    /// Print keys with their whole values, one JSON object per line
    #[command(after_help = "\
Examples:
  purlin kv export config/ > config.jsonl
  purlin kv export --read stale > rescued.jsonl  read the node's copy; needs no majority

Each page of 1,000 keys is one snapshot. For one snapshot of all keys, use `purlin backup`.")]
    Export {
        /// Only keys with this prefix
        #[arg(default_value = "")]
        prefix: String,
        /// Consistency level of the read
        #[arg(long, value_enum, default_value_t = ReadConsistency::Linearizable)]
        read: ReadConsistency,
    },
    /// Print changes as they happen, without gaps
    #[command(after_help = "\
Examples:
  purlin kv watch config/
  purlin kv watch --from 0                       all retained changes
  purlin kv watch --count 1 --output json

If the node becomes unreachable, the watch resumes on another node from its last revision.")]
    Watch {
        /// Only keys with this prefix
        #[arg(default_value = "")]
        prefix: String,
        /// Start after this revision [default: now]
        #[arg(long, value_name = "REVISION")]
        from: Option<u64>,
        /// With --store: start after this cursor, which `kv ls --output json` prints [default: now]
        #[arg(long, conflicts_with = "from")]
        cursor: Option<String>,
        /// Stop after this many changes
        #[arg(long, value_name = "N")]
        count: Option<u64>,
    },
}

/// The consistency level of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ReadConsistency {
    /// Sees every write acknowledged before the read began
    Linearizable,
    /// Linearizable if clocks run at nearly the same rate; cheaper on the leader
    Lease,
    /// Reads the contacted node's local state, which may be stale
    Stale,
}

impl ReadConsistency {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Linearizable => "linearizable",
            Self::Lease => "lease",
            Self::Stale => "stale",
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct LockArgs {
    /// The lock
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) holding: HoldingArgs,
    /// Acquire the lock in shared mode, which allows other shared holders
    #[arg(long)]
    pub(crate) shared: bool,
    /// Take the lock in this sharded store; see `purlin shards` [default: the group main]
    #[arg(long, value_name = "NAME")]
    pub(crate) store: Option<String>,
    /// Command to run while holding the lock
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub(crate) command: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct HoldingArgs {
    /// How long the lease lasts without renewal; the command is stopped before it expires
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "10s")]
    pub(crate) ttl: Duration,
    /// Maximum wait for the lease; 0s does not wait [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub(crate) wait: Option<Duration>,
    /// Name of the holder [default: host name and process id]
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    pub(crate) owner: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct ElectArgs {
    /// The election
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) holding: HoldingArgs,
    /// Value that the leader publishes to observers
    #[arg(long, value_name = "TEXT", default_value = "", allow_hyphen_values = true)]
    pub(crate) value: String,
    /// Without a command: stop after this many changes
    #[arg(long, value_name = "N")]
    pub(crate) count: Option<u64>,
    /// Command to run while leader; if omitted, the leader is printed
    #[arg(last = true, value_name = "COMMAND")]
    pub(crate) command: Vec<String>,
}
