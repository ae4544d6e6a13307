//! What the autopilot is asked to do. Each value is one line that begins with its format, 1.

use std::{collections::BTreeSet, time::Duration};

use purlin_core::NodeName;
use purlin_host::GroupMembers;

use super::{Catalogue, Write};
use crate::client::KvError;

/// Exists while the autopilot is on: the milliseconds after which a voter is dead, then the users' groups.
const AUTOPILOT_KEY: &str = "raft/catalogue/autopilot";
/// Followed by a group's name: the size, then the voters before and after the last step.
const WANTED_PREFIX: &str = "raft/catalogue/wanted/";
const FORMAT: &str = "1";

/// The settings of an autopilot that is on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Autopilot {
    /// How long a voter is down before it is replaced.
    pub dead_after: Duration,
    /// The users' groups that it manages too.
    pub groups: BTreeSet<String>,
}

/// The size that the planner gives a group, for as long as no other change of its voters intervenes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wanted {
    /// The number of voters.
    pub size: usize,
    /// The voters before and after the planner's last step. Other voters are an operator's choice.
    pub step: [BTreeSet<NodeName>; 2],
}

impl Wanted {
    /// Asks for `size` voters in a group that has `voters` now.
    #[must_use]
    pub fn growing(size: usize, voters: BTreeSet<NodeName>) -> Self {
        Self { size, step: [voters.clone(), voters] }
    }

    pub(super) fn decode(text: &str) -> Option<Self> {
        let [FORMAT, size, before, after] = Vec::from_iter(text.split(' '))[..] else {
            return None;
        };
        let names = |list: &str| {
            list.split(',').map(|it| NodeName::recorded(it).ok()).collect::<Option<_>>()
        };
        Some(Self { size: size.parse().ok()?, step: [names(before)?, names(after)?] })
    }

    pub(super) fn encode(&self) -> String {
        let [before, after] = self
            .step
            .each_ref()
            .map(|it| Vec::from_iter(it.iter().map(NodeName::as_str)).join(","));
        format!("{FORMAT} {} {before} {after}", self.size)
    }
}

impl Autopilot {
    pub(super) fn decode(text: &str) -> Option<Self> {
        let mut words = text.split(' ');
        words.next().filter(|format| *format == FORMAT)?;
        let dead_after = Duration::from_millis(words.next()?.parse().ok()?);
        Some(Self { dead_after, groups: words.map(str::to_owned).collect() })
    }

    pub(super) fn encode(&self) -> String {
        let head = [FORMAT.to_owned(), self.dead_after.as_millis().to_string()];
        Vec::from_iter(head.into_iter().chain(self.groups.iter().cloned())).join(" ")
    }
}

impl Catalogue {
    /// Brings this node's copy up to date.
    ///
    /// # Errors
    /// The group `main` did not answer.
    pub async fn read_now(&self) -> Result<(), KvError> {
        self.refresh(false).await
    }

    /// Returns the autopilot's settings from this node's copy, or `None` if it is off.
    #[must_use]
    pub fn autopilot(&self) -> Option<Autopilot> {
        Autopilot::decode(self.copy().value(AUTOPILOT_KEY)?)
    }

    /// Switches the autopilot on or off.
    ///
    /// # Errors
    /// The group `main` did not answer. It is safe to repeat.
    #[purlin_macros::compiled_once]
    pub async fn set_autopilot(&self, autopilot: Option<&Autopilot>) -> Result<(), KvError> {
        let (key, value) = (AUTOPILOT_KEY.to_owned(), autopilot.map(Autopilot::encode));
        self.write_and_refresh(vec![Write { key, value, if_modified: None }]).await
    }

    /// Whether `group` neither follows `main` nor is a shard.
    #[must_use]
    pub fn has_own_members(&self, group: &str) -> bool {
        matches!(self.owner(group), None | Some(GroupMembers::Operator))
    }

    /// Lists the groups that have a wanted size, from this node's copy.
    #[must_use]
    pub fn wanted(&self) -> Vec<(String, Wanted)> {
        let copy = self.copy();
        let entries = copy.entries.range(WANTED_PREFIX.to_owned()..);
        let entries =
            entries.map_while(|(key, (_, value))| Some((key.strip_prefix(WANTED_PREFIX)?, value)));
        entries
            .filter_map(|(group, value)| Some((group.to_owned(), Wanted::decode(value)?)))
            .collect()
    }

    /// Sets or deletes the wanted size of each group.
    ///
    /// # Errors
    /// The group `main` did not answer. It is safe to repeat.
    #[purlin_macros::compiled_once]
    pub async fn set_wanted(&self, groups: Vec<(String, Option<Wanted>)>) -> Result<(), KvError> {
        let write = |(group, wanted): (String, Option<Wanted>)| Write {
            key: format!("{WANTED_PREFIX}{group}"),
            value: wanted.as_ref().map(Wanted::encode),
            if_modified: None,
        };
        self.write_and_refresh(groups.into_iter().map(write).collect()).await
    }
}
