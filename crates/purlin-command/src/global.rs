//! The options that every command has.

use std::path::PathBuf;

use clap::{Args, ValueEnum};

/// The options that choose the nodes and the output format. Pass them to [`Client::new`].
///
/// [`Client::new`]: crate::Client::new
#[derive(Debug, Clone, Args)]
#[command(about = None, long_about = None)]
#[non_exhaustive]
pub struct Global {
    /// Context to use (see `purlin context`); for `up`, the name of the new context
    #[arg(long, global = true, value_name = "NAME", help_heading = "Global options")]
    #[doc(hidden)]
    pub cluster: Option<String>,
    /// Node to contact: a URL, host:port, or the name of a member of the selected cluster
    #[arg(
        long,
        global = true,
        env = "PURLIN_NODE",
        value_name = "URL",
        help_heading = "Global options"
    )]
    #[doc(hidden)]
    pub node: Option<String>,
    /// File whose first line is the bearer token
    #[arg(
        long,
        global = true,
        env = "PURLIN_TOKEN_FILE",
        value_name = "FILE",
        help_heading = "Global options"
    )]
    #[doc(hidden)]
    pub token_file: Option<PathBuf>,
    /// PEM file of the authority that signed the nodes' certificates, for HTTPS. Reach a node by
    /// its address with `--node https://NAME@HOST:PORT`
    #[arg(
        long,
        global = true,
        env = "PURLIN_CA_FILE",
        value_name = "FILE",
        help_heading = "Global options"
    )]
    #[doc(hidden)]
    pub ca_file: Option<PathBuf>,
    /// Output format. With json, a listing is one document, a stream is one document per line, and
    /// an error is an object on standard error. Markdown, sarif and junit are only for `review`
    #[arg(long, global = true, value_enum, default_value_t = OutputForm::Text, help_heading = "Global options")]
    #[doc(hidden)]
    pub output: OutputForm,
}

// A doc comment on a variant would appear in the help of every command.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum OutputForm {
    Text,
    Json,
    Markdown,
    Sarif,
    Junit,
}
