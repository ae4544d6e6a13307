//! `purlin safe-to-stop`, `purlin autopilot` and `purlin recover`.

use std::time::Duration;

use clap::{Args, Subcommand};
use purlin_api::raft::{
    self as api, AutopilotReport, AutopilotRequest, RecoveryReport, RecoveryRequest,
    SafeToStopReport,
};
use purlin_command::{
    Client, CommandResult, Failure, Output,
    client::millis,
    members::Members,
    output::{count, human_micros, report},
    parsers::duration,
};
use purlin_handler::build;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The time limit for two checks. A check may wait for `main` and for members that do not reply.
const CHECK_WITHIN: Duration = Duration::from_secs(30);
/// Thousands of groups take minutes.
const RECOVER_WITHIN: Duration = Duration::from_secs(900);

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  purlin safe-to-stop n2
  purlin safe-to-stop n2 --wait 10m --hold 5m && ssh n2 reboot
  purlin safe-to-stop n2 --release    n2 will not stop after all

Exit code 0: each Raft group in which the node votes keeps a majority without it, and those voters are
caught up. Another node has its writes to replicated data, and none is still copying that data. Exit code 1
names what needs the node.

Without --hold, two callers can both get 0 for different nodes. A hold makes other checks and drains count
the node as stopped, until its time ends, the node has started again, or --release ends it.")]
pub(super) struct SafeToStopArgs {
    /// The node's name
    #[arg(value_name = "NODE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    member: String,
    /// Repeat the check for up to this long [default: check once]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    wait: Option<Duration>,
    /// Reserve the stop for this long, at most a day [default: no reservation]
    #[arg(long, value_name = "DURATION", value_parser = hold)]
    hold: Option<Duration>,
    /// End the node's hold, and check nothing; be sure that its maker will not stop the node
    #[arg(long, conflicts_with_all = ["wait", "hold"])]
    release: bool,
}

fn hold(text: &str) -> Result<Duration, String> {
    let bounds = Duration::from_millis(100)..=Duration::from_secs(24 * 3_600);
    Some(duration(text)?)
        .filter(|it| bounds.contains(it))
        .ok_or_else(|| "a hold lasts from 100ms to 1d".to_owned())
}

#[derive(Debug, Subcommand)]
pub(super) enum AutopilotCommand {
    /// Replace dead voters with other nodes, without a command
    #[command(after_help = "\
Examples:
  purlin autopilot on
  purlin autopilot on --dead-after 10m --groups tickets,tenant/7

To replace a machine, start a new one under any name. It first copies the data, and then takes the dead
node's votes: in main, in the groups of jobs, events and tables, and in shards. A group never shrinks, so a
dead voter stays until a node without a vote is alive.")]
    On {
        /// How long a voter is down before it is replaced; set it above the time of a restart [default: unchanged, at first 5m]
        #[arg(long, value_name = "DURATION", value_parser = duration)]
        dead_after: Option<Duration>,
        /// All groups of your application that it manages too [default: unchanged, at first none]
        #[arg(long, value_name = "GROUP,...", value_delimiter = ',', num_args = 0..=1)]
        groups: Option<Vec<String>>,
    },
    /// Leave dead voters to the operator; shards still move after shards.replace_after
    #[command(after_help = "Examples:\n  purlin autopilot off")]
    Off,
    /// Show the settings, and how many failures the cluster tolerates
    #[command(
        after_help = "Examples:\n  purlin autopilot status\n  purlin autopilot status --output json"
    )]
    Status,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  purlin recover                            what has lost its majority?
  purlin recover --lost n2,n3               what would be lost?
  purlin recover --lost n2,n3 --yes-lose

Start every node that still has its disk first. Each group without a majority continues from its newest
copy, and then grows to its former size as nodes are available. The command waits up to a minute until the
running nodes have their copies. Writes that only the lost nodes had are lost, also those to replicated data.
Never start a lost node with its old disk where it cannot reach the others. A group that was created just before
the loss may show only during the recovery.

Exit code 0: no group needs a recovery now. 1: nothing was changed. 3: it is not complete; follow its advice.")]
pub(super) struct RecoverArgs {
    /// The nodes that do not reply, and whose disks are gone for good
    #[arg(long, value_name = "NODE,...", value_delimiter = ',')]
    lost: Vec<String>,
    /// Perform the recovery and accept the data loss
    #[arg(long)]
    yes_lose: bool,
}

pub(super) async fn safe_to_stop(
    client: &Client,
    args: &SafeToStopArgs,
    output: &mut Output,
) -> CommandResult {
    let (name, started, mut noted) = (&args.member, Instant::now(), None);
    if args.release {
        let released = client.call(api::ReleaseStop::new(name), ()).await?;
        let state = if released.was_held { "is no longer" } else { "was not" };
        return report(&released, &format!("the stop of {name} {state} reserved"), output);
    }
    let safe = loop {
        let result = check_stop(&client.preferring_ready().await, args).await;
        let may_pass = |failure: &Failure| {
            failure.word() == "not_safe"
                || matches!(failure, Failure::Unreachable(_) | Failure::Unknown(_))
        };
        match result {
            Err(failure)
                if may_pass(&failure) && args.wait.is_some_and(|wait| started.elapsed() < wait) =>
            {
                let text = failure.text().map(str::to_owned);
                if noted != text && !output.is_json() {
                    output.note(&format!("waiting: {}", text.as_deref().unwrap_or_default()));
                }
                noted = text;
                sleep(POLL_INTERVAL).await;
            }
            result => break result?,
        }
    };
    let held =
        safe.hold_ms.map(|ms| format!("; the stop is reserved for {}", human_micros(ms * 1_000)));
    report(&safe, &format!("{name} is safe to stop{}", held.unwrap_or_default()), output)
}

async fn check_stop(client: &Client, args: &SafeToStopArgs) -> Result<SafeToStopReport, Failure> {
    let name = &args.member;
    // The node checks first, because the members may notice a partition only while it waits for `name`.
    let safe = client.call_within(api::CheckStop::new(name), (), CHECK_WITHIN).await?;
    if let Some(text) = Members::cut_off_risk(client, name).await {
        return Err(Failure::Refused { code: "not_safe".to_owned(), text });
    }
    let Some(hold) = args.hold else { return Ok(safe) };
    client.call_within(api::HoldStop::new(name).hold_ms(millis(hold)), (), CHECK_WITHIN).await
}

pub(super) async fn autopilot(
    client: &Client,
    command: &AutopilotCommand,
    output: &mut Output,
) -> CommandResult {
    let request = match command {
        AutopilotCommand::Status => None,
        AutopilotCommand::Off => Some(AutopilotRequest::default()),
        AutopilotCommand::On { dead_after, groups } => Some(build!(AutopilotRequest {
            on: true,
            dead_after_ms: dead_after.map(millis),
            groups: groups.clone()
        })),
    };
    let state: AutopilotReport = match &request {
        None => client.preferring_ready().await.call(api::GetAutopilot::new(), ()).await?,
        Some(request) => client.call(api::SetAutopilot::new(), request).await?,
    };
    if output.is_json() {
        return output.json(&state);
    }
    output.line(&match state.dead_after_ms {
        Some(ms) => {
            format!("autopilot is on: a voter is replaced after {} down", human_micros(ms * 1_000))
        }
        None => "autopilot is off".to_owned(),
    })?;
    if !state.groups.is_empty() {
        output.line(&format!("it also manages {}", state.groups.join(", ")))?;
    }
    if !state.growing.is_empty() {
        output.line(&format!("waiting for more nodes to vote in {}", state.growing.join(", ")))?;
    }
    output.line(&format!("the cluster tolerates {}", state.tolerance()))
}

pub(super) async fn recover(
    client: &Client,
    args: &RecoverArgs,
    output: &mut Output,
) -> CommandResult {
    let lost = args
        .lost
        .iter()
        .map(|name| name.trim().to_owned())
        .filter(|name| !name.is_empty())
        .collect();
    let request = build!(RecoveryRequest { lost, yes_lose: args.yes_lose });
    // A node that is cut off would advise a recovery of a cluster that works.
    let client = client.preferring_ready().await;
    if args.yes_lose && !output.is_json() {
        output.note(
            "asking all members for their logs, and recovering; groups work again after a few seconds, and are then copied to the running nodes",
        );
    }
    let recovery: RecoveryReport =
        client.call_within(api::RecoverAll::new(), &request, RECOVER_WITHIN).await?;
    if output.is_json() {
        output.json(&recovery)?;
    }
    for group in recovery.groups.iter().filter(|_| !output.is_json()).collect::<Vec<_>>() {
        let problem =
            group.problem.as_ref().map(|text| format!("; FAILED: {text}")).unwrap_or_default();
        output.line(&format!("group {}: {}{problem}", group.group, group.finding))?;
    }
    let (all, open) =
        (recovery.groups.len() as u64, recovery.groups.iter().filter(|it| !it.done).count() as u64);
    match (open, args.yes_lose) {
        (0, _) if output.is_json() => Ok(()),
        (0, _) if all == 0 => output.line("no group has lost its majority"),
        (0, _) => output.line(&format!(
            "recovered {}: replace any missing nodes, and wait until `purlin status` tolerates a failure",
            count(all, "group")
        )),
        (_, false) if recovery.groups.iter().all(|it| it.action == "none") => {
            Err(Failure::NotDone("no group can be recovered: follow the advice for each".to_owned()))
        }
        (_, false) => Err(Failure::NotDone("nothing was changed; pass --yes-lose to recover".to_owned())),
        (_, true) if recovery.groups.iter().any(|it| it.action == "returned") => {
            Err(Failure::Unknown("a lost node has returned during the recovery: `purlin recover` shows what remains to be done".to_owned()))
        }
        (_, true) if recovery.groups.iter().all(|it| it.done || it.action == "grow") => {
            Err(Failure::Unknown("all groups work, but some still lack copies: repeat the command to wait for them".to_owned()))
        }
        (_, true) => Err(Failure::Unknown(format!("{open} of {} may not be recovered: follow the advice for each, and repeat the command", count(all, "group")))),
    }
}
