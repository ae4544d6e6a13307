//! Merges the findings of all members into verdicts, one per fault.

use purlin_cluster::{Member, View};
use purlin_core::{NodeName, WallTime};

use crate::{Detector, Verdict, finding::Finding, gossip::Gossip, wire::Record};

/// The most verdicts of one detector, other than slow nodes. Further ones are left out.
const PER_DETECTOR_MAX: usize = 32;

/// A finding and the node that it concerns.
struct Fault<'a> {
    node: &'a NodeName,
    finding: Finding,
    lasted_ms: u64,
}

/// Returns the verdicts, ordered by detector.
pub(crate) fn derive(wall: WallTime, view: &View, gossip: &Gossip) -> Vec<Verdict> {
    let is_serving =
        |name: &NodeName| view.get(name).is_some_and(|it| it.is_reachable() && !it.meta.draining);
    let records: Vec<_> = gossip
        .valid()
        .filter(|it| !it.findings.is_empty() && is_serving(&it.origin.name))
        .collect();
    let with = |detector| -> Vec<&NodeName> {
        let has = |record: &&&Record| record.findings.iter().any(|it| it.detector == detector);
        records.iter().filter(has).map(|record| &record.origin.name).collect()
    };
    let (slow, overloaded) = (with(Detector::SlowNode), with(Detector::MetastableOverload));
    // A verdict that names the cause replaces those that name its effects.
    let is_reported = |detector, origin: &NodeName, node: &NodeName| match detector {
        Detector::GrayFailure => {
            view.get(node).is_some_and(Member::is_placeable)
                && !(slow.contains(&origin) || slow.contains(&node) || overloaded.contains(&node))
        }
        Detector::MetastableOverload => !slow.contains(&node),
        _ => true,
    };
    let serving = view.members.iter().filter(|it| it.is_reachable() && !it.meta.draining).count();
    let mut verdicts = Vec::new();
    for &detector in Detector::ALL {
        let minority = serving.saturating_sub(1) / 2;
        let limit = if detector == Detector::SlowNode { minority } else { PER_DETECTOR_MAX };
        let mut faults = Vec::new();
        for record in &records {
            for finding in record.findings.iter().filter(|it| it.detector == detector) {
                let fault = Fault::new(record, finding);
                if is_reported(detector, &record.origin.name, fault.node) {
                    fault.add_to(&mut faults);
                    faults.truncate(limit);
                }
            }
        }
        verdicts.extend(faults.into_iter().map(|fault| fault.verdict(wall)));
    }
    verdicts
}

/// Whether two verdicts describe one fault, perhaps with different numbers.
pub(crate) fn is_same_fault(one: &Verdict, other: &Verdict) -> bool {
    (one.id, &one.subject) == (other.id, &other.subject)
        && (one.id == Detector::RepeatedElections || one.nodes.first() == other.nodes.first())
}

impl<'a> Fault<'a> {
    fn new(record: &'a Record, finding: &'a Finding) -> Self {
        let node = match (finding.detector, finding.peers.first()) {
            (Detector::GrayFailure | Detector::RepeatedElections, Some(peer)) => peer,
            _ => &record.origin.name,
        };
        let lasted_ms =
            record.written_ms.saturating_sub(finding.since_ms).saturating_add(record.age_ms);
        Self { node, finding: finding.clone().about(&finding.subject), lasted_ms }
    }

    /// Adds up the callers of one node. For one group, keeps the member with the most elections.
    fn add_to(self, faults: &mut Vec<Self>) {
        let is_election = self.finding.detector == Detector::RepeatedElections;
        let same = faults.iter_mut().find(|other| {
            (is_election || other.node == self.node)
                && other.finding.subject == self.finding.subject
        });
        match same {
            None => faults.push(self),
            Some(other) if self.finding.detector == Detector::GrayFailure => {
                other.lasted_ms = other.lasted_ms.max(self.lasted_ms);
                for (sum, value) in other.finding.values.iter_mut().zip(self.finding.values) {
                    *sum = sum.saturating_add(value);
                }
            }
            Some(other) if self.finding.values > other.finding.values => *other = self,
            Some(_) => {}
        }
    }

    fn verdict(self, wall: WallTime) -> Verdict {
        let peers = self.finding.peers.iter().filter(|peer| *peer != self.node);
        Verdict {
            id: self.finding.detector,
            nodes: [self.node].into_iter().chain(peers).map(ToString::to_string).collect(),
            since_ms: wall.as_millis().saturating_sub(self.lasted_ms),
            numbers: self.finding.measurements(),
            text: self.finding.text(self.node),
            subject: self.finding.subject,
        }
    }
}
