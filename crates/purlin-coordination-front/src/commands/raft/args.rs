//! Arguments of `purlin raft`.

use std::path::PathBuf;

use clap::Subcommand;

/// Subcommands of `purlin raft`.
#[derive(Debug, Subcommand)]
pub(crate) enum RaftCommand {
    /// List the groups with leader, term and lag
    #[command(after_help = "\
Examples:
  purlin raft groups
  purlin raft groups --output json | jq -r '.groups[] | select(.role == \"leader_without_quorum\") | .name'

Shows the contacted node's view; choose another with --node. LAG is the number of entries by which the
slowest member is behind. Only the leader reports it.")]
    Groups,
    /// List or change the members of a group
    #[command(after_help = "\
Examples:
  purlin raft members main
  purlin raft members main --voters n1,n2,n4      n4 instead of n3; it catches up before it votes
  purlin raft members main --voters n1,n2,n3 --learners n4
  purlin raft members main --spread 3 --dry-run   preview voters that survive the loss of a zone
  purlin raft members main --spread 3             apply that, keeping current voters if possible

Several changes are made at once. A node must run with raft.voters set to be a member. A node that is down
or drained, or whose disk is full, is not chosen.")]
    Members {
        /// Group name
        group: String,
        /// The complete new set of voters
        #[arg(long, value_delimiter = ',', value_name = "NODE,...")]
        voters: Vec<String>,
        /// The complete new set of learners, which replicate the log but do not vote
        #[arg(long, value_delimiter = ',', value_name = "NODE,...", requires = "voters")]
        learners: Vec<String>,
        /// Choose this many voters, spread as evenly as possible over zones
        #[arg(long, value_name = "COUNT", conflicts_with_all = ["voters", "learners"])]
        spread: Option<usize>,
        /// Print the voters that --spread would choose, and change nothing
        #[arg(long, requires = "spread")]
        dry_run: bool,
    },
    /// Transfer the leadership of a group to another voter
    ///
    /// Refused if that voter has a full disk or a failed link that another voter does not have.
    #[command(after_help = "Examples:\n  purlin raft transfer main n2")]
    Transfer {
        /// Group name
        group: String,
        /// The new leader
        to: String,
    },
    /// Resume a group's halted state machine, skipping the command that halted it
    #[command(after_help = "Examples:\n  purlin raft resume main")]
    Resume {
        /// Group name
        group: String,
    },
    /// Recover a group from one node's log after its majority is permanently lost
    #[command(after_help = "\
Examples:
  purlin --node http://survivor:4900 raft recover main
  purlin --node http://survivor:4900 raft recover main --yes-lose

`purlin recover` does this for all groups, and chooses the newest copy of each.

Without --yes-lose, it only reports what would be kept and what may be lost. Afterwards the contacted
node is the only member; add others with `purlin raft members`. Never restart former members where they
cannot reach this node. A former member that reaches it stops the group: run the same command there
to discard its old log, then add it again.")]
    Recover {
        /// Group name
        group: String,
        /// Perform the recovery and accept the data loss
        #[arg(long)]
        yes_lose: bool,
    },
    /// Remove the contacted node from a group and delete that node's data for the group
    #[command(after_help = "\
Examples:
  purlin --node http://n3:4900 raft leave tenant/7

The group continues with its other members. The last voter cannot leave: use `purlin raft end`.")]
    Leave {
        /// Group name
        group: String,
    },
    /// Delete a group and all its data permanently
    #[command(after_help = "\
Examples:
  purlin raft end tenant/7 --yes-lose

Without --yes-lose it changes nothing. Every member drops the group's log and snapshots; an
unreachable member does so when it returns. The name cannot be reused while a member has a record of it. The group main
cannot be ended.")]
    End {
        /// Group name
        group: String,
        /// Confirm the loss of all data in the group
        #[arg(long)]
        yes_lose: bool,
    },
    /// Verify and repair the Raft log of a node that fails to start
    #[command(subcommand)]
    Log(RaftLogCommand),
}

/// Subcommands of `purlin raft log`.
#[derive(Debug, Subcommand)]
pub(crate) enum RaftLogCommand {
    /// Read every record and report each group's entries and any damage; changes nothing
    #[command(after_help = "\
Examples:
  purlin raft log verify DATA_DIR/raft/log
  purlin raft log verify DATA_DIR/raft/log --output json | jq '.groups[] | select(.in_doubt)'

Stop the node first. Exit code 0: the log is intact. 1: records are damaged or missing.")]
    Verify {
        /// Directory of the log
        dir: PathBuf,
    },
    /// Make a damaged log usable again by discarding the unrecoverable entries
    #[command(after_help = "\
Examples:
  purlin raft log repair DATA_DIR/raft/log
  purlin raft log repair DATA_DIR/raft/log --yes-lose

Stop the node first. Without --yes-lose, it only reports what would be lost.
A group marked IN DOUBT is truncated to its entries before the damage. The node may have lost entries
and votes, so it rejoins that group as a new member and votes only after it has caught up.")]
    Repair {
        /// Directory of the log
        dir: PathBuf,
        /// Perform the repair and accept the data loss
        #[arg(long)]
        yes_lose: bool,
    },
}
