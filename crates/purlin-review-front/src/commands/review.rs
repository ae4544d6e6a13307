//! `purlin review`: whether the cluster is safe to run, with evidence and fixes.

pub(super) mod args;
mod beam;
mod code;
mod print;
#[cfg(test)]
mod tests;

use std::path::Path;

use purlin_api::review::{self as api, AnswerRequest, DrillRequest};
use purlin_client::Request;
use purlin_command::{
    Client, CommandResult, Failure, Global, Output, OutputForm, files, output::date_time,
};
use purlin_core::{Clock as _, SystemClock, WallTime};
use purlin_review::{
    AcceptedRisks, Check, Finding, InputError, OperatorAnswer, Outcome, Report, Severity, Snapshot,
    parse_date,
};
use serde::Deserialize;
use serde_json::Value;

use self::args::{FailOn, ReviewArgs, ReviewCommand};

pub(crate) async fn review(
    global: &Global,
    args: &ReviewArgs,
    output: &mut Output,
) -> CommandResult {
    let has_options =
        args.all || args.fail_on.is_some() || args.accept.is_some() || args.since.is_some();
    let done = match &args.command {
        None => report(global, args, output).await,
        Some(_) if has_options => Err(Failure::Usage(
            "--fail-on, --accept, --since and --all cannot come before a subcommand".to_owned(),
        )),
        Some(command) => subcommand(global, command, output).await,
    };
    done.map_err(|failure| match failure {
        Failure::Refused { code, .. } if code == "no_such_route" => Failure::Refused {
            code,
            text: "this node's release has no review: choose a newer node with --node".to_owned(),
        },
        other => other,
    })
}

async fn report(global: &Global, args: &ReviewArgs, output: &mut Output) -> CommandResult {
    let risks = args.accept.as_deref().map(read_risks).transpose()?;
    let since = args.since.as_deref().map(|text| parse_since(text, now())).transpose()?;
    let client = Client::new(global)?;
    let body = client.download(Request::to(api::Run::new(), ()), |_| ()).await?;
    let mut report = Report::from_json(&body).map_err(Failure::not_done)?;
    if let Some(since) = since {
        report.compare(&history(&client).await?, since);
    }
    risks.unwrap_or_default().apply(&mut report);
    let members = report.topology.members.len();
    deliver(global, &report, args.fail_on.unwrap_or(FailOn::Fail), output, |output| {
        print::report(&report, members, args.all, output)
    })
}

/// Prints the report in the chosen form, and returns the exit code.
fn deliver(
    global: &Global,
    report: &Report,
    fail_on: FailOn,
    output: &mut Output,
    as_text: impl FnOnce(&mut Output) -> CommandResult,
) -> CommandResult {
    let is_failure = |it: &Finding| fail_on.is_reached_by(it.outcome, it.severity);
    let printed = match global.output {
        OutputForm::Text => as_text(output),
        OutputForm::Json => output.json_text(&report.to_json()),
        OutputForm::Markdown => output.line(&report.to_markdown()),
        OutputForm::Sarif => output.json_text(&report.to_sarif()),
        OutputForm::Junit => output.line(&report.to_junit(&is_failure)),
    };
    conclude(printed, report.problems().any(is_failure), output)
}

fn conclude(printed: CommandResult, has_failed: bool, output: &mut Output) -> CommandResult {
    match printed.and_then(|()| output.flush()) {
        // A closed pipe must not turn a failed review into a success.
        Ok(()) | Err(Failure::OutputClosed) if has_failed => Err(Failure::Exited(1)),
        other => other,
    }
}

async fn subcommand(
    global: &Global,
    command: &ReviewCommand,
    output: &mut Output,
) -> CommandResult {
    let usage = |error: InputError| Failure::Usage(error.to_string());
    let (request, confirmation) = match command {
        ReviewCommand::Explain { id: None } => return print::catalogue(output),
        ReviewCommand::Explain { id: Some(id) } => {
            return print::check(
                Check::find_among(&print::all_checks(), id).map_err(usage)?,
                output,
            );
        }
        ReviewCommand::Code(args) => return code::review(global, args, output),
        ReviewCommand::Beam(args) => return Box::pin(beam::review(global, args, output)).await,
        ReviewCommand::History { since } => {
            let since = since.as_deref().map(|text| parse_since(text, now())).transpose()?;
            let history = history(&Client::new(global)?).await?;
            return print::history(&history, since.unwrap_or_default(), output);
        }
        ReviewCommand::Answer { id, answer, note, who, days } => {
            let (yes, note) = (answer.eq_ignore_ascii_case("yes"), note.as_deref().unwrap_or(""));
            let OperatorAnswer { id, expires, .. } =
                OperatorAnswer::new(id, yes, note, who, now(), *days).map_err(usage)?;
            let mut body = AnswerRequest::default();
            (body.yes, body.note, body.author, body.days) =
                (yes, note.to_owned(), who.clone(), *days);
            (
                Request::to(api::PutAnswer::new(&id), &body),
                format!(
                    "{id}: {who} answered {answer}, valid until {}",
                    date_time(expires.as_millis())
                ),
            )
        }
        ReviewCommand::Withdraw { id } => {
            let id = Check::find(id).map_err(usage)?.id;
            (Request::to(api::WithdrawAnswer::new(id), ()), format!("{id} has no answer now"))
        }
        ReviewCommand::Record { kind, failed, note } => {
            let mut drill = DrillRequest::default();
            (drill.passed, drill.what) = (!failed, note.clone().unwrap_or_default());
            (
                Request::to(api::PutDrill::new(kind.to_lowercase()), &drill),
                format!("recorded {kind} as {}", if *failed { "failed" } else { "passed" }),
            )
        }
    };
    let stored: Value = Client::new(global)?.json(request).await?;
    if output.is_json() { output.json(&stored) } else { output.line(&confirmation) }
}

async fn history(client: &Client) -> Result<Vec<Snapshot>, Failure> {
    #[derive(Deserialize)]
    struct Body {
        history: Vec<Snapshot>,
    }
    Ok(client.json::<Body>(Request::to(api::GetHistory::new(), ())).await?.history)
}

impl FailOn {
    /// Whether a problem is bad enough for exit code 1.
    fn is_reached_by(self, outcome: Outcome, severity: Severity) -> bool {
        match self {
            Self::Fail => outcome == Outcome::Fail,
            Self::Issues | Self::Low => true,
            Self::Medium => severity >= Severity::Medium,
            Self::High => severity >= Severity::High,
            Self::Critical => severity == Severity::Critical,
            Self::Never => false,
        }
    }
}

/// An invalid file is a usage error, so that a script can distinguish it from a failed review.
fn read_risks(path: &Path) -> Result<AcceptedRisks, Failure> {
    AcceptedRisks::parse(&files::read_text(path).map_err(Failure::Usage)?)
        .map_err(|error| Failure::Usage(format!("{}, {error}", path.display())))
}

fn parse_since(text: &str, now: WallTime) -> Result<WallTime, Failure> {
    let days = |unit, days: u64| {
        text.strip_suffix(unit)?.parse::<u64>().ok()?.checked_mul(days * 86_400_000)
    };
    let age = days('d', 1)
        .or_else(|| days('w', 7))
        .or_else(|| purlin_core::text::parse_duration(text)?.as_millis().try_into().ok());
    let since = age.map(|age| WallTime::from_millis(now.as_millis().saturating_sub(age)));
    since.or_else(|| parse_date(text)).filter(|since| *since <= now).ok_or_else(|| {
        Failure::Usage(format!(
            "--since must be an age such as 12h or 7d, or a past date as YYYY-MM-DD, not {text:?}"
        ))
    })
}

fn now() -> WallTime {
    SystemClock::new().wall()
}
