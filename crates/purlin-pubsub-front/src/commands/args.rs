//! Arguments of `purlin pub` and `purlin sub`.

use clap::Args;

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
