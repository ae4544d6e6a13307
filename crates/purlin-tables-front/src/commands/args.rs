//! Arguments of `purlin table`.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use clap::{Arg, ArgAction, Args, Subcommand, ValueEnum};
use encoding_rs::Encoding;
use purlin_api::tables::RowCondition;
use purlin_command::parsers::duration;
use purlin_tables::ColumnType;

use super::cell::Decimal;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Store, query, watch, import and export JSON rows with a key and indexes
    #[command(arg = json_flag(), after_help = r#"Examples:
  purlin table create people --key id --index city --unique email
  purlin table put people '{"id": 1, "name": "Ada", "city": "London", "age": 36}'
  purlin table query people --where city=London
  purlin table export people people.csv"#)]
    Table(Box<TableArgs>),
}

fn json_flag() -> Arg {
    let flag = Arg::new("json").long("json").global(true).action(ArgAction::SetTrue);
    flag.help("Same as --output json")
}

#[derive(Debug, Args)]
pub(super) struct TableArgs {
    #[command(subcommand)]
    pub(super) action: Action,
}

#[derive(Debug, Subcommand)]
pub(super) enum Action {
    /// Create a table, or add the indexes and types that it lacks
    #[command(after_help = "\
Examples:
  purlin table create people --key id --index city --unique email
  purlin table create shop.items --key order,line --index product.name,price --type price=number

A field may be a path into nested objects. The key cannot change later. A name is NAME or GROUP.NAME,
and a transaction can span only the tables of one group. A declared type is checked in writes,
queries and imports. The exit code is 1 if a stored row has a value of another type.")]
    Create(CreateArgs),
    /// List the tables with their sizes and indexes
    #[command(after_help = "Examples:\n  purlin table ls\n  purlin table ls people --json")]
    Ls {
        /// Only this table
        name: Option<String>,
    },
    /// Store a row, and replace the row that has the same key
    #[command(after_help = r#"Examples:
  purlin table put people '{"id": 1, "name": "Ada", "city": "London", "age": 36}'
  echo '{"id": 2, "name": "Guest"}' | purlin table put people - --ttl 10m

To change a row safely, read its revision with `get --metadata`, and pass it as --if-revision.
The exit code is 1 if a condition does not hold, or if another row has a unique value."#)]
    Put(PutArgs),
    /// Print a row
    #[command(after_help = r#"Examples:
  purlin table get people 1
  purlin table get people 1 --metadata --read stale

The key 1 finds the number or the text, and '"1"' only the text. The exit code is 1 if no row has
the key."#)]
    Get(GetArgs),
    /// Delete a row
    #[command(after_help = "\
Examples:
  purlin table delete people 2

It also succeeds if no row has the key, unless you pass --if-revision.")]
    Delete(DeleteArgs),
    /// Print the rows that meet all conditions
    #[command(after_help = r#"Examples:
  purlin table query people --where city=London
  purlin table query people --where 'city^=Lo' --where 'age>=18'
  purlin table query people --by city --backward --limit 10
  purlin table query people --where 'name!=Ada' --scan --json | jq '.rows[].id'

The key or an index must narrow the conditions, unless you pass --scan. The value 42 matches the
number and the text, and "42" only the text. Quote a condition that has < or >, because of the shell.
Each page of up to 2,000 rows is one snapshot."#)]
    Query(QueryArgs),
    /// Print each change to the rows of a table
    #[command(after_help = "\
Examples:
  purlin table watch people
  purlin table watch people --after 0 --json      one JSON object per line

A line has the revision, and then `put` with the row, or `deleted` or `expired` with the key. The
command continues on another node after a failure. To resume later, pass the last revision as --after.
The exit code is 1 if the changes are no longer stored.")]
    Watch(WatchArgs),
    /// Store the rows of a CSV or JSON file
    #[command(after_help = "\
Examples:
  purlin table import people people.csv --dry-run      check, and show the first row
  purlin table import people people.csv --type city=text
  purlin table export people - | purlin table import people -

A file holds CSV with a header, JSON lines or a JSON array. The separator and the encoding are
detected. A column has the type that the table declares or stores. Otherwise its type is guessed and
printed. The whole file is checked before any row is sent. A row replaces the row with the same key,
so an import is safe to repeat. Exit code 3 means that only some rows were stored, and the message
says which.")]
    Import(ImportArgs),
    /// Write all rows as CSV or JSON
    #[command(after_help = "\
Examples:
  purlin table export people people.jsonl
  purlin table export people people.csv --bom      for Excel

A file is replaced only by a complete export. In CSV, an apostrophe precedes text that would be read
as a formula or as another type, and `import` removes it. An export has no indexes or times to live:
`purlin backup` has.")]
    Export(ExportArgs),
    /// Add or remove an index
    #[command(subcommand, after_help = "Examples:\n  purlin table index add people city,age")]
    Index(IndexCommand),
    /// Remove a table with all its rows
    #[command(after_help = "\
Examples:
  purlin table drop shop.items

It also succeeds if the table does not exist. This cannot be undone. Needs the token.")]
    Drop {
        /// The table
        name: String,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum IndexCommand {
    /// Add an index, and wait until it is built
    #[command(after_help = "\
Examples:
  purlin table index add people city,age
  purlin table index add people email --unique

The table stays in use during the build, which continues after Ctrl-C. The exit code is 1 if the
build fails, for example because two rows have the same unique value.")]
    Add {
        /// The table
        name: String,
        /// The fields, separated by commas
        fields: String,
        /// Refuse two rows with the same values. Rows with null are exempt
        #[arg(long)]
        unique: bool,
        /// Do not wait for the build
        #[arg(long)]
        no_wait: bool,
    },
    /// Remove an index
    #[command(after_help = "\
Examples:
  purlin table index remove people city,age

It also succeeds if the index does not exist. Needs the token.")]
    Remove {
        /// The table
        name: String,
        /// The fields, separated by commas
        fields: String,
    },
}

#[derive(Debug, Args)]
pub(super) struct CreateArgs {
    /// The table
    pub(super) name: String,
    /// The fields that identify a row, separated by commas
    #[arg(long, required = true, value_name = "FIELDS")]
    pub(super) key: String,
    /// Add an index on these fields. Repeat it for more indexes
    #[arg(long, value_name = "FIELDS")]
    pub(super) index: Vec<String>,
    /// Add an index that refuses two rows with the same values. Repeat it for more indexes
    #[arg(long, value_name = "FIELDS")]
    pub(super) unique: Vec<String>,
    /// Declare a field as `text`, `number` or `boolean`; `any` removes its type. Repeat it for more fields
    #[arg(long = "type", value_name = "FIELD=TYPE", value_parser = declared_type)]
    pub(super) types: Vec<(String, String)>,
    /// Do not wait until the new indexes of an existing table are built
    #[arg(long)]
    pub(super) no_wait: bool,
}

#[derive(Debug, Args)]
pub(super) struct WriteOptions {
    /// Expire after this time, such as 10m. Default: a replaced row keeps its deadline
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub(super) ttl: Option<Duration>,
    /// Remove the time to live of a replaced row
    #[arg(long, conflicts_with = "ttl")]
    pub(super) permanent: bool,
    /// The version of the row's schema, for a table that Rust code defines
    #[arg(long, value_name = "N")]
    pub(super) row_version: Option<u32>,
}

#[derive(Debug, Args)]
pub(super) struct PutArgs {
    /// The table
    pub(super) name: String,
    /// A JSON object with the fields of the key, or - for standard input
    #[arg(value_name = "JSON")]
    pub(super) row: String,
    /// Only if the stored row has this revision
    #[arg(long, value_name = "REVISION")]
    pub(super) if_revision: Option<u64>,
    /// Only if no row has the key
    #[arg(long, conflicts_with = "if_revision")]
    pub(super) if_absent: bool,
    #[command(flatten)]
    pub(super) write: WriteOptions,
}

#[derive(Debug, Args)]
pub(super) struct ReadOption {
    /// `lease` saves a round trip, and `stale` reads the node's own copy, also without a majority
    #[arg(long = "read", value_name = "MODE", value_parser = ["linearizable", "lease", "stale"])]
    pub(super) mode: Option<String>,
}

#[derive(Debug, Args)]
pub(super) struct GetArgs {
    /// The table
    pub(super) name: String,
    /// One value for each field of the key
    #[arg(required = true)]
    pub(super) key: Vec<String>,
    /// Print the row together with its revision, version and time to live
    #[arg(long)]
    pub(super) metadata: bool,
    #[command(flatten)]
    pub(super) read: ReadOption,
}

#[derive(Debug, Args)]
pub(super) struct DeleteArgs {
    /// The table
    pub(super) name: String,
    /// One value for each field of the key
    #[arg(required = true)]
    pub(super) key: Vec<String>,
    /// Only if the row has this revision
    #[arg(long, value_name = "REVISION")]
    pub(super) if_revision: Option<u64>,
}

#[derive(Debug, Args)]
pub(super) struct QueryArgs {
    /// The table
    pub(super) name: String,
    /// A condition with =, !=, <, <=, >, >= or ^= (begins with). Repeat it for more conditions
    #[arg(long = "where", value_name = "FIELD=VALUE", value_parser = condition)]
    pub(super) conditions: Vec<String>,
    /// Order by the index with these fields
    #[arg(long, value_name = "FIELDS")]
    pub(super) by: Option<String>,
    /// In descending order
    #[arg(long)]
    pub(super) backward: bool,
    /// Print at most this many rows
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(super) limit: Option<u64>,
    /// Allow conditions that read the whole table
    #[arg(long)]
    pub(super) scan: bool,
    #[command(flatten)]
    pub(super) read: ReadOption,
}

#[derive(Debug, Args)]
pub(super) struct WatchArgs {
    /// The table
    pub(super) name: String,
    /// Start after this revision. Default: only new changes
    #[arg(long, value_name = "REVISION")]
    pub(super) after: Option<u64>,
    /// End after this many changes
    #[arg(long, value_name = "N")]
    pub(super) count: Option<u64>,
}

#[derive(Debug, Args)]
pub(super) struct ImportArgs {
    /// The table, which must exist
    pub(super) name: String,
    /// The file, or - for standard input
    pub(super) file: PathBuf,
    /// Default: by the file's extension, or else by its content
    #[arg(long, value_enum)]
    pub(super) format: Option<Format>,
    /// Such as windows-1251 or shift_jis. Default: UTF-8, UTF-16 or Windows-1252, as detected
    #[arg(long, value_name = "NAME", value_parser = encoding)]
    pub(super) encoding: Option<&'static Encoding>,
    #[command(flatten)]
    pub(super) csv: CsvOptions,
    /// Only check the file, and print its first row
    #[arg(long)]
    pub(super) dry_run: bool,
    #[command(flatten)]
    pub(super) write: WriteOptions,
}

#[derive(Debug, Default, PartialEq, Args)]
pub(super) struct CsvOptions {
    /// CSV: the character between cells, or `tab`. Default: comma, semicolon, tab or |, as detected
    #[arg(long, value_name = "CHARACTER", value_parser = separator)]
    pub(super) separator: Option<u8>,
    /// CSV: read numbers such as 1,234.5 (point) or 1.234,5 (comma)
    #[arg(long, value_enum)]
    pub(super) decimal: Option<Decimal>,
    /// CSV: read a column as `text`, `number` or `boolean`. Repeat it for more columns
    #[arg(long = "type", value_name = "COLUMN=TYPE", value_parser = column_type)]
    pub(super) types: Vec<(String, ColumnType)>,
}

#[derive(Debug, Args)]
pub(super) struct ExportArgs {
    /// The table
    pub(super) name: String,
    /// The file, or - for standard output
    #[arg(default_value = "-")]
    pub(super) file: PathBuf,
    /// Default: by the file's extension, or else jsonl
    #[arg(long, value_enum)]
    pub(super) format: Option<Format>,
    /// CSV: begin with a byte-order mark, by which Excel recognises UTF-8
    #[arg(long)]
    pub(super) bom: bool,
    /// Only the rows with this version of the schema. Needed if the table has several
    #[arg(long, value_name = "N")]
    pub(super) row_version: Option<u32>,
    /// Fail if the table changes during the export. Default: warn
    #[arg(long)]
    pub(super) consistent: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Format {
    Csv,
    Tsv,
    Jsonl,
    Json,
}

impl Format {
    pub(super) fn of_extension(path: &Path) -> Option<Self> {
        match path.extension()?.to_str()? {
            "ndjson" => Some(Self::Jsonl),
            extension => Self::from_str(extension, true).ok(),
        }
    }

    pub(super) fn is_json(self) -> bool {
        matches!(self, Self::Jsonl | Self::Json)
    }
}

fn condition(text: &str) -> Result<String, &'static str> {
    let expected = "expected FIELD=VALUE, or one of !=, <, <=, >, >= and ^= in quotes, such as 'age>=18'; \
                    a value that begins with =, <, >, ~ or ' needs double quotes";
    RowCondition::parse(text).map(|_| text.to_owned()).ok_or(expected)
}

fn encoding(name: &str) -> Result<&'static Encoding, &'static str> {
    Encoding::for_label_no_replacement(name.as_bytes())
        .ok_or("expected an encoding such as utf-8, utf-16le, windows-1252 or shift_jis")
}

fn separator(text: &str) -> Result<u8, &'static str> {
    match text.as_bytes() {
        b"tab" | b"\\t" => Ok(b'\t'),
        [byte] if !b"\"\r\n".contains(byte) => Ok(*byte),
        _ => Err("expected one ASCII character other than a quote, or `tab`"),
    }
}

fn column_type(text: &str) -> Result<(String, ColumnType), &'static str> {
    let parsed =
        text.rsplit_once('=').and_then(|it| Some((it.0.to_owned(), ColumnType::parse(it.1)?)));
    parsed.ok_or("expected COLUMN=text, COLUMN=number or COLUMN=boolean")
}

fn declared_type(text: &str) -> Result<(String, String), &'static str> {
    let parsed =
        text.rsplit_once('=').filter(|it| it.1 == "any" || ColumnType::parse(it.1).is_some());
    let parsed = parsed.map(|(field, name)| (field.trim().to_owned(), name.to_owned()));
    parsed.ok_or("expected FIELD=text, FIELD=number, FIELD=boolean or FIELD=any")
}
