//! `purlin review beam`: reads a live Erlang cluster, and reports its faults.

mod facts;
mod rules;

use std::time::Duration;

use clap::Args;
use futures_util::future::join_all;
use purlin_beam::Beam;
use purlin_beam_front::dial::{DialArgs, visit};
use purlin_command::{CommandResult, Failure, Global, Output};
use purlin_review::{Check, Report, Topology};
use serde_json::json;

use self::{facts::Facts, rules::Verdict};
use super::{args::FailOn, deliver, now, print};

/// Nodes are not read at one instant, so a difference between them must last this long.
const CONFIRM_AFTER: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  purlin review beam app@10.0.0.5 --cookie-file releases/COOKIE
  purlin review beam app@10.0.0.5 --fail-on issues --output junit

Connects as a hidden node to NODE and to the other nodes of its cluster, and calls only functions of OTP
that read. --output also takes markdown, sarif and junit. The exit code is 1 if a finding reaches
--fail-on, and 4 if NODE is unreachable.")]
pub(crate) struct BeamArgs {
    /// A node of the cluster, as NAME@HOST or NAME@HOST:PORT
    #[arg(value_name = "NODE")]
    target: String,
    /// Exit with 1 on any failed check (fail), on any issue too (issues), or on one of at least a severity
    #[arg(long, value_enum, value_name = "LEVEL", ignore_case = true, default_value = "fail")]
    fail_on: FailOn,
    /// Print every check in full in the text report
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    dial: DialArgs,
}

/// The nodes that have answered, and the others with the cause.
struct Reading {
    nodes: Vec<Facts>,
    silent: Vec<(String, String)>,
}

pub(super) async fn review(global: &Global, args: &BeamArgs, output: &mut Output) -> CommandResult {
    let beam = args.dial.start(&args.target)?;
    let mut reading = read(&beam, &args.target).await?;
    let mut verdicts = rules::judge(&reading);
    if verdicts.iter().any(Verdict::needs_confirmation) {
        tokio::time::sleep(CONFIRM_AFTER).await;
        reading = read(&beam, &args.target).await?;
        verdicts = rules::judge(&reading)
            .into_iter()
            .zip(&verdicts)
            .map(|(it, earlier)| it.confirmed(earlier))
            .collect();
    }
    let findings = Check::of_beam().iter().zip(verdicts).map(|(check, verdict)| {
        let Check { id, question, severity, impact, fix, .. } = check;
        let (outcome, evidence) = verdict.conclude();
        json!({
            "id": id, "question": question, "severity": severity, "impact": impact, "fix": fix,
            "outcome": outcome, "evidence": evidence,
        })
    });
    let unanswered =
        reading.silent.iter().map(|(node, reason)| json!({"node": node, "reason": reason}));
    let report = json!({
        "cluster": args.target, "node": beam.name(), "at": now(), "findings": Vec::from_iter(findings),
        "unanswered": Vec::from_iter(unanswered), "changes": [], "warnings": [], "topology": Topology::default(),
    });
    let report: Report = serde_json::from_value(report).map_err(Failure::not_done)?;
    let members = reading.nodes.len() + reading.silent.len();
    deliver(global, &report, args.fail_on, output, |output| {
        print::report(&report, members, args.all, output)
    })
}

async fn read(beam: &Beam, first: &str) -> Result<Reading, Failure> {
    let found = visit(beam, first).await?;
    let silent =
        found.iter().filter_map(|(it, _)| Some((it.name.clone(), it.error.clone()?))).collect();
    let running_otp = found.into_iter().filter(|(it, _)| it.release.is_some());
    let nodes = join_all(running_otp.map(|(it, listed)| Facts::read(beam, it.name, listed))).await;
    Ok(Reading { nodes, silent })
}
