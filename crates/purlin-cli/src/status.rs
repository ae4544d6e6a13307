//! `purlin status`: the state of the cluster and its alarms.

use purlin_server::shapes::{AlarmReport, AlarmsReport, Severity};
use serde::{Deserialize, Serialize};

use crate::{
    client::Client,
    exit::{CommandResult, Failure},
    members::{Members, summary},
    output::{Output, Tone, human_micros},
};

/// `GET /v1/node`, the part `status` prints.
#[derive(Debug, Deserialize)]
struct NodeSummary {
    name: String,
    #[serde(default)]
    cluster: Option<String>,
    #[serde(default)]
    incarnation: Option<u64>,
    #[serde(default)]
    state: Option<String>,
    #[serde(default)]
    version: Option<String>,
    #[serde(default)]
    uptime_ms: Option<u64>,
}

#[derive(Debug, Serialize)]
struct Status<'a> {
    node: serde_json::Value,
    epoch: u64,
    alive: usize,
    suspect: usize,
    down: usize,
    left: usize,
    alarms: &'a [AlarmReport],
}

/// Prints the state of the cluster and its alarms.
///
/// # Errors
/// Exit code 1 when an alarm is an error: something is refused or does not run.
pub(crate) async fn status(client: &Client, output: &mut Output) -> CommandResult {
    let node: serde_json::Value = client.get("/v1/node").await?;
    let members = Members::of(client).await?;
    let alarms = alarms(client).await?;
    if output.is_json() {
        let count = |state| members.count(state);
        output.json(&Status {
            node,
            epoch: members.epoch,
            alive: count("alive"),
            suspect: count("suspect"),
            down: count("down"),
            left: count("left"),
            alarms: &alarms,
        })?;
    } else {
        let facts: NodeSummary = serde_json::from_value(node)
            .map_err(|error| Failure::NotDone(format!("invalid response: {error}")))?;
        print(&facts, &members, &alarms, output)?;
    }
    match alarms.iter().any(|alarm| alarm.severity == Severity::Error) {
        true => Err(Failure::Exited(1)),
        false => Ok(()),
    }
}

/// Fetches the cluster's alarms. Returns none if the node's release lacks the endpoint.
pub(crate) async fn alarms(client: &Client) -> Result<Vec<AlarmReport>, Failure> {
    match client.get::<AlarmsReport>("/v1/alarms").await {
        Ok(report) => {
            let unanswered = report.unanswered.into_iter().map(|node| AlarmReport {
                code: "unanswered".to_owned(),
                severity: Severity::Warning,
                text: "did not answer, so its disk and certificate were not checked".to_owned(),
                node: Some(node),
            });
            Ok(report.alarms.into_iter().chain(unanswered).collect())
        }
        Err(Failure::Refused { code, .. }) if code == "no_such_route" => Ok(Vec::new()),
        Err(failure) => Err(failure),
    }
}

fn print(
    facts: &NodeSummary,
    members: &Members,
    alarms: &[AlarmReport],
    output: &mut Output,
) -> CommandResult {
    let uptime = facts
        .uptime_ms
        .map(|ms| format!(", up {}", human_micros(ms.saturating_mul(1000))))
        .unwrap_or_default();
    output.line(&format!(
        "cluster  {}: {}",
        output.styled(Tone::Strong, facts.cluster.as_deref().unwrap_or("?")),
        summary(members)
    ))?;
    output.line(&format!(
        "node     {} {}, incarnation {}, version {}{uptime}",
        output.styled(Tone::Strong, &facts.name),
        facts.state.as_deref().unwrap_or_default(),
        facts.incarnation.map_or_else(|| "?".to_owned(), |incarnation| incarnation.to_string()),
        facts.version.as_deref().unwrap_or("?"),
    ))?;
    for member in
        members.members.iter().filter(|member| !matches!(member.display_state(), "alive" | "left"))
    {
        let standing =
            output.styled(Tone::of_state(member.display_state()), member.display_state());
        let by = if member.suspected_by.is_empty() {
            String::new()
        } else {
            format!(" (by {})", member.suspected_by.join(", "))
        };
        output.line(&format!("{:<8} {} {standing}{by}", "", member.name))?;
    }
    for alarm in alarms {
        let (word, tone) = match alarm.severity {
            Severity::Error => ("error", Tone::of_state("down")),
            Severity::Warning => ("warning", Tone::Warning),
        };
        let node = alarm.node.as_ref().map(|node| format!("{node}: ")).unwrap_or_default();
        output.line(&format!("{} {node}{}", output.styled_cell(tone, word, 8), alarm.text))?;
    }
    Ok(())
}
