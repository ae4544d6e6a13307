//! Arguments of `purlin shards`.

use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub(crate) enum ShardsCommand {
    /// Create a store whose keys, locks and tables are spread over many Raft groups
    #[command(after_help = "\
Examples:
  purlin shards create orders --count 16
  purlin kv put '{acme}/order/7' paid --store orders
  purlin lock '{acme}/import' --store orders -- ./import.sh
  purlin table create 'orders.{acme}.invoices' --key id

A hash of the name chooses the shard. Of a name with a {tag} only the tag counts, and a transaction
can use the names of one tag. Each shard holds up to 256 MiB of keys. Choose about as many shards as
the nodes that you expect, or more for more data.")]
    Create {
        /// At most 32 lower-case letters, digits, - and _
        name: String,
        /// The number of shards, 1 to 256
        #[arg(long, value_name = "N")]
        count: u32,
        /// The replicas of each shard: 1, 3, 5 or 7 [default: 3, or 1 with fewer than three raft.voters]
        #[arg(long, value_name = "N")]
        replicas: Option<u32>,
    },
    /// List the stores, or the shards of one
    #[command(after_help = "\
Examples:
  purlin shards ls
  purlin shards ls orders                        each shard with its leader and voters
  purlin shards ls --output json")]
    Ls {
        /// The store or event scope
        name: Option<String>,
    },
    /// Move one replica of a shard to another node, and keep it there
    #[command(after_help = "\
Examples:
  purlin shards move orders 3 --to n5            replaces a voter in the zone of n5, if there is one
  purlin shards move orders 3 --from n1 --to n5
  purlin shards move orders 3 --unpin            the balancer may move it again

Shards also move without this command, when nodes join, or stay away for shards.replace_after.
A pinned shard moves only to replace a lost replica. Ctrl-C ends the wait, not the move.")]
    Move {
        /// The store or event scope
        name: String,
        /// The number of the shard, from 0
        shard: u32,
        /// The node that receives a replica
        #[arg(long, value_name = "NODE", required_unless_present = "unpin")]
        to: Option<String>,
        /// The node that gives up its replica
        #[arg(long, value_name = "NODE", requires = "to")]
        from: Option<String>,
        /// Let the balancer place the shard again
        #[arg(long, conflicts_with = "to")]
        unpin: bool,
        /// What the shard holds
        #[arg(long, value_parser = ["keys", "tables", "events"], default_value = "keys")]
        kind: String,
    },
    /// Change the number of shards or replicas while the store is in use
    #[command(after_help = "\
Examples:
  purlin shards reshard orders --count 64
  purlin shards reshard orders --replicas 5

With --count, the keys are copied to new shards, and writes wait briefly at the end. Then every watch
reports a gap, and no lock or lease can be renewed. Tables keep their shards. Ctrl-C ends the wait, not
the copy. To cancel the copy, pass the current number of shards.")]
    Reshard {
        /// The store
        name: String,
        /// The number of shards, 1 to 256
        #[arg(long, value_name = "N", required_unless_present = "replicas")]
        count: Option<u32>,
        /// The replicas of each shard: 1, 3, 5 or 7
        #[arg(long, value_name = "N", conflicts_with = "count")]
        replicas: Option<u32>,
    },
    /// Delete a store with all of its keys, locks and tables
    #[command(after_help = "\
Examples:
  purlin shards remove orders --yes-lose

Without --yes-lose it changes nothing.")]
    Remove {
        /// The store
        name: String,
        /// Confirm the loss of all data in the store
        #[arg(long)]
        yes_lose: bool,
    },
}
