//! The alarms of this node's copies of groups. The front adds those about majorities.

use purlin_consensus::{GroupStatus, Raft, Role};
use purlin_host::{Alarm, measure::ITEMS_MAX};

use super::Running;
use crate::{Coordination, machine::limits};

pub(super) fn of(running: &Running) -> Vec<Alarm> {
    let (raft, mut alarms) = (&running.raft, Vec::new());
    let problems = raft.health_problems().into_iter().chain(raft.unusable_groups());
    alarms.extend(problems.map(|text| Alarm::error("group", text)));
    let statuses = raft.statuses();
    alarms.extend(statuses.iter().filter_map(|status| {
        let (name, why) = (&status.name, status.damage.as_ref()?);
        let text = format!("the file of group {name} is damaged on this node: {why}");
        Some(Alarm::error("damaged_rows", text))
    }));
    let refusals = statuses.iter().filter_map(|status| match status.role {
        Role::Leader => refusal(raft, status),
        _ => halted_follower(status).or_else(|| follower_without_space(raft, &status.name)),
    });
    alarms.extend(refusals.take(ITEMS_MAX));
    alarms.extend(running.catalogue.alarms());
    alarms
}

/// A machine that is not deterministic can halt on only some members.
fn halted_follower(status: &GroupStatus) -> Option<Alarm> {
    let (name, (index, why)) = (&status.name, status.halted.as_ref()?);
    let text = format!(
        "this follower of group {name} has halted at entry {index} ({why:.200}): resume the group only if all members have"
    );
    Some(Alarm::error("group", text))
}

/// A full disk has an alarm of its own, but a checkpoint can need more than its limit.
fn follower_without_space(raft: &Raft, name: &str) -> Option<Alarm> {
    (raft.lacks_space(name) && raft.has_disk_space()).then(|| {
        let text = format!(
            "this member of group {name} lacks the disk space for a checkpoint: enlarge the volume"
        );
        Alarm::error("disk", text)
    })
}

/// Says why a group that this node leads with a majority refuses writes.
fn refusal(raft: &Raft, status: &GroupStatus) -> Option<Alarm> {
    let name = &status.name;
    let alarm = |code, why: &str| Alarm::error(code, format!("group {name} refuses {why}"));
    if let Some((index, why)) = &status.halted {
        let why = format!(
            "writes, because entry {index} panicked ({why:.200}): see `purlin raft resume`"
        );
        return Some(alarm("group", &why));
    }
    if raft.lacks_space(name) {
        return Some(alarm(
            "disk",
            "writes, because its leader lacks disk space: enlarge the volume",
        ));
    }
    if raft.is_stalled(name) {
        let why = "writes, because no majority has stored an entry for 10 s: check whether the disks of its voters hang";
        return Some(alarm("disk", why));
    }
    let usage = raft.opened::<Coordination>(name)?.stale(Coordination::usage).ok()?.value;
    let counts = [
        ("leases", usage.leases, limits::LEASES_MAX),
        ("locks", usage.resources, limits::RESOURCES_MAX),
    ];
    let full = counts.into_iter().find(|(_, count, most)| count >= most);
    let full =
        full.map(|(what, count, _)| format!("new {what}, because it has {count}: release some"));
    refused_keys(usage.keys, usage.kv_bytes).or(full).map(|why| alarm("group", &why))
}

/// Says what a store of keys refuses at this size.
fn refused_keys(keys: usize, bytes: u64) -> Option<String> {
    let has_space = bytes + limits::VALUE_BYTES_MAX as u64 <= limits::KV_BYTES_MAX;
    (keys >= limits::KEYS_MAX || !has_space).then(|| {
        format!(
            "new keys or large values, because it has {keys} keys with {bytes} bytes: delete some"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_alarm_begins_where_a_valid_write_can_be_refused() {
        let most = limits::KV_BYTES_MAX - limits::VALUE_BYTES_MAX as u64;
        assert_eq!(refused_keys(limits::KEYS_MAX - 1, most), None);
        assert!(refused_keys(limits::KEYS_MAX, 0).is_some());
        assert!(refused_keys(1, most + 1).is_some());
    }
}
