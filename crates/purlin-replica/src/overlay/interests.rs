//! Spreads the interests of the members, and chooses a replica's links from them.
//!
//! A replica forwards only the keys that it keeps. So the members that keep a key form rings of
//! their own. A member without a record is assumed to keep every key, and a cluster of full
//! replicas exchanges no records. If that is wrong, the first heartbeat on the link corrects it.

use std::collections::{BTreeMap, BTreeSet};

use purlin_core::{NodeId, hlc::NodeTag};
use purlin_ring::hash::mix;
use serde::{Deserialize, Serialize};

use super::{Member, Overlay, Step, message::Body};
use crate::{interest::Interest, sync::Sync};

/// About how many bytes of records one message carries.
const MESSAGE_BYTES: usize = 256 << 10;

/// The keys that one member keeps, and those that it wants to continue keeping.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MemberInterest {
    member: NodeTag,
    version: u32,
    keeps: Interest,
    wants: Interest,
}

/// At most one record for each eligible member and for this node.
#[derive(Debug, Default)]
pub(super) struct Interests {
    records: BTreeMap<NodeTag, MemberInterest>,
    /// The hash of the members and versions in `records`.
    pub(super) digest: u64,
    /// The version of this replica's interest at the last step.
    own_version: u32,
    all: Interest,
}

impl Interests {
    pub(super) fn keeps(&self, member: NodeTag) -> &Interest {
        self.records.get(&member).map_or(&self.all, |record| &record.keeps)
    }

    fn wants(&self, member: NodeTag) -> &Interest {
        self.records.get(&member).map_or(&self.all, |record| &record.wants)
    }

    pub(super) fn retain(&mut self, me: NodeTag, eligible: &BTreeMap<NodeTag, usize>) {
        self.records.retain(|member, _| *member == me || eligible.contains_key(member));
        self.update_digest();
    }

    fn update_digest(&mut self) {
        let hash = |record: &MemberInterest| mix(mix(record.member.0) ^ u64::from(record.version));
        self.digest = self.records.values().map(hash).fold(0, u64::wrapping_add);
    }
}

impl Overlay {
    /// Returns the members that this replica needs links to, among those that `includes` accepts.
    pub(super) fn choose(
        &self,
        sync: &Sync,
        includes: impl Fn(&NodeId) -> bool,
    ) -> BTreeSet<NodeId> {
        let mut groups: BTreeMap<(&Interest, &Interest), Vec<&Member>> = BTreeMap::new();
        for (&tag, &at) in self.eligible.iter().filter(|(_, at)| includes(&self.members[**at].id)) {
            let interest = (self.interests.keeps(tag), self.interests.wants(tag));
            groups.entry(interest).or_default().push(&self.members[at]);
        }
        let own = self.members.iter().find(|member| member.id == self.me);
        let me = (&self.me.name, own.and_then(|own| own.zone.as_deref()));
        let mut names = BTreeSet::new();
        let mut add = |members: &[&Member]| {
            let members = members.iter().map(|it| (&it.id.name, it.zone.as_deref()));
            names.extend(self.topology.neighbours(me, members));
        };
        for ring in rings(sync.interest(), &Vec::from_iter(groups.keys().copied())) {
            let included = groups.values().zip(ring).filter(|(_, is_included)| *is_included);
            let mut members: Vec<&Member> = included.flat_map(|(all, _)| all).copied().collect();
            add(&members);
            if members.iter().any(|member| !member.is_expected) {
                // Finding a few replicas among many members by their answers takes minutes.
                add(&Vec::from_iter(members.iter().copied().filter(|member| member.is_expected)));
            }
            if own.is_some_and(|own| own.is_draining) {
                // The last writes must reach a member that stays, also if all neighbours leave.
                members.retain(|member| !member.is_draining);
                add(&members);
            }
        }
        let ids = groups.values().flatten().map(|member| &member.id);
        ids.filter(|id| names.contains(&id.name)).cloned().collect()
    }

    /// Spreads this replica's interest if it has changed.
    pub(super) fn publish_interest(&mut self, step: &mut Step<'_>) {
        let version = step.sync.interest_version();
        if std::mem::replace(&mut self.interests.own_version, version) == version {
            return;
        }
        let (member, (keeps, wants)) = (NodeTag::of(&self.me), step.sync.interest());
        if wants.is_all() && !self.interests.records.contains_key(&member) {
            return;
        }
        let record = MemberInterest { member, version, keeps: keeps.clone(), wants: wants.clone() };
        // Comparisons so far did not cover added keys.
        self.completeness.retain(step.now, &BTreeMap::new());
        self.apply_interests(step, None, vec![record]);
    }

    pub(super) fn handle_interests(
        &mut self,
        step: &mut Step<'_>,
        from: &NodeId,
        mut records: Vec<MemberInterest>,
    ) {
        records.retain(|record| {
            let known = self.interests.records.get(&record.member);
            self.eligible.contains_key(&record.member)
                && known.is_none_or(|known| known.version < record.version)
        });
        if !records.is_empty() {
            self.apply_interests(step, Some(from), records);
        }
    }

    fn apply_interests(
        &mut self,
        step: &mut Step<'_>,
        from: Option<&NodeId>,
        records: Vec<MemberInterest>,
    ) {
        for node in self.confirmed_links().filter(|node| Some(*node) != from) {
            step.send(node, Body::Interests(records.clone()));
        }
        self.interests.records.extend(records.into_iter().map(|record| (record.member, record)));
        self.interests.update_digest();
        self.must_choose = true;
    }

    /// Sends all records to `to`.
    pub(super) fn send_interests(&self, step: &mut Step<'_>, to: &NodeId) {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        let mut records = self.interests.records.values().peekable();
        while let Some(record) = records.next() {
            let prefixes = record.keeps.iter().chain(record.wants.iter());
            bytes += 16 + prefixes.map(|prefix| prefix.len() + 2).sum::<usize>();
            batch.push(record.clone());
            if bytes >= MESSAGE_BYTES || records.peek().is_none() {
                step.send(to, Body::Interests(std::mem::take(&mut batch)));
                bytes = 0;
            }
        }
    }
}

/// Returns the distinct sets of members with which a replica forms rings. Each set has one flag for
/// each of `groups`. An interest is a pair of the kept and the wanted keys.
fn rings(
    (keeps, wants): (&Interest, &Interest),
    groups: &[(&Interest, &Interest)],
) -> BTreeSet<Vec<bool>> {
    // Interests and tallies travel on the rings of all members.
    let mut rings = BTreeSet::from([vec![true; groups.len()]]);
    let shared: Vec<Interest> = groups.iter().map(|(it, _)| it.intersection(keeps)).collect();
    for prefix in shared.iter().flat_map(Interest::iter).collect::<BTreeSet<_>>() {
        rings.insert(groups.iter().map(|(theirs, _)| theirs.covers(prefix)).collect());
    }
    // Only a member with all of this replica's keys can supply its causal context, or take over the
    // keys that it wants to drop.
    let has_all = |(theirs, wanted): &(&Interest, &Interest)| {
        keeps.is_within(theirs) && keeps.is_within(&wanted.union(wants))
    };
    rings.insert(groups.iter().map(has_all).collect());
    rings
}
