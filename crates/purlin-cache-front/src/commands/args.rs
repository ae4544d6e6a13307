//! Arguments of `purlin cache`.

use std::time::Duration;

use clap::Subcommand;
use purlin_command::parsers::duration;

#[derive(Debug, Subcommand)]
pub(crate) enum CacheCommand {
    /// Print a value, byte for byte
    #[command(after_help = "Examples:\n  purlin cache get cart user/42")]
    Get {
        /// The cache
        cache: String,
        /// The key
        key: String,
    },
    /// Write a value; opens the cache with its default limits if necessary
    #[command(after_help = "\
Examples:
  purlin cache put cart user/42 'three apples' --ttl 10m
  purlin cache put prices eur - --kind replicated < prices.json
  purlin cache put cart user/42 pears --if-absent")]
    Put {
        /// The cache
        cache: String,
        /// The key
        key: String,
        /// The value; if '-' or omitted, standard input is read byte for byte
        #[arg(allow_hyphen_values = true)]
        value: Option<String>,
        /// Time to live [default: the cache's setting]
        #[arg(long, value_name = "DURATION", value_parser = duration)]
        ttl: Option<Duration>,
        /// Kind of cache to open [default: partitioned]
        #[arg(long, value_parser = ["local", "near", "partitioned", "replicated"])]
        kind: Option<String>,
        /// Only if there is no value
        #[arg(long, conflicts_with = "if_present")]
        if_absent: bool,
        /// Only if there is a value
        #[arg(long)]
        if_present: bool,
    },
    /// Add to a number and print the sum; a missing key counts as 0
    #[command(after_help = "\
Examples:
  purlin cache incr hits page/home
  purlin cache incr limits ada -5 --ttl 1m")]
    Incr {
        /// The cache
        cache: String,
        /// The key
        key: String,
        /// Amount to add
        #[arg(default_value_t = 1, allow_hyphen_values = true)]
        by: i64,
        /// Time to live if this creates the key [default: the cache's setting]
        #[arg(long, value_name = "DURATION", value_parser = duration)]
        ttl: Option<Duration>,
    },
    /// Remove a value and print it
    #[command(after_help = "Examples:\n  purlin cache take vouchers ada")]
    Take {
        /// The cache
        cache: String,
        /// The key
        key: String,
    },
    /// Restart a value's time to live
    #[command(after_help = "Examples:\n  purlin cache touch cart user/42 --ttl 10m")]
    Touch {
        /// The cache
        cache: String,
        /// The key
        key: String,
        /// Time to live [default: the cache's setting]
        #[arg(long, value_name = "DURATION", value_parser = duration)]
        ttl: Option<Duration>,
    },
    /// Remove all entries of a cache, on all nodes
    #[command(after_help = "Examples:\n  purlin cache clear cart")]
    Clear {
        /// The cache
        cache: String,
    },
    /// Remove a value
    #[command(after_help = "Examples:\n  purlin cache delete cart user/42")]
    Delete {
        /// The cache
        cache: String,
        /// The key
        key: String,
    },
    /// Show the size and statistics of a node's caches
    #[command(
        after_help = "Examples:\n  purlin cache stats\n  purlin cache stats cart\n  purlin cache stats --everywhere"
    )]
    Stats {
        /// One cache [default: all]
        #[arg(conflicts_with = "everywhere")]
        cache: Option<String>,
        /// Show the caches of every member
        #[arg(long)]
        everywhere: bool,
    },
}
