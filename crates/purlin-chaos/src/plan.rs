//! Resolves the targets of an experiment, and checks them against its limits.

use std::time::Duration;

use purlin_net::DATAGRAM_PAYLOAD_BYTES_MAX;

use crate::{
    experiment::{Experiment, NodeLimit, Step, suggest},
    fault::{self, Action, Fault},
    protocol::{Command, MemberStatus, Packet, Phase, Probe, Status, not_allowed},
};

/// Enough for all fields of a phase but its faults.
const PHASE_OVERHEAD_BYTES: usize = 112;

/// Returns the probes to run.
pub(crate) fn probes(experiment: &Experiment, status: &Status) -> Result<Vec<Probe>, String> {
    let without_raft = status.agents().find(|(_, agent)| !agent.has_raft).map(|(name, _)| name);
    let listed = &experiment.steady_state.probes;
    let is_used = |probe: &Probe| match listed.is_empty() {
        true => *probe != Probe::Write || without_raft.is_none(),
        false => listed.contains(probe),
    };
    let probes: Vec<_> = Probe::ALL.into_iter().filter(is_used).collect();
    let faults = experiment.steps.iter().flat_map(|step| &step.faults);
    for probe in faults.flat_map(|fault| &fault.breaks).chain(listed) {
        if let (Probe::Write, Some(node)) = (probe, without_raft) {
            return Err(format!(
                "the probe `write` needs `raft.voters`, which {node} does not set"
            ));
        } else if !probes.contains(probe) {
            return Err(format!(
                "`breaks` names `{}`: add it to `steady_state.probes`",
                probe.name()
            ));
        }
    }
    Ok(probes)
}

/// Returns the steps, with one step per target where the file says `one_at_a_time`.
pub(crate) fn steps(experiment: &Experiment, status: &Status) -> Result<Vec<Step>, String> {
    let mut steps = Vec::new();
    for step in &experiment.steps {
        if !step.one_at_a_time {
            steps.push(step.clone());
            continue;
        }
        for name in select(&step.faults[0].target, status)? {
            let mut single = step.clone();
            single.faults[0].target = vec![name];
            steps.push(single);
        }
    }
    let (total, max) =
        (steps.iter().map(|it| it.duration).sum::<Duration>(), experiment.duration_max);
    if total >= max {
        return Err(format!(
            "the faults last {total:?}, so `limits.duration` of {max:?} is too short"
        ));
    }
    Ok(steps)
}

/// Resolves the selectors of `step`.
pub(crate) fn resolve(
    step: &Step,
    limit: NodeLimit,
    status: &Status,
) -> Result<Vec<Fault>, String> {
    let mut faults: Vec<Fault> = Vec::new();
    for spec in &step.faults {
        let (targets, peers) = (select(&spec.target, status)?, select(&spec.peers, status)?);
        for member in status.members.iter().filter(|member| targets.contains(&member.name)) {
            check_target(member, &spec.action)?;
        }
        let fault = Fault { action: spec.action.clone(), targets, peers };
        if let Some(other) = faults.iter().find(|other| conflicts(other, &fault)) {
            return Err(format!("cannot {other} and {fault} together"));
        }
        faults.push(fault);
    }
    let count = fault::targets(&faults).len() as u64;
    let max = match limit {
        NodeLimit::Minority => minority(status.members.iter().filter(|it| it.is_up).count()) as u64,
        NodeLimit::Count(max) => max,
    };
    if count > max {
        let what = fault::describe(&faults);
        return Err(format!("\"{what}\" affects {count} nodes, but `limits.nodes` allows {max}"));
    }
    let phase = Phase { faults: faults.clone(), ..Phase::default() };
    let bytes = Packet::Command(0, Command::Hold(phase)).encode().len();
    let max = DATAGRAM_PAYLOAD_BYTES_MAX - PHASE_OVERHEAD_BYTES;
    if bytes > max {
        return Err(format!(
            "a step of {bytes} bytes exceeds limit {max}: use fewer nodes or a shorter payload"
        ));
    }
    Ok(faults)
}

/// Whether both faults need the same setting of one node. Only network rules add up.
fn conflicts(one: &Fault, other: &Fault) -> bool {
    one.action.traffic().is_none()
        && std::mem::discriminant(&one.action) == std::mem::discriminant(&other.action)
        && one.targets.iter().any(|name| other.targets.contains(name))
}

fn check_target(member: &MemberStatus, action: &Action) -> Result<(), String> {
    let name = &member.name;
    match &member.agent {
        None if !member.allows_chaos => Err(not_allowed(name)),
        None => Err(format!("the target {name} does not reply: see `purlin members`")),
        Some(agent) if action.needs_process_control() && !agent.controls_process => Err(format!(
            "{name} cannot be paused or ended: its program must call `Chaos::on_process_fault`"
        )),
        Some(agent) if matches!(action, Action::Herd(_)) && !agent.has_raft => {
            Err(format!("a herd needs `raft.voters`, which {name} does not set"))
        }
        Some(_) => Ok(()),
    }
}

fn minority(members: usize) -> usize {
    (members.saturating_sub(1) / 2).max(1)
}

fn select(selectors: &[String], status: &Status) -> Result<Vec<String>, String> {
    let mut names = Vec::new();
    for selector in selectors {
        names.extend(select_one(selector, status)?.into_iter().map(|member| &member.name));
    }
    Ok(fault::distinct(&mut names.into_iter()))
}

fn select_one<'a>(selector: &str, status: &'a Status) -> Result<Vec<&'a MemberStatus>, String> {
    if let Some(member) = status.members.iter().find(|member| member.name == selector) {
        return Ok(vec![member]);
    }
    let leader = status.agents().find_map(|(_, agent)| agent.leader.as_ref());
    let is_leader = |member: &&MemberStatus| Some(&member.name) == leader;
    let up = || status.members.iter().filter(|member| member.is_up);
    let followers = up().rev().filter(|member| member.allows_chaos && !is_leader(member));
    // The leader comes first, because its loss tests the most.
    let mut candidates =
        up().filter(|it| it.allows_chaos && is_leader(it)).chain(followers.clone());
    let in_zone = |zone: Option<&str>| {
        up().filter(|it| zone.is_some() && it.zone.as_deref() == zone).collect()
    };
    let (selected, need): (Vec<_>, _) = match selector.to_ascii_lowercase().as_str() {
        "all" => (up().collect(), "a member that is up"),
        "leader" => (up().filter(is_leader).collect(), "a leader in the Raft group `main`"),
        "follower" => (followers.take(1).collect(), "a node besides the leader that allows chaos"),
        "minority" => {
            (candidates.take(minority(up().count())).collect(), "a node that allows chaos")
        }
        "zone" => (in_zone(candidates.find_map(|it| it.zone.as_deref())), "nodes with `node.zone`"),
        other if other.starts_with("zone:") => {
            (in_zone(Some(&selector["zone:".len()..])), "a zone that `purlin members` lists")
        }
        _ => {
            let mut known = vec!["leader", "follower", "minority", "zone", "zone:NAME", "all"];
            known.extend(status.members.iter().map(|member| member.name.as_str()));
            return Err(format!("no member is named {selector:?}: {}", suggest(selector, &known)));
        }
    };
    if selected.is_empty() {
        return Err(format!("{selector:?} selects no node: it needs {need}"));
    }
    Ok(selected)
}
