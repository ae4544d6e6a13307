//! Arguments of the commands for replicated state.

use std::time::Duration;

use clap::Subcommand;
use purlin_command::parsers::duration;

#[derive(Debug, Subcommand)]
pub(crate) enum CounterCommand {
    /// Print a counter's value, or 0 if it does not exist
    #[command(after_help = "Examples:\n  purlin counter get visits")]
    Get {
        /// The counter
        name: String,
    },
    /// Add to a counter, and print its value
    #[command(after_help = "\
Examples:
  purlin counter add visits
  purlin counter add stock/apples -- -3
  purlin counter add since-lunch 5 --type resettable_counter

Adding is not idempotent: when the exit code is 3, read the counter before adding again.")]
    Add {
        /// The counter
        name: String,
        /// Amount to add; may be negative, except for a grow_counter
        #[arg(default_value_t = 1, allow_negative_numbers = true)]
        by: i64,
        /// Type of a new counter; grow_counter only grows [default: the existing type, else
        /// counter]
        #[arg(long = "type", value_name = "TYPE", value_parser = ["counter", "grow_counter", "resettable_counter"])]
        kind: Option<String>,
    },
    /// Reset a resettable_counter to zero; concurrent additions are kept
    #[command(after_help = "Examples:\n  purlin counter reset since-lunch")]
    Reset {
        /// The counter
        name: String,
    },
    /// Delete a counter; additions that the contacted node has not yet received are kept
    #[command(after_help = "Examples:\n  purlin counter delete visits")]
    Delete {
        /// The counter
        name: String,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum SetCommand {
    /// Print the elements in order, one per line
    #[command(after_help = "Examples:\n  purlin set ls tags\n  purlin set ls tags --output json")]
    Ls {
        /// The set
        name: String,
    },
    /// Add elements
    #[command(after_help = "\
Examples:
  purlin set add tags red 'deep blue'
  purlin set add banned mallory --type remove_wins_set
  purlin set add options -- -x --verbose         put elements that start with - after --

An add wins over a concurrent removal, except in a remove_wins_set.
Nothing is ever removed from a grow_set.")]
    Add {
        /// The set
        name: String,
        /// Elements to add
        #[arg(required = true)]
        elements: Vec<String>,
        /// Type of a new set [default: the existing type, else set]
        #[arg(long = "type", value_name = "TYPE", value_parser = ["set", "grow_set", "remove_wins_set"])]
        kind: Option<String>,
    },
    /// Remove elements
    #[command(after_help = "Examples:\n  purlin set remove tags red")]
    Remove {
        /// The set
        name: String,
        /// Elements to remove
        #[arg(required = true)]
        elements: Vec<String>,
    },
    /// Check whether an element is in the set: exit code 0 if it is, 1 if not
    #[command(after_help = "Examples:\n  purlin set has tags red && echo yes")]
    Has {
        /// The set
        name: String,
        /// The element
        #[arg(allow_hyphen_values = true)]
        element: String,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum MapCommand {
    /// Print the entries, each with its key, its value and the node that wrote it
    #[command(after_help = "Examples:\n  purlin map ls cart\n  purlin map ls cart --output json")]
    Ls {
        /// The map
        name: String,
    },
    /// Print the value of a key, byte for byte
    #[command(after_help = "Examples:\n  purlin map get cart apples")]
    Get {
        /// The map
        name: String,
        /// The key
        key: String,
    },
    /// Write the value of a key
    #[command(after_help = "\
Examples:
  purlin map put cart apples '3 kg'
  purlin map put files logo.png - < logo.png
  purlin map put shop eu/de/vat 19 --type nested_map

In a nested_map a slash separates keys; `map delete shop eu` removes the submap eu.")]
    Put {
        /// The map
        name: String,
        /// The key
        key: String,
        /// The value; if '-' or omitted, standard input is read byte for byte
        #[arg(allow_hyphen_values = true)]
        value: Option<String>,
        /// Type of a new map [default: the existing type, else map]
        #[arg(long = "type", value_name = "TYPE", value_parser = ["map", "nested_map"])]
        kind: Option<String>,
    },
    /// Delete a key or the whole map; affects only writes that the contacted node has received
    #[command(after_help = "Examples:\n  purlin map delete cart apples\n  purlin map delete cart")]
    Delete {
        /// The map
        name: String,
        /// The key [default: all keys]
        key: Option<String>,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum RegisterCommand {
    /// Print the value, byte for byte
    #[command(
        after_help = "Examples:\n  purlin register get motd\n  purlin register get owner --multi"
    )]
    Get {
        /// The register
        name: String,
        /// Read a multi-value register: print all concurrent values, one per line
        #[arg(long)]
        multi: bool,
    },
    /// Write the value
    #[command(after_help = "\
Examples:
  purlin register put motd 'back at noon'
  purlin register put owner ada --multi

Of two concurrent writes, the later hybrid timestamp wins. With --multi, both are kept until a node
that has received both writes again.")]
    Put {
        /// The register
        name: String,
        /// The value; if '-' or omitted, standard input is read byte for byte
        #[arg(allow_hyphen_values = true)]
        value: Option<String>,
        /// Keep concurrent values
        #[arg(long)]
        multi: bool,
    },
    /// Delete the value; affects only writes that the contacted node has received
    #[command(after_help = "Examples:\n  purlin register delete motd")]
    Delete {
        /// The register
        name: String,
        /// Delete a multi-value register, which keeps concurrent values
        #[arg(long)]
        multi: bool,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum SwitchCommand {
    /// Print `on` or `off`; a switch that was never set is off
    #[command(after_help = "Examples:\n  purlin switch get alarm")]
    Get {
        /// The switch
        name: String,
    },
    /// Turn a switch on
    #[command(after_help = "\
Examples:
  purlin switch on alarm
  purlin switch on line --type disable_wins

Of two concurrent changes, on wins. With the type disable_wins, off wins.")]
    On {
        /// The switch
        name: String,
        /// Type of a new switch [default: the existing type, else enable_wins]
        #[arg(long = "type", value_name = "TYPE", value_parser = ["enable_wins", "disable_wins"])]
        kind: Option<String>,
    },
    /// Turn a switch off
    #[command(after_help = "Examples:\n  purlin switch off alarm")]
    Off {
        /// The switch
        name: String,
        /// Type of a new switch [default: the existing type, else enable_wins]
        #[arg(long = "type", value_name = "TYPE", value_parser = ["enable_wins", "disable_wins"])]
        kind: Option<String>,
    },
    /// Delete a switch; affects only writes that the contacted node has received
    #[command(after_help = "Examples:\n  purlin switch delete alarm")]
    Delete {
        /// The switch
        name: String,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum TextCommand {
    /// Print a text
    #[command(after_help = "Examples:\n  purlin text get notes > notes.txt")]
    Get {
        /// Name of the text
        name: String,
    },
    /// Replace a text's content; unchanged parts are kept, with any concurrent edits to them
    #[command(after_help = "\
Examples:
  purlin text put notes 'milk, eggs'
  purlin text put notes - < notes.txt")]
    Put {
        /// Name of the text
        name: String,
        /// The new content; if '-' or omitted, standard input is read
        #[arg(allow_hyphen_values = true)]
        text: Option<String>,
    },
    /// Insert at a position or at the end; prints the new length in characters
    #[command(after_help = "\
Examples:
  purlin text insert notes ', bread'
  purlin text insert notes 'Milk' --at 0 --delete 4

Positions count characters from 0 in the contacted node's copy.")]
    Insert {
        /// Name of the text
        name: String,
        /// Text to insert; '-' reads standard input
        #[arg(allow_hyphen_values = true)]
        text: String,
        /// Index of the character to insert before [default: at the end]
        #[arg(long)]
        at: Option<u64>,
        /// Number of characters to delete, starting at --at
        #[arg(long, default_value_t = 0, requires = "at")]
        delete: u64,
    },
    /// Delete a text; affects only edits that the contacted node has received
    #[command(after_help = "Examples:\n  purlin text delete notes")]
    Delete {
        /// Name of the text
        name: String,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum StateCommand {
    /// List names with kind, size and last writer
    #[command(after_help = "Examples:\n  purlin state ls\n  purlin state ls shop/")]
    Ls {
        /// Only names with this prefix
        #[arg(default_value = "")]
        prefix: String,
        /// The replica set
        #[arg(long, value_parser = ["crdt", "ephemeral"], default_value = "crdt")]
        set: String,
    },
    /// Print changes as they happen, each with the node it was received from
    #[command(after_help = "\
Examples:
  purlin state watch shop/
  purlin state watch --output json")]
    Watch {
        /// Only names with this prefix
        #[arg(default_value = "")]
        prefix: String,
        /// The replica set
        #[arg(long, value_parser = ["crdt", "ephemeral"], default_value = "crdt")]
        set: String,
        /// Stop after this many changes
        #[arg(long, value_name = "N")]
        count: Option<u64>,
    },
    /// Show how far the other nodes' replicas are behind
    #[command(after_help = "Examples:\n  purlin state lag")]
    Lag,
}

#[derive(Debug, Subcommand)]
pub(crate) enum EphemeralCommand {
    /// Print a value, byte for byte
    #[command(after_help = "Examples:\n  purlin ephemeral get session/7")]
    Get {
        /// The key
        key: String,
    },
    /// Write a value with an optional time to live; prints its version
    #[command(after_help = "\
Examples:
  purlin ephemeral put session/7 ada --ttl 30s
  purlin ephemeral put leader n1 --if-absent --ttl 10s
  v=$(purlin ephemeral put leader n1) && purlin ephemeral put leader n2 --if-version $v

Conditions are checked against the contacted node's replica; two sides of a partition may both
succeed, and the later write wins.")]
    Put {
        /// The key
        key: String,
        /// The value; if '-' or omitted, standard input is read byte for byte
        #[arg(allow_hyphen_values = true)]
        value: Option<String>,
        /// Time to live [default: until deleted]
        #[arg(long, value_name = "DURATION", value_parser = duration)]
        ttl: Option<Duration>,
        /// Only if the key currently has this version
        #[arg(long, value_name = "VERSION", conflicts_with = "if_absent")]
        if_version: Option<String>,
        /// Only if there is no value
        #[arg(long)]
        if_absent: bool,
    },
    /// Remove a value
    #[command(after_help = "Examples:\n  purlin ephemeral delete session/7")]
    Delete {
        /// The key
        key: String,
        /// Only if the key currently has this version
        #[arg(long, value_name = "VERSION")]
        if_version: Option<String>,
    },
    /// List keys with values, writers and remaining time to live
    #[command(after_help = "Examples:\n  purlin ephemeral ls session/")]
    Ls {
        /// Only keys with this prefix
        #[arg(default_value = "")]
        prefix: String,
    },
    /// Print changes as they happen
    #[command(after_help = "\
Examples:
  purlin ephemeral watch session/
  purlin ephemeral watch --output json")]
    Watch {
        /// Only keys with this prefix
        #[arg(default_value = "")]
        prefix: String,
        /// Stop after this many changes
        #[arg(long, value_name = "N")]
        count: Option<u64>,
    },
}
