//! Alarms: current problems, each described in one sentence with its cause and effect.
//!
//! `GET /v1/alarms`, the readiness check, `purlin status` and the console's first page show the
//! same sentences. Local alarms, such as those for disks and certificates, are collected from every
//! node. The others are derived from this node's view of the cluster, which includes the
//! detectors' verdicts.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use purlin::{
    Node,
    consensus::{GroupStatus, Raft, Role},
    health::{Detector, Verdict},
    programs::PROGRAMS,
    supervisor::{ChildStatus, ListedChild},
};
use purlin_cluster::{
    swim::State,
    view::{Selector, View},
};
use purlin_core::{Clock, NodeName, WallTime};
use purlin_net::{Transport, rpc::Method};

use crate::shapes::{AlarmReport, AlarmsReport, Severity};

/// The reply is JSON, so this release ignores fields that a later release adds.
const ALARMS: Method<(), Vec<u8>> = Method::new("purlin.alarms");

/// The timeout for replies from other nodes.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// Free space below which no new log segment fits.
const FULL_BELOW_BYTES: u64 = 16 << 20;

/// Free space below which an operator should act before the disk is full.
const LOW_BELOW_BYTES: u64 = 512 << 20;

/// The maximum number of programs that are checked.
const PROGRAMS_READ_MAX: usize = 1_000;

/// The maximum number of failing programs that get their own alarm. The rest are only counted.
const PROGRAMS_NAMED_MAX: usize = 5;

/// How long after its start a node that has seen no leader counts as ready. Orchestrators start the
/// next node of a new cluster only when the previous one is ready, so readiness cannot require a
/// majority from the start.
const START_GRACE: Duration = Duration::from_secs(30);

/// Registers the RPC handler that reports this node's local alarms to other nodes.
pub(crate) fn register_rpc(node: &Node) {
    // The node owns the handler, so capturing the node would create a reference cycle.
    let own = LocalChecks::of(node);
    let served = node.rpc().serve(ALARMS, move |_, ()| {
        let alarms = serde_json::to_vec(&own.alarms()).expect("alarms are plain data");
        std::future::ready(Ok(alarms))
    });
    if let Err(error) = served {
        tracing::debug!(%error, "the alarms RPC is already registered");
    }
}

/// Collects the cluster-wide alarms and the local alarms of every member, errors first.
pub(crate) async fn everywhere(node: &Node) -> AlarmsReport {
    let mut alarms = cluster_alarms(node);
    alarms.extend(LocalChecks::of(node).alarms());
    let mut unanswered = Vec::new();
    let replies = node.rpc().multi_call(&Selector::all(), ALARMS, &(), REPLY_TIMEOUT).await;
    for (id, reply) in replies {
        match reply.ok().and_then(|bytes| serde_json::from_slice::<Vec<AlarmReport>>(&bytes).ok()) {
            Some(reported) => alarms.extend(reported),
            None => unanswered.push(id.name.to_string()),
        }
    }
    alarms.sort_by(|a, b| (a.severity, &a.node, &a.text).cmp(&(b.severity, &b.node, &b.text)));
    AlarmsReport { node: node.id().name.to_string(), alarms, unanswered }
}

/// Returns the reasons why this node is not ready for new work, one sentence each.
pub(crate) fn unready_reasons(node: &Node) -> Vec<String> {
    let groups = node.raft().map(Raft::statuses).unwrap_or_default();
    let has_started =
        node.uptime() > START_GRACE || groups.iter().any(|group| group.leader_changes > 0);
    let mut reasons = node.raft().map(Raft::health_problems).unwrap_or_default();
    if has_started {
        reasons.extend(
            without_majority(node, &groups)
                .into_iter()
                .filter(|alarm| alarm.severity == Severity::Error)
                .map(|alarm| alarm.text),
        );
    }
    reasons.extend(
        disk_alarm(&node.config().node.data_dir)
            .and_then(|(severity, text)| (severity == Severity::Error).then_some(text)),
    );
    reasons
}

/// The parts of a node from which its local alarms are computed.
struct LocalChecks {
    node: NodeName,
    data_dir: PathBuf,
    transport: Transport,
    raft: Option<Raft>,
    clock: Arc<dyn Clock>,
}

impl LocalChecks {
    fn of(node: &Node) -> Self {
        Self {
            node: node.id().name.clone(),
            data_dir: node.config().node.data_dir.clone(),
            transport: node.transport().clone(),
            raft: node.raft().cloned(),
            clock: Arc::clone(node.clock()),
        }
    }

    fn alarms(&self) -> Vec<AlarmReport> {
        let alarm = |code: &str, severity, text| AlarmReport {
            code: code.to_owned(),
            severity,
            text,
            node: Some(self.node.to_string()),
        };
        let mut alarms = Vec::new();
        if let Some((severity, text)) = disk_alarm(&self.data_dir) {
            alarms.push(alarm("disk", severity, text));
        }
        for text in crate::history_alarm::texts(&self.transport, self.raft.as_ref()) {
            alarms.push(alarm("other_history", Severity::Error, text));
        }
        let now = self.clock.wall();
        let validity = self.transport.tls().validity();
        if let Some(text) = validity.warning(now) {
            let severity =
                if validity.certificate <= now { Severity::Error } else { Severity::Warning };
            alarms.push(alarm("certificate", severity, text));
        }
        for text in self.raft.iter().flat_map(Raft::health_problems) {
            alarms.push(alarm("group", Severity::Error, text));
        }
        alarms
    }
}

/// Returns an alarm if the disk of `data_dir` is full or nearly full. Returns `None` if the
/// directory does not exist, because such a node stores nothing.
#[cfg(unix)]
fn disk_alarm(data_dir: &Path) -> Option<(Severity, String)> {
    let disk = nix::sys::statvfs::statvfs(data_dir).ok()?;
    space_alarm(data_dir, disk.blocks_available().saturating_mul(disk.fragment_size()))
}

/// Returns an alarm if `free` bytes are too few for the disk of `data_dir`.
fn space_alarm(data_dir: &Path, free: u64) -> Option<(Severity, String)> {
    let at = data_dir.display();
    let mib = free >> 20;
    if free < FULL_BELOW_BYTES {
        return Some((
            Severity::Error,
            format!(
                "the disk of {at} is full ({mib} MiB free): writes on this node can fail until space is freed"
            ),
        ));
    }
    (free < LOW_BELOW_BYTES).then(|| {
        let text = format!(
            "the disk of {at} has {mib} MiB free: when it is full, writes on this node fail"
        );
        (Severity::Warning, text)
    })
}

/// Free space is checked only on Unix.
#[cfg(not(unix))]
fn disk_alarm(_: &Path) -> Option<(Severity, String)> {
    None
}

/// Derives the cluster-wide alarms from this node's view of members, groups, programs and verdicts.
fn cluster_alarms(node: &Node) -> Vec<AlarmReport> {
    let groups = node.raft().map(Raft::statuses).unwrap_or_default();
    let mut alarms = without_majority(node, &groups);
    alarms.extend(failing_programs(node));
    let now = node.clock().wall();
    alarms.extend(node.health().verdicts().iter().map(|verdict| verdict_alarm(now, verdict)));
    alarms.extend(node.chaos().and_then(|chaos| chaos.active()).map(|text| AlarmReport {
        code: "chaos_experiment".to_owned(),
        severity: Severity::Warning,
        text,
        node: None,
    }));
    alarms
}

fn verdict_alarm(now: WallTime, verdict: &Verdict) -> AlarmReport {
    let lasted = match now.as_millis().saturating_sub(verdict.since_ms) / 1_000 {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ 120..7_200 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3_600),
    };
    AlarmReport {
        code: verdict.id.code().to_owned(),
        severity: Severity::Warning,
        text: format!("{} for {lasted}: {}", verdict.id.id(), verdict.text),
        node: verdict.nodes.first().filter(|_| verdict.id != Detector::RepeatedElections).cloned(),
    }
}

/// Whether a verdict already reports the elections of `group`.
fn has_repeated_elections(node: &Node, group: &str) -> bool {
    let verdicts = node.health().verdicts();
    verdicts.iter().any(|it| it.id == Detector::RepeatedElections && it.subject == group)
}

/// The membership states of a group's voters in this node's view.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Voters {
    all: BTreeSet<NodeName>,
    alive: BTreeSet<NodeName>,
    /// The number of voters that are alive or suspect.
    possible: usize,
}

impl Voters {
    fn of(all: &BTreeSet<NodeName>, view: &View) -> Self {
        let state = |name: &NodeName| view.get(name).map(|member| member.state);
        let alive = all.iter().filter(|name| state(name) == Some(State::Alive)).cloned().collect();
        let possible = all
            .iter()
            .filter(|name| matches!(state(name), Some(State::Alive | State::Suspect)))
            .count();
        Self { all: all.clone(), alive, possible }
    }

    fn quorum(&self) -> usize {
        self.all.len() / 2 + 1
    }

    /// Whether a group with these voters has lost its majority. `has_leader` is `None` if this node
    /// is not a member of the group.
    fn lack_majority(&self, has_leader: Option<bool>) -> bool {
        // A suspect may only be slow. It counts as missing only if the group also has no leader.
        self.possible < self.quorum()
            || (has_leader == Some(false) && self.alive.len() < self.quorum())
    }

    /// Builds the alarm text for the groups in `names`, which all have these voters.
    fn alarm_text(&self, names: &[&str], keeps_coordination: bool) -> String {
        let missing: Vec<&str> = self.all.difference(&self.alive).map(NodeName::as_str).collect();
        let effect = match (keeps_coordination, names) {
            (true, [_]) => "keys, locks, elections and leases refuse writes".to_owned(),
            (true, _) => format!(
                "keys, locks, elections, leases and {} more groups refuse writes",
                names.len() - 1
            ),
            (false, [name]) => format!("group {name} refuses writes"),
            (false, _) => format!("group {} and {} more refuse writes", names[0], names.len() - 1),
        };
        let wanted = self.quorum().saturating_sub(self.alive.len());
        format!(
            "no majority: {} of {} voters reachable (missing: {}), so {effect} until {wanted} more {} back",
            self.alive.len(),
            self.all.len(),
            missing.join(", "),
            if wanted == 1 { "is" } else { "are" },
        )
    }
}

/// Returns alarms for groups without a majority or a leader. Groups that lack a majority of the
/// same voters share one alarm.
fn without_majority(node: &Node, groups: &[GroupStatus]) -> Vec<AlarmReport> {
    let view = node.cluster().view();
    let coordination = node.coordination().map(|group| group.name().to_owned());
    let configured = &node.config().raft.voters;
    let mut lost: BTreeMap<&BTreeSet<NodeName>, Vec<&str>> = BTreeMap::new();
    let mut leaderless = Vec::new();
    for group in groups {
        let is_coordination = coordination.as_ref() == Some(&group.name);
        // A group that is not initialised yet has no voters.
        let voters = match group.voters.is_empty() && is_coordination {
            true => configured,
            false => &group.voters,
        };
        let has_leader = group.leader.is_some()
            && !matches!(group.role, Role::Candidate | Role::LeaderWithoutQuorum);
        if !voters.is_empty() && Voters::of(voters, &view).lack_majority(Some(has_leader)) {
            lost.entry(voters).or_default().push(&group.name);
        } else if !has_leader && !has_repeated_elections(node, &group.name) {
            leaderless.push(group.name.as_str());
        }
    }
    // If this node is not a member of the coordination group, use the configured voters.
    if let Some(name) = &coordination
        && !groups.iter().any(|group| group.name == *name)
        && Voters::of(configured, &view).lack_majority(None)
        && !crate::removal::successors_may_have_majority(configured, &view)
    {
        lost.entry(configured).or_default().push(name);
    }
    let alarm = |code: &str, severity, text| AlarmReport {
        code: code.to_owned(),
        severity,
        text,
        node: None,
    };
    let mut alarms: Vec<AlarmReport> = lost
        .iter()
        .map(|(voters, names)| {
            let coordinates = names.iter().any(|name| Some(*name) == coordination.as_deref());
            let text = Voters::of(voters, &view).alarm_text(names, coordinates);
            alarm("no_majority", Severity::Error, text)
        })
        .collect();
    if let Some(first) = leaderless.first() {
        let more = match leaderless.len() {
            1 => String::new(),
            count => format!(" and {} more", count - 1),
        };
        let text = format!("group {first}{more} has no leader: an election is under way");
        alarms.push(alarm("no_leader", Severity::Warning, text));
    }
    alarms
}

fn does_not_run(status: &ChildStatus) -> bool {
    !matches!(
        status,
        ChildStatus::Running(_)
            | ChildStatus::Starting(_)
            | ChildStatus::Asleep(_)
            | ChildStatus::Unplaced
    )
}

/// Returns alarms for programs that are not running, with the reason.
fn failing_programs(node: &Node) -> Vec<AlarmReport> {
    let Ok(programs) = node.supervisor(PROGRAMS) else { return Vec::new() };
    let listed = programs.list("", None, PROGRAMS_READ_MAX);
    program_alarms(listed.iter().map(|ListedChild { child, status, .. }| (&*child.id, status)))
}

/// Names the most severe of the `programs` that do not run, and counts the rest.
fn program_alarms<'a>(
    programs: impl Iterator<Item = (&'a str, &'a ChildStatus)>,
) -> Vec<AlarmReport> {
    let alarm = |(name, status): (&str, &ChildStatus)| AlarmReport {
        code: "program".to_owned(),
        severity: match status {
            ChildStatus::Quarantined { .. }
            | ChildStatus::NoNode { .. }
            | ChildStatus::Blocked { .. } => Severity::Error,
            _ => Severity::Warning,
        },
        text: format!("program {name} is not running: {status}"),
        node: None,
    };
    let mut alarms: Vec<_> =
        programs.filter(|(_, status)| does_not_run(status)).map(alarm).collect();
    alarms.sort_by_key(|alarm| alarm.severity);
    let count = alarms.len();
    alarms.truncate(PROGRAMS_NAMED_MAX + 1);
    if let Some(rest) = alarms.get_mut(PROGRAMS_NAMED_MAX) {
        rest.text = format!("{count} programs are not running; `purlin ps` lists them");
    }
    alarms
}

#[cfg(test)]
mod tests {
    use super::*;

    fn voters(all: &[&str], alive: &[&str], suspect: usize) -> Voters {
        let names = |names: &[&str]| names.iter().map(|name| name.parse().unwrap()).collect();
        Voters { all: names(all), alive: names(alive), possible: alive.len() + suspect }
    }

    #[test]
    fn a_majority_is_lost_when_too_few_voters_may_still_answer() {
        assert!(voters(&["n1", "n2", "n3"], &["n1"], 0).lack_majority(Some(true)));
        assert!(!voters(&["n1", "n2", "n3"], &["n1", "n2"], 0).lack_majority(Some(true)));
    }

    #[test]
    fn suspects_count_against_the_majority_only_without_a_leader() {
        let two_suspects = voters(&["n1", "n2", "n3"], &["n1"], 2);
        assert!(!two_suspects.lack_majority(Some(true)));
        assert!(two_suspects.lack_majority(Some(false)));
        assert!(!two_suspects.lack_majority(None));
    }

    #[test]
    fn the_no_majority_alarm_explains_the_outage() {
        let text = voters(&["n1", "n2", "n3"], &["n1"], 0).alarm_text(&["main"], true);
        assert_eq!(
            text,
            "no majority: 1 of 3 voters reachable (missing: n2, n3), so keys, locks, elections and leases \
             refuse writes until 1 more is back"
        );
    }

    #[test]
    fn warnings_about_programs_do_not_hide_an_error() {
        let interrupted =
            ChildStatus::Interrupted { node: "n1@1".parse().unwrap(), why: "x".into() };
        let unplaceable = ChildStatus::NoNode { missing: "no node in zone-2".into() };
        let programs = std::iter::repeat_n(("job", &interrupted), 9).chain([("web", &unplaceable)]);
        let alarms = program_alarms(programs);
        assert_eq!(alarms[0].text, "program web is not running: no node in zone-2");
        assert_eq!(alarms.len(), PROGRAMS_NAMED_MAX + 1);
    }

    #[test]
    fn a_filling_disk_is_a_warning_before_it_is_an_error() {
        let severity = |mib: u64| space_alarm(Path::new("/data"), mib << 20).map(|alarm| alarm.0);
        assert_eq!(
            [1_000, 100, 1].map(severity),
            [None, Some(Severity::Warning), Some(Severity::Error)]
        );
    }
}
