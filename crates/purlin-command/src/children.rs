//! Shows and stops supervised children. The commands of supervisors and of programs both do this.

use std::time::Duration;

use purlin_api::programs::{self as api, ProgramReport, StoppedReport};
use purlin_endpoint::{
    Endpoint,
    content::{Empty, Json},
};

use crate::{
    client::Client,
    exit::{CommandResult, Failure},
    output::{Output, Tone},
};

/// The response timeout of a stop request, in addition to the child's grace period.
const STOPPED_WITHIN: Duration = Duration::from_secs(60);

/// The exit code for an unknown outcome, used when the JSON report has already been printed.
const EXIT_UNKNOWN: u8 = 3;

/// Returns the display style for the state of a program or another child.
#[must_use]
pub fn tone_of(state: &str) -> Tone {
    match state {
        "running" => Tone::Good,
        "asleep" => Tone::Quiet,
        "quarantined" | "interrupted" | "no_node" | "blocked" => Tone::Bad,
        _ => Tone::Warning,
    }
}

/// Returns the grace period of the program `name`, or zero if it cannot be looked up.
pub async fn grace_of(client: &Client, name: &str) -> Duration {
    let program: Option<ProgramReport> = client.call(api::Get::new(name), ()).await.ok();
    program.and_then(|program| program.grace_ms).map(Duration::from_millis).unwrap_or_default()
}

/// Stops the program or other child `name` at the API path `endpoint`, allowing it `grace` to exit.
pub async fn stop_at(
    client: &Client,
    endpoint: impl Endpoint<Body = Empty, Response = Json<StoppedReport>>,
    name: &str,
    grace: Duration,
    output: &mut Output,
) -> CommandResult {
    let within = STOPPED_WITHIN + grace;
    let stopped: StoppedReport = client.call_within(endpoint, (), within).await?;
    match (stopped.ended, output.is_json()) {
        (true, true) => output.json(&stopped),
        (true, false) => output.line(&format!("{name} has ended")),
        (false, true) => {
            output.json(&stopped)?;
            Err(Failure::Exited(EXIT_UNKNOWN))
        }
        (false, false) => {
            let reason = stopped.reason.as_deref().unwrap_or("its node did not confirm the exit");
            let text = format!("{name} may still be running: {reason}; it will not be restarted");
            Err(Failure::Unknown(text))
        }
    }
}
