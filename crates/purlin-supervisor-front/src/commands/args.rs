//! Arguments of `purlin supervisor`.

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub(crate) enum SupervisorCommand {
    /// List supervisors, or one supervisor's children with their placement and its reason
    #[command(after_help = "\
Examples:
  purlin supervisor ls
  purlin supervisor ls rooms
  purlin supervisor ls rooms --prefix chess/ --output json")]
    Ls {
        /// The supervisor whose children to list
        name: Option<String>,
        /// Only children whose id has this prefix
        #[arg(long, default_value = "", requires = "name")]
        prefix: String,
    },
    /// Show the moves that would balance the load and satisfy placement constraints; moves nothing
    #[command(after_help = "Examples:\n  purlin supervisor plan rooms")]
    Plan {
        /// The supervisor
        name: String,
        /// Show at most this many moves
        #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
        limit: u32,
    },
    /// Rebalance the load now, at the configured rate
    #[command(after_help = "Examples:\n  purlin supervisor rebalance rooms\n\nNeeds the token.")]
    Rebalance {
        /// The supervisor
        name: String,
    },
    /// Pause rebalancing on all nodes; failover and drains continue
    #[command(after_help = "Examples:\n  purlin supervisor pause rooms\n\nNeeds the token.")]
    Pause {
        /// The supervisor
        name: String,
    },
    /// Resume rebalancing after a pause
    #[command(after_help = "Examples:\n  purlin supervisor resume rooms\n\nNeeds the token.")]
    Resume {
        /// The supervisor
        name: String,
    },
    /// Restart a child that was quarantined after repeated failures
    #[command(after_help = "\
Examples:
  purlin supervisor release rooms chess/7
  purlin supervisor ls rooms --output json | jq -r '.children[] | select(.state == \"quarantined\") | .id'

Clears the child's failure history. Exit code 1 if it is not in quarantine. Needs the token.")]
    Release {
        /// The supervisor
        name: String,
        /// The child's id
        child: String,
    },
    /// Stop a child permanently, wherever it runs
    #[command(after_help = "\
Examples:
  purlin supervisor stop rooms chess/7

The child handles its queued messages and exits. It is not restarted. Exit code 3 if its node did not
confirm the exit. Needs the token.")]
    Stop {
        /// The supervisor
        name: String,
        /// The child's id
        child: String,
    },
    /// Move a child to another node and wait for the move to finish
    #[command(after_help = "\
Examples:
  purlin supervisor move rooms chess/7 n2

The child's state is handed off if its kind supports that; a program is restarted. Rebalancing may move
it again: see `purlin supervisor pause`. Exit code 3 if the outcome is unknown. Needs the token.")]
    Move {
        /// The supervisor
        name: String,
        /// The child's id
        child: String,
        /// The destination node
        to: String,
    },
    /// Print child events as they happen, with their causes: starts, moves and stopped duplicates
    #[command(
        after_help = "Examples:\n  purlin supervisor events rooms\n  purlin supervisor events rooms --recent 20 --count 20"
    )]
    Events {
        /// The supervisor
        name: String,
        /// Start with up to this many recent events
        #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u64).range(0..=10_000))]
        recent: u64,
        /// Stop after this many events
        #[arg(long)]
        count: Option<u64>,
    },
    /// Simulate a partition and show which side would keep running under each split policy
    #[command(after_help = "\
Examples:
  purlin supervisor simulate-split --cut n3/*           the current members, with n3 isolated
  purlin supervisor simulate-split --cut n1,n2/n3..n5 --members n1..n5
                                                        no cluster needed; the oldest first
  purlin supervisor simulate-split --crash n4,n5 --members n1..n5 --policy keep-majority
  purlin supervisor simulate-split --broken n1~n2 --members n1..n3
                                                        n1 and n2 each reach only n3

The cluster is not affected. A * stands for all members not named elsewhere. Policies, and the side that keeps running:
  none                    every side
  keep-majority           more than half of the voters; on a tie, the side with the lowest name
  static-quorum=SIZE      at least SIZE voters
  keep-oldest             the side of the oldest member, unless it is alone
  keep-oldest-even-alone  the side of the oldest
  down-all                no side
  lease                   the side that gets a lease")]
    SimulateSplit(SimulateSplitArgs),
}

#[derive(Debug, Args)]
pub(crate) struct SimulateSplitArgs {
    /// Sides of the partition: members separated by commas, sides by slashes
    #[arg(long, value_name = "A,B/C", help_heading = "Faults")]
    pub(crate) cut: Option<String>,
    /// Pairs that do not reach each other directly: A~B, separated by commas
    #[arg(long, value_name = "A~B,...", help_heading = "Faults")]
    pub(crate) broken: Option<String>,
    /// Members that crash, separated by commas
    #[arg(long, value_name = "A,...", help_heading = "Faults")]
    pub(crate) crash: Option<String>,
    /// Members of a hypothetical cluster, oldest first, such as n1..n5 [default: the contacted
    /// node's members]
    #[arg(long, value_name = "A,...")]
    pub(crate) members: Option<String>,
    /// Members that count as voters, whether reachable or not [default: all members]
    #[arg(long, value_name = "A,...", conflicts_with = "role")]
    pub(crate) voters: Option<String>,
    /// Count only members with this role as voters
    #[arg(long, conflicts_with = "members")]
    pub(crate) role: Option<String>,
    /// Policy to simulate, or `all`; may be given several times
    #[arg(long, value_name = "POLICY", default_value = "all")]
    pub(crate) policy: Vec<String>,
}
