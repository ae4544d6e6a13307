//! Keeps a node that has just started unready while a group is about to give it a vote.
//!
//! After a recovery or a removal, groups have too few voters. If a new node is ready at once,
//! a script replaces the only node that has the data. A node that has been ready is not affected,
//! unless the recovery has excluded its logs, or has brought back a group whose log it lacks.

use std::time::Duration;

use purlin_host::GroupMembers;
use purlin_net::policy::Action;
use tokio::time::Instant;

use super::{Catalogue, MAIN, record::Record};

/// A node stops waiting if none of its groups has been adding a member for this long. They may have no
/// majority, or their moves may be switched off.
const STALLED_AFTER: Duration = Duration::from_secs(30);
const CONFIRM_WITHIN: Duration = Duration::from_millis(300);

/// The groups whose vote this node waits for, each with the position of its record, and the time of their
/// last progress.
#[derive(Debug, Default)]
pub(super) struct Growth(Option<(Positions, Instant)>);

type Positions = Vec<(String, Option<(u32, u64)>)>;

impl Catalogue {
    /// Lists the groups whose vote this node waits for. The records of `outdated` still list its lost log.
    pub(super) async fn expected_votes(
        &self,
        growth: &mut Growth,
        outdated: Vec<String>,
        is_starting: bool,
    ) -> Vec<String> {
        let (copy, mut groups) = (self.copy(), self.growing_groups(is_starting));
        groups.extend(outdated);
        let position =
            |group: &String| (group.clone(), copy.groups.get(group).map(|it| it.position));
        let positions = Vec::from_iter(groups.iter().map(position));
        let is_copying = match self.first_move(&groups) {
            Some(group) => self.0.raft.confirm_majority(group, CONFIRM_WITHIN).await.is_ok(),
            None => false,
        };
        let earlier = growth.0.take().filter(|(before, _)| *before == positions && !is_copying);
        let (_, since) = growth.0.insert(earlier.unwrap_or_else(|| (positions, Instant::now())));
        if since.elapsed() < STALLED_AFTER { groups } else { Vec::new() }
    }

    /// Lists the groups that lack a voter which this node can be. A program that is starting may still open its own.
    fn growing_groups(&self, is_starting: bool) -> Vec<String> {
        let (me, raft, copy, wanted) = (&self.0.me, &self.0.raft, self.copy(), self.wanted());
        if !self.0.rpc.rpc().authorizer().allows(me, Action::Vote) {
            return Vec::new();
        }
        let main = raft.stored_replicas(&[MAIN.to_owned()]).remove(MAIN).unwrap_or_default();
        let is_growing = |group: &str| {
            wanted.iter().any(|(name, it)| name == group && it.step[0].len() < it.size)
        };
        let is_expected = |group: &str, record: &Record| match self.owner(group) {
            Some(GroupMembers::Main) => main.votes && self.open_group(group),
            Some(GroupMembers::Balancer) => {
                let table = self.shard_table().filter(|it| it.is_host());
                let size = table.and_then(|it| it.wanted_size(group));
                size.is_some_and(|size| record.voters.len() < size)
            }
            _ => is_growing(group) && (is_starting || raft.is_open(group)),
        };
        let lacking = copy.groups.iter().filter(|(_, it)| !it.voters.contains_key(me));
        let others = lacking.filter(|(group, it)| is_expected(group, it)).map(|it| it.0.clone());
        let has_vote = main.votes && main.voters.len() == 1 && main.members_index.is_some();
        (!has_vote && is_growing(MAIN)).then(|| MAIN.to_owned()).into_iter().chain(others).collect()
    }

    /// Returns the first of `groups` that is adding a member, which may be another node.
    fn first_move<'a>(&self, groups: &'a [String]) -> Option<&'a String> {
        let (copy, wanted) = (self.copy(), self.wanted());
        // An operator's learners of `main` stay learners in the groups that follow it.
        let lasting = self.0.raft.status_of(MAIN).map(|it| it.learners).unwrap_or_default();
        groups.iter().find(|group| match self.has_own_members(group) {
            true => wanted.iter().any(|(name, it)| name == *group && it.step[0] != it.step[1]),
            false => copy.groups.get(*group).is_some_and(|it| !it.learners.is_subset(&lasting)),
        })
    }
}
