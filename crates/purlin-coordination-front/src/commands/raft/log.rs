//! `purlin raft log`: verifies and repairs the on-disk log that a node's Raft groups share.

use std::{io::ErrorKind, path::Path};

use purlin_command::{CommandResult, Failure, Output, Tone, output::human_bytes, table};
use purlin_store::{
    Disk as _, DiskLock, LockError, RealDisk,
    shared::{Damage, Verified, VerifyError, repair, verify},
};
use serde_json::json;

use super::args::RaftLogCommand;

pub(crate) fn log(command: &RaftLogCommand, output: &mut Output) -> CommandResult {
    match command {
        RaftLogCommand::Verify { dir } => verify_log(dir, output),
        RaftLogCommand::Repair { dir, yes_lose } => repair_log(dir, *yes_lose, output),
    }
}

/// Locks the data directory that contains `dir`, so that no node writes to the log concurrently.
fn locked(dir: &Path) -> Result<Option<Box<dyn DiskLock>>, Failure> {
    if !dir.is_dir() {
        return Err(Failure::NotDone(format!("{} is not a directory", dir.display())));
    }
    let absolute = dir.canonicalize().map_err(Failure::not_done)?;
    let mut locks = absolute.ancestors().take(3).map(|above| above.join("lock"));
    let Some(lock) = locks.find(|lock| lock.is_file()) else { return Ok(None) };
    match RealDisk.lock(&lock) {
        Ok(lock) => Ok(Some(lock)),
        Err(error @ LockError::Held { .. }) => Err(Failure::NotDone(format!(
            "a node is running on {}: {error}; stop it first",
            dir.display()
        ))),
        Err(error) => Err(Failure::NotDone(format!("cannot lock {}: {error}", lock.display()))),
    }
}

fn verify_log(dir: &Path, output: &mut Output) -> CommandResult {
    let _lock = locked(dir)?;
    let found = verify(&RealDisk, dir).map_err(refused)?;
    show(&found, output)?;
    if found.is_intact() {
        return Ok(());
    }
    Err(Failure::NotDone(format!(
        "the log is damaged; restore {dir} from a copy, or see what `purlin raft log repair {dir}` \
         would discard",
        dir = dir.display()
    )))
}

fn repair_log(dir: &Path, yes_lose: bool, output: &mut Output) -> CommandResult {
    let _lock = locked(dir)?;
    let found = verify(&RealDisk, dir).map_err(refused)?;
    show(&found, output)?;
    if found.is_intact() {
        output.note("nothing to repair");
        return Ok(());
    }
    if !yes_lose {
        return Err(Failure::NotDone(
            "nothing was changed; pass --yes-lose to discard the entries marked LOST. The \
             node then rejoins each group in doubt as a new member, and catches up if the \
             other members form a majority"
                .to_owned(),
        ));
    }
    // An interrupted repair can be retried: the damage stays detectable until the repair completes.
    repair(&RealDisk, dir).map_err(|error| Failure::Unknown(error.to_string()))?;
    output.note("repaired: the entries marked LOST were discarded, and the node can start");
    Ok(())
}

fn refused(error: VerifyError) -> Failure {
    match &error {
        VerifyError::Io { error: cause, .. } if cause.kind() == ErrorKind::PermissionDenied => {
            Failure::NotDone(format!("{error}; run it as the user of the node"))
        }
        _ => Failure::NotDone(error.to_string()),
    }
}

fn show(found: &Verified, output: &mut Output) -> CommandResult {
    if output.is_json() {
        return output.json(&report(found));
    }
    output.line(&format!(
        "{} records in {} segments, {}",
        found.records,
        found.segments,
        human_bytes(found.bytes)
    ))?;
    if found.torn_bytes > 0 {
        output.line(&format!(
            "{} of a write that a crash interrupted; it was never acknowledged",
            human_bytes(found.torn_bytes)
        ))?;
    }
    for damage in &found.damage {
        output.line(&format!(
            "{}: {}",
            output.styled(Tone::Bad, "damaged"),
            describe_damage(damage)
        ))?;
    }
    let rows: Vec<Vec<(Tone, String)>> = found
        .groups
        .iter()
        .map(|group| {
            let lost = match group.lost.end.saturating_sub(group.lost.start) {
                0 => (Tone::Quiet, "-".to_owned()),
                _ => (Tone::Bad, format!("{}..{}", group.lost.start, group.lost.end)),
            };
            let doubt = if group.in_doubt { (Tone::Warning, "yes") } else { (Tone::Quiet, "no") };
            vec![
                (Tone::Strong, group.id.to_string()),
                (Tone::Quiet, group.bounds.start.to_string()),
                (Tone::Quiet, group.bounds.end.to_string()),
                lost,
                (doubt.0, doubt.1.to_owned()),
            ]
        })
        .collect();
    table(&["GROUP", "FIRST", "NEXT", "LOST", "IN DOUBT"], &rows, output)
}

fn describe_damage(damage: &Damage) -> String {
    let path = damage.path.display();
    let location = if damage.bytes.is_empty() {
        format!("{path} or the end of the previous segment is missing")
    } else {
        format!("{path} between bytes {} and {}", damage.bytes.start, damage.bytes.end)
    };
    let groups = match &damage.groups {
        None => "any group may be affected".to_owned(),
        Some(groups) if groups.is_empty() => "no group is affected".to_owned(),
        Some(groups) => {
            let groups: Vec<String> = groups.iter().map(ToString::to_string).collect();
            format!("of groups {}", groups.join(", "))
        }
    };
    match damage.records.end - damage.records.start {
        0 => format!("{location}; {groups}"),
        lost => format!("{location}: {lost} records, {groups}"),
    }
}

fn report(found: &Verified) -> serde_json::Value {
    let damage = found.damage.iter().map(|damage| {
        json!({
            "path": damage.path,
            "from_byte": damage.bytes.start,
            "to_byte": damage.bytes.end,
            "records": damage.records.end - damage.records.start,
            "groups": damage.groups.as_ref().map(|groups| {
                groups.iter().map(ToString::to_string).collect::<Vec<_>>()
            }),
        })
    });
    let groups = found.groups.iter().map(|group| {
        json!({
            "group": group.id.to_string(),
            "first": group.bounds.start,
            "next": group.bounds.end,
            "lost_from": (!group.lost.is_empty()).then_some(group.lost.start),
            "in_doubt": group.in_doubt,
        })
    });
    json!({
        "whole": found.is_intact(),
        "segments": found.segments,
        "bytes": found.bytes,
        "records": found.records,
        "torn_bytes": found.torn_bytes,
        "damage": damage.collect::<Vec<_>>(),
        "groups": groups.collect::<Vec<_>>(),
    })
}
