//! The commands that change a pipeline.

use purlin_api::pipelines::{self as api, PipelineApplied};
use purlin_command::{
    Client, CommandResult, Failure, Output,
    output::{count, report},
};
use serde_json::json;

use super::{
    args::{RewindArgs, SetArgs, SkipArgs},
    note_unanswered,
};

pub(super) async fn pause(client: &Client, name: &str, output: &mut Output) -> CommandResult {
    print(&client.call(api::Pause::new(name), ()).await?, &format!("paused {name}"), output)
}

pub(super) async fn resume(client: &Client, name: &str, output: &mut Output) -> CommandResult {
    let applied = client.call(api::Resume::new(name), ()).await?;
    let what = match applied.messages {
        0 => format!("resumed {name}"),
        halted => format!("resumed {name} with {}", count(halted, "halted message")),
    };
    print(&applied, &what, output)
}

pub(super) async fn set(client: &Client, args: &SetArgs, output: &mut Output) -> CommandResult {
    let (verb, applied) = if args.reset {
        ("reset", client.call(api::ResetLimits::new(&args.name), ()).await?)
    } else {
        let request = api::SetLimits::new(&args.name).at_once(args.at_once);
        ("changed", client.call(request.rate(args.rate.as_deref()), ()).await?)
    };
    print(&applied, &format!("{verb} the limits of {}", args.name), output)
}

pub(super) async fn skip(client: &Client, args: &SkipArgs, output: &mut Output) -> CommandResult {
    let SkipArgs { name, partition, position } = args;
    let request =
        api::Skip::new(name).partition(partition.as_deref()).position(position.as_deref());
    let applied = client.call(request, ()).await?;
    match (applied.messages, applied.unanswered.first()) {
        (0, None) => Err(Failure::NotDone(format!(
            "no halted message of {name} matches: `purlin pipeline show {name}` lists them"
        ))),
        (0, Some(member)) => Err(Failure::Unknown(format!(
            "no node reported a halted message, but {} did not answer: {}",
            member.node, member.error
        ))),
        (skipped, _) => {
            let what = format!("moved {} of {name} to its dead letters", count(skipped, "message"));
            note_unanswered(&applied.unanswered, output);
            report(&applied, &what, output)
        }
    }
}

pub(super) async fn rewind(
    client: &Client,
    args: &RewindArgs,
    output: &mut Output,
) -> CommandResult {
    let RewindArgs { name, position, partition } = args;
    let partition = match partition {
        Some(partition) => partition.clone(),
        None => only_partition(client, name).await?,
    };
    let applied = client.call(api::Rewind::new(name, &partition, position), ()).await?;
    print(&applied, &format!("{name} continues {partition} at {position}"), output)
}

async fn only_partition(client: &Client, name: &str) -> Result<String, Failure> {
    match &client.call(api::AuditLedger::new(name), ()).await?.partitions[..] {
        [] => Err(Failure::NotDone(format!("{name} has not read a partition yet"))),
        [only] => Ok(only.name.clone()),
        all @ [first, ..] => Err(Failure::Usage(format!(
            "{name} has {} partitions: choose one, as in --partition {:?}; `purlin pipeline audit {name}` lists them",
            all.len(),
            first.name
        ))),
    }
}

pub(super) async fn remove(client: &Client, name: &str, output: &mut Output) -> CommandResult {
    client.call(api::Remove::new(name), ()).await?;
    report(&json!({ "removed": true }), &format!("removed the ledger of {name}"), output)
}

fn print(applied: &PipelineApplied, what: &str, output: &mut Output) -> CommandResult {
    note_unanswered(&applied.unanswered, output);
    let line = match &applied.nodes[..] {
        [] => format!("{what}; this takes effect when a node runs it"),
        nodes => format!("{what} on {}", nodes.join(", ")),
    };
    report(applied, &line, output)
}
