//! Arguments of `purlin eventstore`.

use std::path::PathBuf;

use clap::{Arg, ArgAction, ArgGroup, Args, Subcommand, ValueEnum, value_parser};
use purlin_api::eventstore::{EventFilter, Expected};
use purlin_command::parsers::pair;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Append, read, follow, import and export stored events, and operate their subscriptions
    #[command(arg = json_flag(), after_help = r#"Examples:
  purlin eventstore append order-7 Placed '{"total": 30}' --tag customer:ada
  purlin eventstore read order-7
  purlin eventstore subscribe --tag customer:ada"#)]
    Eventstore(Box<StoreArgs>),
}

fn json_flag() -> Arg {
    let flag = Arg::new("json").long("json").global(true).action(ArgAction::SetTrue);
    flag.help("Same as --output json")
}

#[derive(Debug, Args)]
pub(super) struct StoreArgs {
    /// The scope: a set of events with one order. The first write creates it
    #[arg(long, global = true, default_value = "default")]
    pub(super) scope: String,
    #[command(subcommand)]
    pub(super) action: Action,
}

#[derive(Debug, Subcommand)]
pub(super) enum Action {
    /// Append an event to a stream
    #[command(after_help = r#"Examples:
  purlin eventstore append order-7 Placed '{"total": 30}' --tag customer:ada
  purlin eventstore append order-8 Placed '{"total": 12}' --expect none --id placed-8
  echo '{"by": "card"}' | purlin eventstore append order-7 Paid - --expect exists

The first event of a stream has version 1. The exit code is 1 if --expect does not hold.
With --id, a repetition stores nothing and succeeds, so it is safe after exit code 3."#)]
    Append(AppendArgs),
    /// Print the stored events, oldest first
    #[command(after_help = "\
Examples:
  purlin eventstore read order-7
  purlin eventstore read --tag customer:ada --type Placed --type Paid
  purlin eventstore read --backward --limit 10
  purlin eventstore read --json | jq '.events[].data'

A line has the position, the time, STREAM@VERSION, the type, the tags and the data.")]
    Read(ReadArgs),
    /// Print the stored events, and then each new one
    #[command(after_help = "\
Examples:
  purlin eventstore subscribe order-7
  purlin eventstore subscribe --only-new --json      one JSON object per line
  purlin eventstore subscribe --type Placed --name mailer

It continues on another node after a failure, and misses no event. With --name, the cluster stores
the position: each batch is acknowledged after it is printed, so a crash may repeat a batch.")]
    Subscribe(SubscribeArgs),
    /// Print an event with its causes and effects
    #[command(after_help = "\
Examples:
  purlin eventstore show 1
  purlin eventstore show --id placed-8")]
    Show(ShowArgs),
    #[command(flatten)]
    Streams(StreamCommand),
    #[command(flatten)]
    Subscriptions(SubscriptionCommand),
    /// Import events from a file, or from a database of Commanded or Message DB
    #[command(after_help = r#"Examples:
  purlin eventstore import events.jsonl     a line: {"stream": "a", "type": "Placed", "data": {}}
  purlin eventstore export | purlin eventstore import - --scope copy --keep-positions
  purlin eventstore import --commanded db.url --scope bank --type Elixir.Bank.Opened=Opened
  purlin eventstore import --message-db db.url --scope shop --follow

A file holds JSON lines or a JSON array, of events as `export` writes them or of CloudEvents 1.0.
A regular file is checked completely before any event is sent. A repeated import stores nothing
twice, so repeat it after exit code 3. A database is only read. Needs the token."#)]
    Import(ImportArgs),
    /// Write events as JSON lines or CloudEvents
    #[command(after_help = "\
Examples:
  purlin eventstore export events.jsonl
  purlin eventstore export --stream order-7 --format cloudevents

The data of subjects is decrypted. An export has no subscriptions or keys: `purlin backup` has.")]
    Export(ExportArgs),
}

#[derive(Debug, Subcommand)]
pub(super) enum StreamCommand {
    /// List the streams with their versions
    #[command(after_help = "Examples:\n  purlin eventstore streams order-")]
    Streams {
        /// Only streams whose names begin with this text
        prefix: Option<String>,
    },
    /// List the scopes with their heads
    #[command(after_help = "Examples:\n  purlin eventstore scopes")]
    Scopes,
    /// Print the state of an aggregate
    #[command(after_help = "\
Examples:
  purlin eventstore state account-7 --at-version 3

The contacted node must have the aggregate's code.")]
    State {
        /// The aggregate's stream
        stream: String,
        /// The state after this version; default: the current one
        #[arg(long, value_name = "N")]
        at_version: Option<u64>,
    },
    /// Remove the oldest events of a stream
    #[command(after_help = "\
Examples:
  purlin eventstore truncate order-7 --before 2

The stream keeps its version. This cannot be undone. Needs the token.")]
    Truncate {
        /// The stream
        stream: String,
        /// Remove the events below this version
        #[arg(long, value_name = "VERSION")]
        before: u64,
    },
    /// Remove all events of a stream, and refuse further ones
    #[command(after_help = "\
Examples:
  purlin eventstore delete cart-9

This cannot be undone, and the name cannot be used again. Needs the token.")]
    Delete {
        /// The stream
        stream: String,
    },
    /// Delete the key of a subject, which makes the data of its events unreadable
    #[command(after_help = "\
Examples:
  purlin eventstore forget customer:ada

It affects the events that were appended with this --subject. Earlier backups and exports are not
changed. This cannot be undone. Needs the token.")]
    Forget {
        /// The subject
        subject: String,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum SubscriptionCommand {
    /// List the persistent subscriptions and projections with their lag
    #[command(
        visible_alias = "projections",
        after_help = "Examples:\n  purlin eventstore subscriptions"
    )]
    Subscriptions,
    /// List the events that a subscription or projection has parked
    #[command(after_help = "Examples:\n  purlin eventstore dead-letters mailer")]
    DeadLetters(Named),
    /// Deliver dead letters again
    #[command(after_help = "\
Examples:
  purlin eventstore replay mailer

At most 1,000 wait at once, and they arrive out of order. Needs the token.")]
    Replay(Letters),
    /// Delete dead letters without delivering them
    #[command(after_help = "Examples:\n  purlin eventstore discard mailer\n\nNeeds the token.")]
    Discard(Letters),
    /// Park the event that blocks each failing lane
    #[command(after_help = "Examples:\n  purlin eventstore park mailer\n\nNeeds the token.")]
    Park(Named),
    /// Move a subscription forward or back
    #[command(after_help = "\
Examples:
  purlin eventstore seek mailer 0                delivers all events again

Needs the token.")]
    Seek {
        /// The subscription
        name: String,
        /// Continue after this position
        position: u64,
    },
    /// Build a projection's read model again, beside the live one
    #[command(after_help = "\
Examples:
  purlin eventstore rebuild balances

`purlin eventstore projections` shows the progress. Needs the token.")]
    Rebuild(Named),
    /// Stop delivering the events that no running release handles
    #[command(after_help = "\
Examples:
  purlin eventstore retire shipping Returned     a type whose handler was removed
  purlin eventstore retire mailer                all that only another release handles, while one of them waits

A subscription, projection or process manager keeps what its other releases select, so that a restart or a rollback skips no event.
The events that no running release handles wait, and block their lane. Needs the token.")]
    Retire {
        /// The subscription, projection or process manager
        name: String,
        /// The type of the events; default: all that the waiting release does not handle
        #[arg(value_name = "TYPE")]
        kind: Option<String>,
    },
    /// Delete a subscription or projection with its dead letters
    #[command(after_help = "\
Examples:
  purlin eventstore remove mailer

A projection also loses its read model in Purlin's storage. No event is removed. Needs the token.")]
    Remove(Named),
}

#[derive(Debug, Args)]
pub(super) struct Named {
    /// The subscription or projection
    pub(super) name: String,
}

#[derive(Debug, Args)]
pub(super) struct Letters {
    /// The subscription or projection
    pub(super) name: String,
    /// The position of one dead letter; default: all of them
    pub(super) position: Option<u64>,
}

#[derive(Debug, Args)]
pub(super) struct AppendArgs {
    /// The stream
    pub(super) stream: String,
    /// The type of the event
    #[arg(value_name = "TYPE")]
    pub(super) kind: String,
    /// JSON, or `-` for standard input. Its bytes are kept
    #[arg(default_value = "null")]
    pub(super) data: String,
    /// Add a tag; may be repeated
    #[arg(long)]
    pub(super) tag: Vec<String>,
    /// Fail unless the stream has this version: a number, `none`, `exists` or `any`
    #[arg(long, value_name = "VERSION", value_parser = expected)]
    pub(super) expect: Option<Expected>,
    /// An id that is unique in the scope; default: a UUID
    #[arg(long, allow_hyphen_values = true)]
    pub(super) id: Option<String>,
    /// Accept DATA that is not JSON
    #[arg(long)]
    pub(super) raw: bool,
    /// The id of the event or request that caused this event
    #[arg(long, value_name = "ID")]
    pub(super) causation: Option<String>,
    /// The id that all events of one business process share
    #[arg(long, value_name = "ID")]
    pub(super) correlation: Option<String>,
    /// JSON that describes the event
    #[arg(long, value_name = "JSON")]
    pub(super) metadata: Option<String>,
    /// Encrypt the data with this subject's key, so that it can be forgotten
    #[arg(long)]
    pub(super) subject: Option<String>,
    /// The version of the data's schema; default 1
    #[arg(long, value_name = "N")]
    pub(super) schema_version: Option<u32>,
}

fn expected(text: &str) -> Result<Expected, String> {
    match (text, text.parse()) {
        (_, Ok(version)) => Ok(Expected::Version(version)),
        ("none", _) => Ok(Expected::None),
        ("exists", _) => Ok(Expected::Exists),
        ("any", _) => Ok(Expected::Any),
        _ => Err("expected a number, `none`, `exists` or `any`".to_owned()),
    }
}

/// Refuses an unset shell variable before a request is sent.
fn filter_text(text: &str) -> Result<String, &'static str> {
    if text.is_empty() { Err("it is empty") } else { Ok(text.to_owned()) }
}

#[derive(Debug, Args)]
pub(super) struct FilterArgs {
    /// Only events with this tag. If it is repeated, an event needs all the tags
    #[arg(long, value_parser = filter_text)]
    tag: Vec<String>,
    /// Only events of this type. If it is repeated, an event needs one of the types
    #[arg(long = "type", value_name = "TYPE", value_parser = filter_text)]
    kind: Vec<String>,
    /// Only the events of streams whose names begin with this text
    #[arg(long, conflicts_with = "stream")]
    prefix: Option<String>,
    /// Only events after this position
    #[arg(long, value_name = "POSITION")]
    pub(super) after: Option<u64>,
}

impl FilterArgs {
    pub(super) fn with_stream(&self, stream: Option<&str>) -> EventFilter {
        let mut filter = stream.map(EventFilter::stream).unwrap_or_default();
        (filter.tags, filter.types) = (self.tag.clone(), self.kind.clone());
        filter.prefix.clone_from(&self.prefix);
        filter
    }
}

#[derive(Debug, Args)]
pub(super) struct ReadArgs {
    /// The stream; default: all events
    #[arg(value_parser = filter_text)]
    pub(super) stream: Option<String>,
    #[command(flatten)]
    pub(super) filter: FilterArgs,
    /// Only events before this position
    #[arg(long, value_name = "POSITION")]
    pub(super) before: Option<u64>,
    /// Newest first
    #[arg(long)]
    pub(super) backward: bool,
    /// Print at most this many events; default: all
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..))]
    pub(super) limit: Option<u64>,
}

#[derive(Debug, Args)]
pub(super) struct SubscribeArgs {
    /// The stream; default: all events
    #[arg(value_parser = filter_text)]
    pub(super) stream: Option<String>,
    #[command(flatten)]
    pub(super) filter: FilterArgs,
    /// Skip the events that are already stored
    #[arg(long, conflicts_with = "after")]
    pub(super) only_new: bool,
    /// Consume this persistent subscription. An existing one keeps its position and definition
    #[arg(long)]
    pub(super) name: Option<String>,
    /// The most events in a batch of a new subscription; default 100, or 1 with --count
    #[arg(long, value_name = "N", requires = "name")]
    pub(super) batch: Option<u32>,
    /// Exit after this many events. With --name, the last batch is printed completely
    #[arg(long, value_name = "N")]
    pub(super) count: Option<u64>,
}

#[derive(Debug, Args)]
pub(super) struct ShowArgs {
    /// The event's position
    #[arg(required_unless_present = "id")]
    pub(super) position: Option<u64>,
    /// The event's id, in place of its position
    #[arg(long, conflicts_with = "position", allow_hyphen_values = true)]
    pub(super) id: Option<String>,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("source").required(true).args(["file", "commanded", "message_db"]))]
pub(super) struct ImportArgs {
    /// The file, or `-` for standard input
    pub(super) file: Option<PathBuf>,
    /// Keep each event's position and version. The scope must not have reached them
    #[arg(long)]
    pub(super) keep_positions: bool,
    /// Give a CloudEvent the id SOURCE#ID, if several sources use the same ids
    #[arg(long, conflicts_with_all = ["commanded", "message_db"])]
    pub(super) source_in_id: bool,
    /// Rename a type; may be repeated
    #[arg(long = "type", value_name = "OLD=NEW", value_parser = pair)]
    pub(super) renames: Vec<(String, String)>,
    /// Read Commanded's EventStore. The file holds its postgres:// URL
    #[arg(long, value_name = "URL_FILE")]
    pub(super) commanded: Option<PathBuf>,
    /// Read Message DB. The file holds its postgres:// URL
    #[arg(long, value_name = "URL_FILE")]
    pub(super) message_db: Option<PathBuf>,
    /// The database's schema; default `public` for Commanded, `message_store` for Message DB
    #[arg(long, conflicts_with = "file")]
    pub(super) schema: Option<String>,
    /// Continue to import the database's new events until Ctrl-C
    #[arg(long, conflicts_with = "file")]
    pub(super) follow: bool,
}

#[derive(Debug, Args)]
pub(super) struct ExportArgs {
    /// The file, which is replaced when the export is complete; default: standard output
    pub(super) file: Option<PathBuf>,
    /// The format of the events
    #[arg(long, value_enum, default_value_t = Format::Jsonl)]
    pub(super) format: Format,
    /// Only the events of this stream
    #[arg(long, value_parser = filter_text)]
    pub(super) stream: Option<String>,
    #[command(flatten)]
    pub(super) filter: FilterArgs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Format {
    /// One event per line, as `read --json` prints it
    Jsonl,
    /// One CloudEvent per line
    Cloudevents,
    /// A JSON array of CloudEvents
    CloudeventsBatch,
}
