//! The alarms of this node's copies of groups. The front adds those about majorities.

use purlin_consensus::{GroupStatus, Raft, Role};
use purlin_host::{Alarm, measure::ITEMS_MAX};

use super::Running;
use crate::{Coordination, machine::limits};

pub(super) fn of(running: &Running) -> Vec<Alarm> {
    let (raft, mut alarms) = (&running.raft, Vec::new());
    alarms.extend(raft.health_problems().into_iter().map(|text| Alarm::error("group", text)));
    let statuses = raft.statuses();
    alarms.extend(statuses.iter().filter_map(|status| {
        let (name, why) = (&status.name, status.damage.as_ref()?);
        let text = format!("the file of group {name} is damaged on this node: {why}");
        Some(Alarm::error("damaged_rows", text))
    }));
    let led = statuses.iter().filter(|status| status.role == Role::Leader);
    alarms.extend(led.filter_map(|status| refusal(raft, status)).take(ITEMS_MAX));
    alarms.extend(running.catalogue.alarms());
    alarms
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
    let usage = raft.opened::<Coordination>(name)?.stale(Coordination::usage).ok()?.value;
    let has_space = usage.kv_bytes + limits::VALUE_BYTES_MAX as u64 <= limits::KV_BYTES_MAX;
    let why = format!(
        "new keys or large values, because it has {} keys with {} bytes: delete some",
        usage.keys, usage.kv_bytes
    );
    (usage.keys >= limits::KEYS_MAX || !has_space).then(|| alarm("group", &why))
}
