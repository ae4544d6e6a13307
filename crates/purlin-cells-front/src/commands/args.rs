//! Arguments of `purlin cells`.

use clap::{Args, Subcommand};
use purlin_command::parsers::bytes;

#[derive(Debug, Subcommand)]
pub(crate) enum CellsCommand {
    /// List the cells, and this cell's exports with their lag
    #[command(
        after_help = "Examples:\n  purlin cells ls\n  purlin --cluster us cells ls --output json"
    )]
    Ls,
    /// Declare what may cross between this cell and the others
    #[command(after_help = "\
Examples:
  purlin cells export 'topics:prices/**'
  purlin cells export crdt:cells/stock/          the names must begin with cells/
  purlin cells export flags --direction send     flags:PREFIX exports only some
  purlin cells export events:orders --cells us --budget 1MiB
  purlin cells export method:price.quote

Run it in each cell: data crosses only between cells that both declare the export. Running it again
replaces all options. An event scope arrives as SCOPE.from-CELL.")]
    Export {
        /// topics:PATTERN, crdt:PREFIX, flags, flags:PREFIX, method:NAME, events:SCOPE or tenants
        name: String,
        /// Whether this cell sends, receives or does both
        #[arg(long, default_value = "both", value_parser = ["both", "send", "receive"])]
        direction: String,
        /// Only these cells [default: all]
        #[arg(long, value_delimiter = ',', value_name = "CELL,...")]
        cells: Vec<String>,
        /// Bytes per second to each cell, after compression [default: 4MiB]
        #[arg(long, value_name = "SIZE", value_parser = bytes)]
        budget: Option<u64>,
        /// Send without compression
        #[arg(long)]
        no_compress: bool,
        /// Store the events of other cells in NAME.from-CELL; a new name begins a new copy
        #[arg(long, value_name = "NAME")]
        copied_as: Option<String>,
    },
    /// Remove an export of this cell; the data that has crossed stays
    #[command(after_help = "Examples:\n  purlin cells unexport 'topics:prices/**'")]
    Unexport {
        /// The export, as `purlin cells ls` shows it
        name: String,
    },
    /// Stop an export of this cell in both directions; it needs no other cell
    #[command(after_help = "Examples:\n  purlin cells pause flags\n  purlin cells pause --all")]
    Pause(Which),
    /// Continue a paused export, which then catches up
    #[command(after_help = "Examples:\n  purlin cells resume flags\n  purlin cells resume --all")]
    Resume(Which),
    /// List tenants, give one a home, or hand it over without a loss
    #[command(after_help = "\
Examples:
  purlin cells home                              all tenants
  purlin cells home acme eu                      creates acme in eu, or hands it over to eu
  purlin cells home acme eu --standby us         only eu and us store its keys
  purlin cells home acme --standby none

In a handover the target first catches up. Writes then wait for a few round trips. The former home
becomes a standby. Ctrl-C ends the wait, not the handover: to cancel it, name the current home.")]
    Home(HomeArgs),
    /// Move tenants to a standby although their home does not reply
    #[command(after_help = "\
Examples:
  purlin cells failover acme --rehearse          shows the target and the loss, and changes nothing
  purlin cells failover acme --yes-lose
  purlin cells failover --cell eu --yes-lose     all tenants of eu

Run it in a cell that works. The home loses its lease, and the standby takes over when that has
expired. The writes that the standby has not received by then are lost. `purlin cells lost` lists
them once the former home returns.")]
    Failover(FailoverArgs),
    /// List the writes that forced failovers have lost
    #[command(after_help = "\
Examples:
  purlin cells lost acme --output json > lost.json
  purlin cells lost acme --discard               ends the alarm tenant_loss")]
    Lost {
        /// The tenant
        tenant: String,
        /// Delete the list
        #[arg(long)]
        discard: bool,
    },
    /// Remove a tenant with its keys in all cells
    #[command(after_help = "Examples:\n  purlin cells remove acme --yes-lose")]
    Remove {
        /// The tenant
        tenant: String,
        /// Confirm that its keys are deleted
        #[arg(long)]
        yes_lose: bool,
    },
    #[command(flatten)]
    Keys(KeysCommand),
    /// Remove a cell that is lost for good, so that another cluster can take its name
    #[command(after_help = "Examples:\n  purlin cells forget eu")]
    Forget {
        /// The cell, which must have no tenants
        cell: String,
    },
    /// Replace the voters of the global group
    #[command(after_help = "Examples:\n  purlin cells voters eu--n2,us--n4,ap--n7")]
    Voters {
        /// The complete new set; place it in at least three regions
        #[arg(required = true, value_delimiter = ',', value_name = "CELL--NODE,...")]
        voters: Vec<String>,
    },
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub(crate) struct Which {
    /// The export, as `purlin cells ls` shows it
    pub(crate) name: Option<String>,
    /// All exports of this cell, also that of tenants
    #[arg(long)]
    all: bool,
}

#[derive(Debug, Args)]
pub(crate) struct HomeArgs {
    /// At most 64 lower-case letters, digits, hyphens, underscores and dots
    pub(crate) tenant: Option<String>,
    /// Its home
    pub(crate) cell: Option<String>,
    /// The only other cells that store its keys, or none [default for a new tenant: two cells]
    #[arg(long, value_delimiter = ',', value_name = "CELL,...", requires = "tenant")]
    pub(crate) standby: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct FailoverArgs {
    /// The tenant
    #[arg(required_unless_present = "cell", conflicts_with = "cell")]
    pub(crate) tenant: Option<String>,
    /// All tenants of this home
    #[arg(long)]
    pub(crate) cell: Option<String>,
    /// The standby that takes over [default: the one with the most writes]
    #[arg(long, value_name = "CELL")]
    pub(crate) to: Option<String>,
    /// Show what would happen, and change nothing
    #[arg(long, conflicts_with = "yes_lose")]
    pub(crate) rehearse: bool,
    /// Confirm that the last writes may be lost
    #[arg(long)]
    pub(crate) yes_lose: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum KeysCommand {
    /// Print a key of a tenant, or a global key
    #[command(after_help = "\
Examples:
  purlin cells get acme/plan                     from the tenant's home
  purlin cells get acme/plan --copy              from this cell's copy, which may be stale
  purlin cells get user/ada --global --output json")]
    Get {
        #[command(flatten)]
        key: Key,
        /// Read this cell's copy
        #[arg(long, conflicts_with = "global")]
        copy: bool,
    },
    /// Write a key of a tenant, or a global key, and print its version
    #[command(after_help = "\
Examples:
  purlin cells put acme/plan gold
  purlin cells put user/ada acme --global --if-version 0      only if it is absent")]
    Put {
        #[command(flatten)]
        key: Key,
        /// At most 128 KiB [default: standard input]
        value: Option<String>,
        /// Only if the key has this version; 0: only if it is absent
        #[arg(long, value_name = "VERSION")]
        if_version: Option<u64>,
    },
    /// Delete a key of a tenant, or a global key
    #[command(after_help = "Examples:\n  purlin cells delete acme/plan")]
    Delete {
        #[command(flatten)]
        key: Key,
        /// Only if the key has this version
        #[arg(long, value_name = "VERSION")]
        if_version: Option<u64>,
    },
    /// List the keys of a tenant, or the global keys
    #[command(
        after_help = "Examples:\n  purlin cells keys acme\n  purlin cells keys acme/order/\n  purlin cells keys --global"
    )]
    Keys {
        /// TENANT or TENANT/PREFIX; with --global, a prefix
        #[arg(required_unless_present = "global")]
        prefix: Option<String>,
        /// List the global keys
        #[arg(long)]
        global: bool,
        /// Read this cell's copy
        #[arg(long, conflicts_with = "global")]
        copy: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Key {
    /// TENANT/KEY; with --global, any key
    pub(crate) key: String,
    /// Use the global keys, which have voters in several regions
    #[arg(long)]
    pub(crate) global: bool,
}
