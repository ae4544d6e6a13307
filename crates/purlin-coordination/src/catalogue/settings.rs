//! What the autopilot is asked to do. Each value is one line that begins with its format, 1.

use std::{collections::BTreeSet, sync::atomic::Ordering, time::Duration};

use purlin_consensus::node::Replica;
use purlin_core::NodeName;
use purlin_host::{DataDir, GroupMembers};

use super::{Catalogue, MAIN, Write};
use crate::client::KvError;

/// The milliseconds after which a voter is dead, then the users' groups. [`OFF`] may precede both.
pub(crate) const AUTOPILOT_KEY: &str = "raft/catalogue/autopilot";
/// Followed by a group's name: the size, then the voters before and after the last step.
const WANTED_PREFIX: &str = "raft/catalogue/wanted/";
/// Exists on a node that has founded `main` with `raft.autopilot`. It applies while the key is absent.
pub(super) const FOUNDER_FILE: &str = "autopilot";
const FORMAT: &str = "1";
/// An operator's choice, which a founder must not replace. The last settings follow it.
const OFF: &str = "1 off";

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
    /// The default of `dead_after`. It is longer than a reboot, so that a restart moves no data.
    pub const DEAD_AFTER: Duration = Duration::from_secs(300);

    /// Returns the settings that `raft.autopilot` stands for.
    fn first() -> Self {
        Self { dead_after: Self::DEAD_AFTER, groups: BTreeSet::new() }
    }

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
        let Some(value) = self.copy().value(AUTOPILOT_KEY).map(Autopilot::decode) else {
            return self.0.founded_with_autopilot.load(Ordering::Relaxed).then(Autopilot::first);
        };
        value
    }

    /// As [`Catalogue::autopilot`]. If the autopilot is off, returns the settings that it last had.
    #[must_use]
    pub fn last_autopilot(&self) -> Option<Autopilot> {
        self.autopilot().or_else(|| {
            Autopilot::decode(&self.copy().value(AUTOPILOT_KEY)?.replacen(OFF, FORMAT, 1))
        })
    }

    /// Switches the autopilot on or off.
    ///
    /// # Errors
    /// The group `main` did not answer. It is safe to repeat.
    #[purlin_macros::compiled_once]
    pub async fn set_autopilot(&self, autopilot: Option<&Autopilot>) -> Result<(), KvError> {
        let off = || {
            self.last_autopilot()
                .map_or_else(|| OFF.to_owned(), |it| it.encode().replacen(FORMAT, OFF, 1))
        };
        let value = Some(autopilot.map_or_else(off, Autopilot::encode));
        self.write_and_refresh(vec![Write {
            key: AUTOPILOT_KEY.to_owned(),
            value,
            if_modified: None,
        }])
        .await
    }

    /// Switches the autopilot on if `raft.autopilot` says so, and this node has founded `main`.
    ///
    /// The founders first keep that in a file, and write the key only when the members change. A new cluster
    /// therefore has no key, and its first write gets revision 1, as in earlier releases.
    pub(super) async fn start_autopilot(&self, main: Option<&Replica>) -> Result<(), KvError> {
        let inner = &self.0;
        if inner.starts_autopilot.load(Ordering::Relaxed) {
            // The log of a replaced disk is added later, so it is not among the first members.
            let main = inner.raft.stored_replicas(&[MAIN.to_owned()]).remove(MAIN);
            match main.map(|it| (it.members_index, it.votes)) {
                Some((None, _)) => return Ok(()),
                Some((Some(0), true)) => {
                    DataDir::store_if_open(&inner.data, FOUNDER_FILE, format!("{FORMAT}\n")).await;
                    inner.founded_with_autopilot.store(true, Ordering::Relaxed);
                }
                _ => {}
            }
            inner.starts_autopilot.store(false, Ordering::Relaxed);
        }
        if self.autopilot().is_none() || self.copy().value(AUTOPILOT_KEY).is_some() {
            return Ok(());
        }
        let has_others = inner.rpc.cluster().view().members.len() > inner.first_voters;
        if has_others || main.is_some_and(|it| it.members_index > Some(0)) {
            self.set_first_autopilot().await?;
        }
        Ok(())
    }

    /// Switches the autopilot on, unless `main` has its key.
    pub(super) async fn set_first_autopilot(&self) -> Result<(), KvError> {
        let (key, value) = (AUTOPILOT_KEY.to_owned(), Some(Autopilot::first().encode()));
        self.write_and_refresh(vec![Write { key, value, if_modified: Some(0) }]).await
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

    /// Returns the size to which `group` grows after a recovery. It had `voters`, or was still growing.
    pub(super) fn former_size(&self, group: &str, voters: usize) -> usize {
        let wanted = self.wanted().into_iter().find(|(name, _)| name == group);
        wanted.map_or(0, |(_, it)| it.size).max(if voters == 0 {
            self.0.first_voters
        } else {
            voters
        })
    }

    /// Sets or deletes the wanted size of each group.
    ///
    /// # Errors
    /// The group `main` did not answer. It is safe to repeat.
    #[purlin_macros::compiled_once]
    pub async fn set_wanted(&self, groups: Vec<(String, Option<Wanted>)>) -> Result<(), KvError> {
        let write = |(group, wanted): (String, Option<Wanted>)| Write {
            key: wanted_key(&group),
            value: wanted.as_ref().map(Wanted::encode),
            if_modified: None,
        };
        self.write_and_refresh(groups.into_iter().map(write).collect()).await
    }
}

pub(super) fn wanted_key(group: &str) -> String {
    format!("{WANTED_PREFIX}{group}")
}
