//! Arguments of `purlin review`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  purlin review
  purlin review --since 24h                      what changed since yesterday
  purlin review --accept risks.toml --fail-on high --output junit > review.xml
  purlin review explain QUORUM-001
  purlin review code .                           source code instead of a cluster
  purlin review beam app@10.0.0.5                an Erlang or Elixir cluster

Asks all members and needs no majority. --output also takes markdown, sarif and junit.
The exit code is 1 if a finding reaches --fail-on and its risk is not accepted.

A file of accepted risks has one entry per check:
  [[accept]]
  id = \"ZONE-001\"
  reason = \"the third zone opens in March\"
  expires = 2027-03-31")]
pub(crate) struct ReviewArgs {
    #[command(subcommand)]
    pub(crate) command: Option<ReviewCommand>,
    /// Exit with 1 on any failed check (fail), on any issue too (issues), or on issues and failures
    /// of at least a severity [default: fail]
    #[arg(long, value_enum, value_name = "LEVEL", ignore_case = true)]
    pub(crate) fail_on: Option<FailOn>,
    /// TOML file of accepted risks
    #[arg(long, value_name = "FILE")]
    pub(crate) accept: Option<PathBuf>,
    /// Show changes since an age (12h, 30d) or a date (YYYY-MM-DD) [default: 7d]
    #[arg(long, value_name = "WHEN")]
    pub(crate) since: Option<String>,
    /// Print every check in full in the text report
    #[arg(long)]
    pub(crate) all: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum FailOn {
    Fail,
    Issues,
    Low,
    Medium,
    High,
    Critical,
    Never,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ReviewCommand {
    /// Find distributed faults in Elixir, Erlang and Rust source code; needs no cluster
    Code(super::code::CodeArgs),
    /// Check a live Erlang or Elixir cluster; changes nothing, and needs no Purlin cluster
    Beam(super::beam::BeamArgs),
    /// Describe one check, or list all; needs no cluster
    #[command(after_help = "Examples:\n  purlin review explain\n  purlin review explain ZONE-001")]
    Explain {
        /// Id of the check
        id: Option<String>,
    },
    /// Answer a question that a node cannot measure
    #[command(after_help = "\
Examples:
  purlin review explain | grep asked             list the questions
  purlin review answer OPS-002 yes --note 'Prometheus pages the on-call engineer'
  purlin review answer RACE-002 no --days 30

The cluster stores the answer with its author and date, and replaces an earlier one. A no and an
expired answer are issues. Needs the token.")]
    Answer {
        /// Id of the check
        id: String,
        /// The answer
        #[arg(value_parser = ["yes", "no"], ignore_case = true)]
        answer: String,
        /// Reason or evidence
        #[arg(long, alias = "why", value_name = "TEXT", allow_hyphen_values = true)]
        note: Option<String>,
        /// Author of the answer
        #[arg(
            long,
            alias = "author",
            env = "USER",
            hide_env_values = true,
            default_value = "anonymous"
        )]
        who: String,
        /// Days until the answer expires [default: 180]
        #[arg(long, value_name = "N")]
        days: Option<u32>,
    },
    /// Remove an answer, so that its question is open again
    #[command(after_help = "Examples:\n  purlin review withdraw OPS-002\n\nNeeds the token.")]
    Withdraw {
        /// Id of the check
        id: String,
    },
    /// Record an experiment, backup or restore test that was done by other means
    #[command(after_help = "\
Examples:
  purlin review record backup --note 'volume snapshot'
  purlin review record restore-test --failed --note 'wrong passphrase'

`purlin backup` and `purlin chaos run` record their own runs. Needs the token.")]
    Record {
        /// What was done
        #[arg(value_parser = ["chaos", "backup", "restore-test"], ignore_case = true)]
        kind: String,
        /// Record a failure
        #[arg(long)]
        failed: bool,
        /// Short description
        #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
        note: Option<String>,
    },
    /// List the stored reviews and what changed between them
    #[command(after_help = "\
Examples:
  purlin review history
  purlin review history --since 7d --output json

A review is stored when its outcomes differ from those of the previous one.")]
    History {
        /// Omit reviews before an age (12h, 30d) or a date (YYYY-MM-DD)
        #[arg(long, value_name = "WHEN")]
        since: Option<String>,
    },
}
