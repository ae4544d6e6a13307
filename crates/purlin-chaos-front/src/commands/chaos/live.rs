//! `purlin chaos run`, `ls`, `show` and `heal`: experiments on a running cluster.

use std::{path::Path, time::Duration};

use purlin_api::{
    chaos as api,
    review::{DrillRequest, PutDrill},
};
use purlin_chaos::{
    self as chaos, Driver, Experiment, MemberStatus, Report, RunOptions, Status, Verdict,
};
use purlin_client::Request;
use purlin_command::{
    Client, CommandResult, Failure, Global, Output, Tone, files, output, signals::Signals,
};
use purlin_core::{Clock as _, Rng, SystemClock};
use serde_json::{Value, json, value::RawValue};

use super::{print_progress, print_report};
use crate::commands::args::ChaosCommand;

/// Long enough for a review and an exchange with the agents, even if many members time out.
const REPLY_WITHIN: Duration = Duration::from_secs(15);

pub(super) async fn command(
    global: &Global,
    command: &ChaosCommand,
    output: &mut Output,
) -> CommandResult {
    match command {
        ChaosCommand::Run { experiment, force, dry_run } => {
            let (experiment, mut options) = (load(experiment)?, RunOptions::default());
            (options.force, options.dry_run) = (*force, *dry_run);
            let client = Client::new(global)?.pinned().await?;
            let report = run(&client, experiment, options, output).await?;
            record(&client, &report, output).await;
            print_report(&report, output)
        }
        ChaosCommand::Ls => list(output),
        ChaosCommand::Show { scenario: Some(name) } => {
            let file = chaos::scenario(name)
                .map_err(|hint| Failure::Usage(format!("no scenario is named {name:?}: {hint}")))?;
            match output.is_json() {
                true => output.json(&json!({ "name": name, "file": file })),
                false => output.line(file.trim_end()),
            }
        }
        ChaosCommand::Show { scenario: None } => print_status(
            &Client::new(global)?.json(Request::to(api::GetStatus::new(), ())).await?,
            output,
        ),
        ChaosCommand::Heal => heal(&Client::new(global)?, output).await,
    }
}

/// Reads the file `source`, or else the built-in scenario of that name.
fn load(source: &str) -> Result<Experiment, Failure> {
    let path = Path::new(source);
    let text = match path.exists() && !path.is_dir() {
        true => files::read_text(path),
        false => chaos::scenario(source)
            .map(str::to_owned)
            .map_err(|hint| format!("{source:?} is neither a file nor a scenario: {hint}")),
    };
    Experiment::parse(&text.map_err(Failure::Usage)?)
        .map_err(|error| Failure::Usage(format!("{source}, {error}")))
}

async fn run(
    client: &Client,
    experiment: Experiment,
    options: RunOptions,
    output: &mut Output,
) -> Result<Report, Failure> {
    let (clock, mut signals) = (SystemClock::new(), Signals::new()?);
    let mut driver = Driver::new(experiment, options, Rng::from_os().next_u64(), clock.now());
    let mut wait = Duration::ZERO;
    while let Some(request) = driver.request() {
        let exchange = async {
            tokio::time::sleep(wait).await;
            let json = request.to_json();
            let body: &RawValue = serde_json::from_slice(&json).map_err(Failure::not_done)?;
            client.json::<Status>(Request::to(api::Relay::new(), body).timeout(REPLY_WITHIN)).await
        };
        let reply = tokio::select! {
            biased;
            () = signals.next() => None,
            reply = exchange => Some(reply),
        };
        wait = if reply.is_some() { Driver::INTERVAL } else { Duration::ZERO };
        match reply {
            None => driver.interrupt(),
            // The first request changes nothing, and its error has the best explanation.
            Some(Err(failure)) if driver.report().plan.is_empty() => return Err(failure),
            Some(reply) => {
                let reply = reply.as_ref().map_err(|failure| failure.text().unwrap_or_default());
                if print_progress(&driver.step(clock.now(), reply), output).is_err() {
                    driver.interrupt();
                }
            }
        }
    }
    Ok(driver.report().clone())
}

/// Stores the result for `purlin review`, if it shows how the cluster handles faults.
async fn record(client: &Client, report: &Report, output: &mut Output) {
    if !matches!(report.verdict, Verdict::Passed | Verdict::Aborted | Verdict::NotRecovered) {
        return;
    }
    let mut drill = DrillRequest::default();
    (drill.passed, drill.what) = (report.verdict == Verdict::Passed, report.experiment.clone());
    if let Err(failure) = client.call(PutDrill::new("chaos"), &drill).await {
        let why = failure.text().unwrap_or_default();
        output.note(&format!("cannot record the run for `purlin review`: {why}"));
    }
}

fn list(output: &mut Output) -> CommandResult {
    let scenarios = chaos::SCENARIOS.iter().map(|(name, file)| {
        let experiment = Experiment::parse(file).expect("a test parses every scenario");
        [(*name).to_owned(), experiment.description().to_owned()]
    });
    if output.is_json() {
        let entries = scenarios.map(|[name, text]| json!({ "name": name, "description": text }));
        return output.json(&json!({ "scenarios": entries.collect::<Value>() }));
    }
    let rows: Vec<_> =
        scenarios.map(|[name, text]| vec![(Tone::Strong, name), (Tone::Quiet, text)]).collect();
    output::table(&["SCENARIO", "DESCRIPTION"], &rows, output)
}

async fn heal(client: &Client, output: &mut Output) -> CommandResult {
    let status: Status = client.json(Request::to(api::Heal::new(), ())).await?;
    print_status(&status, output)?;
    let unconfirmed = status.members.iter().filter(|it| it.allows_chaos && it.agent.is_none());
    let names = unconfirmed.map(|member| member.name.as_str()).collect::<Vec<_>>().join(", ");
    if names.is_empty() {
        return Ok(());
    }
    Err(Failure::Unknown(format!(
        "no confirmation from {names}: faults there end when their leases expire"
    )))
}

fn print_status(status: &Status, output: &mut Output) -> CommandResult {
    if output.is_json() {
        return output.json_text(&status.to_json());
    }
    let row = |member: &MemberStatus| {
        let experiment = member.agent.as_ref().and_then(|agent| agent.experiment.clone());
        let faults = match &member.agent {
            None if member.allows_chaos => (Tone::Warning, "unknown: no reply".to_owned()),
            None => (Tone::Quiet, "not allowed".to_owned()),
            Some(agent) if agent.is_target => {
                (Tone::Bad, format!("{} (lease {} ms)", agent.faults, agent.lease_ms))
            }
            Some(_) => (Tone::Good, "none".to_owned()),
        };
        vec![
            (Tone::Strong, member.name.clone()),
            (Tone::Quiet, experiment.unwrap_or_else(|| "-".to_owned())),
            faults,
        ]
    };
    if status.members.iter().all(|member| member.agent.is_none()) {
        output.note(&chaos::not_allowed(&status.node));
    }
    output::table(
        &["NODE", "EXPERIMENT", "FAULTS"],
        &status.members.iter().map(row).collect::<Vec<_>>(),
        output,
    )
}
