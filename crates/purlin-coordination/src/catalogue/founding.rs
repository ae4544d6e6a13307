//! Keeps a group from starting empty a second time, and raises its counters after a recovery.
//!
//! | group | it is founded only if |
//! |---|---|
//! | `main` | no reachable node has a copy of the catalogue, the cluster's history or `raft.founded` |
//! | any other | `main` has recorded its blank logs, and had no record with other logs |
//!
//! First voters that reach no copy cannot tell a loss from a first start, and found `main` again.
//! `second_founding` stops them.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use purlin_consensus::{Hosted, Machine, Raft, hosted::Request, node::Registrar};
use purlin_core::NodeName;
use purlin_host::{Alarm, BoxFuture, GroupMembers};

use super::{
    ANNOUNCED_KEY, Catalogue, Inner, MAIN, RECOVERED_KEY, RECOVERIES_KEY, VERSION_KEY, Wanted,
    Write,
    copy::{Entries, LocalCopy},
    plan::Names,
    put,
    record::{self, Record},
    second_founding::SET_ASIDE,
    settings::wanted_key,
};
use crate::{
    Coordination,
    client::{FOUNDERS_PREFIX, KvError},
    machine::{Command, Txn, advance::Advance, shard::Control},
};

/// The numbers that each sequence skips after a recovery, as after a restore.
const SEQUENCE_GAP: u64 = 1_000_000;
/// Only a jump to the time takes the revision of `main` this far.
const RAISED_REVISION_MIN: u64 = 1 << 50;
const READ_WITHIN: Duration = Duration::from_secs(1);

/// Encodes the requests that raise a machine's counters above the given number.
pub(super) type Raise = Box<dyn Fn(u64) -> Vec<Bytes> + Send>;

/// Encodes `commands`, after the upgrade to the version that they need.
fn requests<M: Machine>(commands: &[M::Command]) -> Vec<Bytes> {
    let upgrade = commands.iter().map(M::since).max().map(|to| Request::Upgrade { to });
    let commands = commands.iter().map(|command| Hosted::<M>::request(command, None));
    upgrade.into_iter().chain(commands).map(|request| request.encode()).collect()
}

/// The catalogue owns the Raft service, so a strong reference would be a cycle.
pub(super) struct Hooks(pub(super) Weak<Inner>, pub(super) purlin_host::restoring::Restoring);

impl Registrar for Hooks {
    fn command_refusal(&self, group: &str) -> Option<String> {
        self.1.refusal(|pending| {
            let is_own = |inner| group != MAIN && Catalogue(inner).owner(group).is_none();
            pending.has(&crate::backup::part_of(group)) && self.0.upgrade().is_some_and(is_own)
        })
    }

    fn key_refusal(&self, group: &str) -> Option<String> {
        self.1.refusal(|pending| group == MAIN && pending.has("keys"))
    }

    fn record_founding(
        &self,
        group: &str,
        logs: &BTreeMap<NodeName, u64>,
    ) -> BoxFuture<'static, bool> {
        let (catalogue, group, logs) =
            (self.0.upgrade().map(Catalogue), group.to_owned(), logs.clone());
        Box::pin(async move {
            let Some(catalogue) = catalogue else { return false };
            if group == MAIN {
                return catalogue.may_found_main().await;
            }
            catalogue.record_founding(&group, logs).await.unwrap_or_else(|error| {
                tracing::debug!(group, %error, "cannot record a new group; retrying");
                false
            })
        })
    }

    fn may_omit_founders(&self, group: &str) -> bool {
        self.0.upgrade().is_some_and(|inner| Catalogue(inner).may_omit_founders(group))
    }

    fn stop_refusal<'a>(
        &'a self,
        group: &'a str,
        voters: &'a Names,
        replaced: &'a Names,
        within: Duration,
    ) -> BoxFuture<'a, Option<String>> {
        Box::pin(async move {
            Catalogue(self.0.upgrade()?).stop_refusal(group, voters, replaced, within).await
        })
    }

    fn voters_refusal<'a>(
        &'a self,
        group: &'a str,
        voters: &'a Names,
        replaced: Option<&'a Names>,
        within: Duration,
    ) -> BoxFuture<'a, Option<String>> {
        Box::pin(async move {
            Catalogue(self.0.upgrade()?).voters_refusal(group, voters, replaced, within).await
        })
    }

    fn leader_refusal<'a>(
        &'a self,
        group: &'a str,
        voters: &'a Names,
        node: &'a NodeName,
    ) -> BoxFuture<'a, Option<String>> {
        Box::pin(
            async move { Catalogue(self.0.upgrade()?).leader_refusal(group, voters, node).await },
        )
    }

    fn disk_hangs(&self) -> bool {
        let data = self.0.upgrade().and_then(|inner| inner.data.upgrade());
        data.is_some_and(|data| data.hang_alarm().is_some())
    }

    fn before_recovery<'a>(&'a self, group: &'a str) -> BoxFuture<'a, Option<String>> {
        Box::pin(async move {
            let catalogue = Catalogue(self.0.upgrade()?);
            let is_one_of_all = catalogue.0.is_recovering.load(Ordering::Relaxed);
            // An operator may recover a single shard while `main` is down.
            if let Some(table) = catalogue.shard_table()
                && let Err(why) = table.confirm_shard(group).await
                && is_one_of_all
            {
                return Some(format!("a shard is recovered only while main works: {why}"));
            }
            // `purlin recover` makes one announcement for all groups.
            if !is_one_of_all {
                catalogue.announce_recovery().await;
            }
            None
        })
    }

    fn recorded_epoch(&self, group: &str) -> u32 {
        let Some(catalogue) = self.0.upgrade().map(Catalogue) else { return 0 };
        let copy = catalogue.copy();
        let of_main = copy.value(RECOVERIES_KEY).filter(|_| group == MAIN).and_then(Record::decode);
        let record = of_main.as_ref().or_else(|| copy.groups.get(group));
        let is_recovered = |it: &&Record| it.position.0 > 0 && !it.is_foreign(&catalogue.history());
        record.filter(is_recovered).map_or(0, |it| it.position.0)
    }

    fn recovery_of_main(&self) -> u64 {
        self.0.upgrade().map_or(0, |inner| Catalogue(inner).recovery_of_main())
    }

    fn is_unlisted_shard(&self, group: &str) -> bool {
        let table = self.0.upgrade().and_then(|inner| Catalogue(inner).shard_table());
        group.starts_with(Raft::PLACED_PREFIX) && table.is_some_and(|it| !it.may_have(group))
    }

    /// Tokens and revisions grow more slowly than the time in microseconds, so that time is above all
    /// that the lost logs have issued. It stays below 2^53 until the year 2255.
    fn after_recovery(&self, group: &str, machine: &str, epoch: u32, floor: u64) -> Vec<Bytes> {
        let Some(inner) = self.0.upgrade() else { return Vec::new() };
        if machine != Coordination::NAME {
            return inner.raises.lock().get(machine).map(|raise| raise(floor)).unwrap_or_default();
        }
        let then = vec![put(RECOVERED_KEY, &floor.to_string())];
        let mark = Command::Txn { txn: Txn { then, ..Txn::default() } };
        let announced = inner.raft.last_recovery().load(Ordering::Relaxed).to_string();
        let mut then = vec![put(VERSION_KEY, ""), put(ANNOUNCED_KEY, &announced)];
        let catalogue = Catalogue(Arc::clone(&inner));
        // Without a history, a cluster that restores this key from a backup of 0.1.2 would trust it.
        if let Some(&history) = catalogue.history().first().filter(|_| group == MAIN) {
            then.push(put(
                RECOVERIES_KEY,
                &Record { history, position: (epoch, 0), ..Record::default() }.encode(),
            ));
        }
        // A crash right after the recovery must not leave the group with one voter.
        if group == MAIN && inner.is_recovering.load(Ordering::Relaxed) {
            let own = inner.raft.stored_replicas(&[MAIN.to_owned()]).remove(MAIN);
            let voters = own.and_then(|it| it.voters.last().map(Vec::len)).unwrap_or(0);
            let size = catalogue.former_size(MAIN, voters);
            let wanted = Wanted::growing(size, [inner.me.clone()].into());
            then.push(put(&wanted_key(MAIN), &wanted.encode()));
        }
        let announce = Command::Txn { txn: Txn { then, ..Txn::default() } };
        let (token, revision) = (Advance::Token(floor).encode(), Advance::Revision(floor).encode());
        let mut commands = match group {
            MAIN => vec![token, mark, revision, announce],
            _ if group.starts_with(Raft::PLACED_PREFIX) => {
                vec![Control::Recovered.command(), token, revision]
            }
            _ => vec![token, revision],
        };
        let skip = |(sequence, _)| Command::Next { sequence, count: SEQUENCE_GAP };
        let skips = |it: &Coordination| Vec::from_iter(it.sequences().map(skip));
        let state = inner.raft.opened::<Coordination>(group).and_then(|it| it.stale(skips).ok());
        commands.extend(state.into_iter().flat_map(|it| it.value));
        requests::<Coordination>(&commands)
    }
}

impl Catalogue {
    /// Makes each recovered group with the machine `M` first apply the commands that `raise` returns. Its
    /// argument is the Unix time in microseconds. They must keep the machine's tokens and ids from repeating.
    pub fn raise_after_recovery<M: Machine>(&self, raise: fn(u64) -> Vec<M::Command>) {
        let encode = move |floor| requests::<M>(&raise(floor));
        self.0.raises.lock().insert(M::NAME, Box::new(encode));
    }

    /// Returns about the Unix time in microseconds of the last recovery or restore of `main`. Either may have
    /// lost a whole store, so an empty one must count from there.
    #[purlin_macros::compiled_once]
    pub async fn last_loss(&self) -> Option<u64> {
        let revision = match tokio::time::timeout(READ_WITHIN, self.kv().get(VERSION_KEY)).await {
            Ok(Ok(read)) => read.revision,
            _ => self.copy().modified(VERSION_KEY),
        };
        (revision >= RAISED_REVISION_MIN).then_some(revision)
    }

    async fn may_found_main(&self) -> bool {
        let is_lost = Box::pin(self.survey_of(None, vec![MAIN.to_owned()])).await.has_copy;
        if is_lost && !self.0.has_refused_main.swap(true, Ordering::Relaxed) {
            tracing::error!(
                "the group main existed, and its first voters have no log of it: it is not founded again"
            );
        }
        !is_lost
    }

    /// Stores an empty copy of the catalogue if another node has one. An empty voter cannot read `main`
    /// without a majority, and the file records that `main` existed, even if the other node loses its disk.
    pub(super) async fn remember_main(&self) {
        if Box::pin(self.survey_of(None, vec![MAIN.to_owned()])).await.has_copy {
            let _turn = self.0.refreshing.lock().await;
            if !self.copy().exists {
                self.replace_copy(LocalCopy::new(Entries::new(), &[])).await;
            }
        }
    }

    /// Only a group that follows `main` gets the omitted voters later. It must have been created while this node
    /// ran, because release 0.1.2 wrote no records: an omitted founder could have the last log of an older group.
    fn may_omit_founders(&self, group: &str) -> bool {
        let is_new = || {
            let founders = self.kv().get_stale(&format!("{FOUNDERS_PREFIX}{group}")).ok()?.entry?;
            Some(founders.modified > *self.0.first_revision.get()?)
        };
        self.owner(group) == Some(GroupMembers::Main)
            && match self.copy().groups.get(group) {
                Some(record) => record.first_voter() == Some(&self.0.me),
                None => is_new() == Some(true),
            }
    }

    async fn record_founding(
        &self,
        group: &str,
        logs: BTreeMap<NodeName, u64>,
    ) -> Result<bool, KvError> {
        let (key, history) = (record::key(group), self.history());
        // Shards get new names after a recovery.
        let may_be_lost = self.last_recovery() > 0 && !group.starts_with(Raft::PLACED_PREFIX);
        if may_be_lost && !self.write_back(Some(group)).await {
            return Ok(false);
        }
        let entry = self.kv().get(&key).await?.entry;
        if let Some(entry) = &entry {
            let Some(known) = Record::decode(&String::from_utf8_lossy(&entry.value)) else {
                return Ok(false);
            };
            // If a majority of the recorded logs is still blank, the group has committed nothing.
            let is_blank = known.has_majority(|name, log| logs.get(name) == Some(&log));
            // Another founder may be about to initialize the group with the recorded logs.
            let has_rival = self.owner(group) == Some(GroupMembers::Main)
                && known.first_voter() != Some(&self.0.me);
            if !known.is_foreign(&history) && (!is_blank || has_rival) {
                return Ok(false);
            }
        }
        let record = Record {
            history: history.first().copied().unwrap_or(0),
            voters: logs,
            ..Record::default()
        };
        let if_modified = Some(entry.map_or(0, |entry| entry.modified));
        self.write(vec![Write { key, value: Some(record.encode()), if_modified }]).await
    }

    pub(super) fn founding_alarm(&self) -> Option<Alarm> {
        if self.0.is_set_aside.load(Ordering::Relaxed) {
            return Some(Alarm::error("other_history", SET_ASIDE));
        }
        let is_blank =
            || self.0.raft.stored_replicas(&[MAIN.to_owned()]).values().all(|it| it.last.is_none());
        let text = "group main existed, and its first voters have lost their logs: start a node that has \
                    one, or see `purlin recover`";
        (self.0.has_refused_main.load(Ordering::Relaxed) && is_blank())
            .then(|| Alarm::error("group_lost", text))
    }
}
