//! What the commands that reach BEAM nodes share.

use std::{collections::BTreeMap, env, path::PathBuf};

use clap::Args;
use futures_util::future::join_all;
use purlin_api::beam::{BeamNodeList, BeamNodeReport};
use purlin_beam::{Atom, Beam, BeamError, Charlist};
use purlin_command::{CommandResult, Failure, Output, Tone, files, table};
use purlin_core::Outcome;

const NODES_MAX: usize = 1_000;

/// How a command connects to a BEAM node.
#[derive(Debug, Args)]
#[command(about = None, long_about = None)]
pub struct DialArgs {
    /// The file with the cookie [default: RELEASE_COOKIE if it is set, or else ~/.erlang.cookie]
    #[arg(long, value_name = "FILE")]
    cookie_file: Option<PathBuf>,
    /// The port of EPMD
    #[arg(long, value_name = "PORT", env = "ERL_EPMD_PORT", default_value_t = 4369)]
    epmd_port: u16,
    /// The authority of TLS distribution
    #[arg(long, value_name = "FILE", requires_all = ["beam_cert", "beam_key"])]
    beam_ca: Option<PathBuf>,
    /// A certificate from that authority
    #[arg(long, value_name = "FILE", requires = "beam_ca")]
    beam_cert: Option<PathBuf>,
    /// The private key of that certificate
    #[arg(long, value_name = "FILE", requires = "beam_ca")]
    beam_key: Option<PathBuf>,
}

impl DialArgs {
    /// Starts a hidden node that can reach `target`.
    ///
    /// # Errors
    /// A file is unreadable, or `target` is no name of a node.
    pub fn start(&self, target: &str) -> Result<Beam, Failure> {
        let home = || env::home_dir().unwrap_or_default().join(".erlang.cookie");
        let cookie = match (&self.cookie_file, env::var("RELEASE_COOKIE")) {
            (None, Ok(cookie)) if !cookie.is_empty() => files::Secret::new(cookie),
            (file, _) => files::read_token(&file.clone().unwrap_or_else(home)).map_err(|why| {
                Failure::Usage(format!("{why}; name the file of the cookie with --cookie-file"))
            })?,
        };
        let tls = || {
            Some([self.beam_ca.as_deref()?, self.beam_cert.as_deref()?, self.beam_key.as_deref()?])
        };
        Beam::dialling(target, cookie.reveal(), self.epmd_port, tls()).map_err(failure)
    }
}

/// Converts an error into the failure with its exit code.
#[must_use]
#[expect(clippy::needless_pass_by_value, reason = "it is passed to map_err")]
pub fn failure(error: BeamError) -> Failure {
    let text = error.to_string();
    match error {
        BeamError::Invalid(_) => Failure::Usage(text),
        BeamError::Unreachable { .. } => Failure::Unreachable(text),
        _ if error.outcome() == Outcome::Unknown => Failure::Unknown(text),
        _ => Failure::NotDone(text),
    }
}

/// Follows `Node.list()` from the node `first`. Returns the nodes in order of name, each with its list.
///
/// # Errors
/// `first` does not answer.
pub async fn visit(
    beam: &Beam,
    first: &str,
) -> Result<Vec<(BeamNodeReport, Vec<String>)>, Failure> {
    let Atom(first) =
        beam.rpc(first, "erlang", "node", &()).await.map_err(|error| match error {
            BeamError::NoFunction(_) => {
                Failure::not_done("this node runs no Erlang: name a BEAM node of its cluster")
            }
            other => failure(other),
        })?;
    let (mut found, mut next) = (BTreeMap::new(), vec![first]);
    while !next.is_empty() {
        let asked = join_all(next.iter().map(|name| ask(beam, name))).await;
        found.extend(next.into_iter().zip(asked));
        next = found
            .values()
            .flat_map(|(_, listed)| listed)
            .filter(|it| !found.contains_key(*it))
            .cloned()
            .collect();
        next.sort();
        next.dedup();
        next.truncate(NODES_MAX - found.len());
    }
    Ok(found.into_values().collect())
}

async fn ask(beam: &Beam, name: &str) -> (BeamNodeReport, Vec<String>) {
    let mut node = BeamNodeReport::default();
    name.clone_into(&mut node.name);
    let listed: Result<Vec<Atom>, _> = beam.rpc(name, "erlang", "nodes", &()).await;
    match &listed {
        Ok(_) => {
            let release =
                beam.rpc(name, "erlang", "system_info", &(Atom("otp_release".into()),)).await;
            (node.connected, node.release) = (true, release.ok().map(|Charlist(it)| it));
        }
        // A visible Purlin node runs no function.
        Err(BeamError::NoFunction(_)) => node.connected = true,
        Err(BeamError::Unreachable { why, .. }) => node.error = Some(why.clone()),
        Err(other) => node.error = Some(other.to_string()),
    }
    (node, listed.unwrap_or_default().into_iter().map(|it| it.0).collect())
}

/// Prints a table of BEAM nodes.
///
/// # Errors
/// The output is closed.
pub fn print_nodes(list: &BeamNodeList, output: &mut Output) -> CommandResult {
    let row = |node: &BeamNodeReport| {
        let (tone, state) =
            if node.connected { (Tone::Good, "connected") } else { (Tone::Bad, "unreachable") };
        vec![
            (Tone::Strong, node.name.clone()),
            (tone, state.to_owned()),
            (Tone::Quiet, node.release.clone().unwrap_or_else(|| "-".to_owned())),
            (Tone::Warning, node.error.clone().unwrap_or_default()),
        ]
    };
    table(&["BEAM NODE", "STATE", "OTP", ""], &Vec::from_iter(list.nodes.iter().map(row)), output)?;
    let Some(name) = &list.name else { return Ok(()) };
    let role = if list.relay { ", the relay of topics and groups" } else { "" };
    output.line(&format!("as seen by {}{role}", output.sanitize(name)))
}
