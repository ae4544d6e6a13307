//! The arguments of `token` and `audit`.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand, builder::PossibleValuesParser};
use purlin_access::{Grant, Role, audit::Head};
use purlin_command::{files::Secret, parsers::bytes};

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a token and print it; it cannot be shown again
    Create(CreateTokenArgs),
    /// List the active tokens, without their secrets
    #[command(after_help = "\
Examples:
  purlin token ls
  purlin token ls --all                          with expired, revoked and used ones

The admin token of http.token_file and the JWTs of an OIDC provider are not listed.")]
    Ls {
        /// Also list the tokens that have ended
        #[arg(long)]
        all: bool,
    },
    /// Revoke a token on every node and end its open streams
    #[command(after_help = "\
Examples:
  purlin token revoke grafana
  purlin token revoke 3f9c0a7be1d24c58

A member that is unreachable accepts the token until it reconnects. The command names each one.")]
    Revoke {
        /// The token's id, the name of one active token, or the token itself
        #[arg(value_parser = |text: &str| Ok::<_, String>(Secret::new(text.trim())))]
        token: Secret,
    },
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  purlin token create grafana --grant metrics --expires never > grafana.token
  purlin token create shop --role operate --grant kv:shop/ --grant topics:orders/ --rate 500
  purlin token create ada --role administer --expires 8h
  purlin token create n4 --join                  lets `purlin join` add the node n4, once

Roles: read watches and reads. operate also writes data, manages jobs and supervisors, and drains.
administer also runs programs, takes backups, changes membership and manages tokens.
backup only takes backups: it is administer with the grant backup.

Services: topics, state, ephemeral, flags, kv, locks, elections, caches, registry, groups,
presence, programs, supervisors, events, tables, pipelines, tenants, modules; without a prefix:
jobs, members, metrics, backup.
Needs the role administer.")]
pub(crate) struct CreateTokenArgs {
    /// Label in listings and the audit log; with --join, the name of the new node
    pub(crate) name: String,
    /// What the token may do
    #[arg(long, default_value = "read", ignore_case = true, value_parser = PossibleValuesParser::new(Role::ALL.map(Role::as_str).into_iter().chain(["backup"])))]
    pub(crate) role: String,
    /// Restrict the role to a service, or to its names with a prefix [default: the whole API]
    #[arg(long, value_name = "SERVICE[:PREFIX]")]
    pub(crate) grant: Vec<Grant>,
    /// Lifetime such as 8h or 30d, or never [default: 90d; with --join, 1h]
    #[arg(long, value_name = "DURATION", value_parser = lifetime)]
    pub(crate) expires: Option<Lifetime>,
    /// Requests per second that each node admits [default: no limit]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) rate: Option<u32>,
    /// Size limit of a request body, such as 64KiB [default: the limit of each route]
    #[arg(long, value_name = "BYTES", value_parser = bytes)]
    pub(crate) body_max: Option<u64>,
    /// Create a join token, which only the contacted node accepts
    #[arg(long, conflicts_with_all = ["role", "grant", "rate", "body_max"])]
    pub(crate) join: bool,
}

/// How long a token is valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lifetime {
    Limited(Duration),
    Unlimited,
}

fn lifetime(text: &str) -> Result<Lifetime, String> {
    match purlin::config::parse_duration(text) {
        Some(duration) if !duration.is_zero() => Ok(Lifetime::Limited(duration)),
        None if text.eq_ignore_ascii_case("never") => Ok(Lifetime::Unlimited),
        _ => Err("expected a duration such as 15m, 8h or 30d, or never".to_owned()),
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum AuditCommand {
    /// List the newest administrative requests of all members
    #[command(after_help = "\
Examples:
  purlin audit ls
  purlin audit ls --who token:deploy --limit 500
  purlin audit ls --dir /var/lib/purlin/data/audit      the log of a stopped node

The outcome is done, not_done, refused or unknown. A request that still runs is unknown too.
Needs the role administer.")]
    Ls {
        /// Number of requests to list
        #[arg(long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..))]
        limit: u32,
        /// Only requests whose caller contains this text
        #[arg(long, value_name = "TEXT")]
        who: Option<String>,
        #[command(flatten)]
        source: AuditSource,
    },
    /// Check the hash chain of each member's log, and print its head
    #[command(after_help = "\
Examples:
  purlin audit verify
  purlin audit verify --heads audit.heads        compare with the last run, and update the file

The chain shows a changed, inserted or removed line. To show that the end of a log was removed,
or that the whole chain was computed again, it needs a head that was kept on another machine.
Exit code 1: a log has a defect or could not be read. Needs the role administer.")]
    Verify {
        /// A head that the log must still contain
        #[arg(long, value_name = "NODE:SEQ:HASH", value_parser = node_head)]
        head: Vec<(String, Head)>,
        /// File with one such head per line; created if missing, and updated for each intact log
        #[arg(long, value_name = "FILE")]
        heads: Option<PathBuf>,
        #[command(flatten)]
        source: AuditSource,
    },
}

#[derive(Debug, Args)]
pub(crate) struct AuditSource {
    /// Read only the log of the contacted node
    #[arg(long)]
    pub(crate) local: bool,
    /// Read the folder `audit` of a data dir instead of contacting a node
    #[arg(long, value_name = "DIR", conflicts_with = "local")]
    pub(crate) dir: Option<PathBuf>,
}

/// Parses `NODE:SEQ:HASH`.
pub(crate) fn node_head(text: &str) -> Result<(String, Head), String> {
    let parts = text.trim().split_once(':');
    let head = parts.and_then(|(node, head)| Some((node.to_owned(), head.parse().ok()?)));
    head.ok_or_else(|| "expected NODE:SEQ:HASH, as `purlin audit verify` prints it".to_owned())
}
