//! Keeps this node's copy equal to the catalogue, and the records of its groups equal to their logs.

use std::{
    borrow::Cow,
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use purlin_consensus::{Group, node::Replica};
use purlin_host::DataDir;
use purlin_net::policy::{Action, BuiltIn};
use tokio::time::sleep;

use super::{
    ANNOUNCED_KEY, Catalogue, ESTABLISHED_KEY, MAIN, PREFIX, VERSION_KEY, Write,
    copy::{self, Entries, LocalCopy},
    marks,
    record::{self, Record},
    votes::VoteChecks,
};
use crate::{
    Coordination,
    client::{FOUNDERS_PREFIX, KvError},
    machine::limits,
};

/// The pause between two rounds while a vote is not restored, and otherwise.
const BUSY_PAUSE: Duration = Duration::from_millis(100);
const IDLE_PAUSE: Duration = Duration::from_secs(1);
/// The rounds for which a follower leaves a record to its leader, which may run an earlier release.
const FOLLOWER_ROUNDS: u32 = 3;
/// A member of `main` asks the leader in one of this many rounds, because its removal is not announced.
const LINEARIZABLE_EVERY: u32 = 10;
/// For this long after a recovery, a node without a log reads the catalogue in each round.
const FOLLOWS_RECOVERY_MS: u64 = 120_000;
const CONFIRM_WITHIN: Duration = Duration::from_millis(300);

impl Catalogue {
    /// Never returns. A node without a log reads the catalogue at its start, and then only to get a record that it lacks,
    /// or after a recovery.
    pub(super) async fn keep(&self, main: &Group<Coordination>) {
        let (mut checks, mut stale_rounds) = (VoteChecks::default(), BTreeMap::new());
        let mut was_read = false;
        for round in (0..LINEARIZABLE_EVERY).cycle() {
            if round == 0 && self.0.is_copy_unsaved.load(Ordering::Relaxed) {
                self.save_again().await;
            }
            let (mut copy, mut replicas) = (self.copy(), self.0.raft.replicas());
            let expects_votes = !self.0.votes.borrow().expected.is_empty();
            if !was_read
                || expects_votes
                || !replicas.is_empty()
                || self.lists_this_node()
                || self.lacks_used_record()
                || self.follows_recovery(round)
            {
                // A member needs no majority to see a change, once it has caught up.
                let is_member =
                    main.is_member() && replicas.get(MAIN).is_some_and(|it| !it.is_excluded);
                match Box::pin(self.refresh(was_read && is_member && round > 0)).await {
                    Ok(()) => was_read = true,
                    Err(error) => tracing::debug!(%error, "cannot read the catalogue; retrying"),
                }
            }
            if was_read {
                if !Arc::ptr_eq(&copy, &self.copy()) {
                    // The new copy may have stopped a replaced log, which must not write its record.
                    (copy, replicas) = (self.copy(), self.0.raft.replicas());
                }
                let mut writes =
                    Box::pin(self.outdated_records(&copy, &replicas, &mut stale_rounds)).await;
                writes.extend(self.unrecorded_times().into_iter().filter(|_| !replicas.is_empty()));
                let written = Box::pin(self.write_and_refresh(writes)).await;
                if let Err(error) =
                    written.and(Box::pin(self.start_autopilot(replicas.get(MAIN))).await)
                {
                    tracing::debug!(%error, "cannot write to the catalogue; retrying");
                }
                Box::pin(self.check_votes(&mut checks, &replicas)).await;
            }
            let is_busy = self.may_use_main() && !self.0.votes.borrow().is_settled();
            sleep(if is_busy { BUSY_PAUSE } else { IDLE_PAUSE }).await;
        }
    }

    /// Requests name the recorded epoch of their group, so the copy must stay current after a recovery.
    fn follows_recovery(&self, round: u32) -> bool {
        let (at, now) = (self.last_recovery(), self.0.rpc.clock().wall().as_millis());
        at > 0 && (round == 0 || at.abs_diff(now) < FOLLOWS_RECOVERY_MS)
    }

    fn lacks_used_record(&self) -> bool {
        self.0.raft.names().iter().any(|group| self.uses(group) && !self.has_record(group))
    }

    pub(super) fn may_use_main(&self) -> bool {
        self.0.rpc.rpc().authorizer().allows(&self.0.me, Action::Use(BuiltIn::Coordination))
    }

    /// Reads the catalogue if it has changed. What a recovery has lost is written back first.
    #[purlin_macros::compiled_once]
    pub(super) async fn refresh(&self, may_be_stale: bool) -> Result<(), KvError> {
        let version = match may_be_stale {
            true => self.kv().get_stale(VERSION_KEY)?,
            false => self.kv().get(VERSION_KEY).await?,
        };
        self.0.first_revision.get_or_init(|| version.revision);
        // `main` has answered, so it is not lost, even if this node gets no log of it.
        self.0.has_refused_main.fetch_and(may_be_stale, Ordering::Relaxed);
        let _turn = self.0.refreshing.lock().await;
        let (version, old) = (version.entry.map_or(0, |it| it.modified), self.copy());
        if old.exists && old.modified(VERSION_KEY) == version {
            return Ok(());
        }
        loop {
            let new = self.read(version).await?;
            let missing = old.missing_from(&new);
            if missing.is_empty() {
                Box::pin(self.exclude_replaced(&old, &new)).await;
                self.replace_copy(new).await;
                return Ok(());
            }
            tracing::warn!(
                keys = missing.len(),
                "writing back what a recovery has lost from the catalogue"
            );
            self.write(missing).await?;
        }
    }

    pub(super) async fn replace_copy(&self, new: LocalCopy) {
        self.0.raft.last_recovery().fetch_max(new.time(ANNOUNCED_KEY), Ordering::Relaxed);
        self.save(&new).await;
        self.0.copy.send_replace(Arc::new(new));
    }

    pub(super) async fn save_again(&self) {
        let _turn = self.0.refreshing.lock().await;
        self.save(&self.copy()).await;
    }

    /// Writes the file. It also gets a recovery that `main` has not recorded yet, because a restart must not forget it.
    async fn save(&self, copy: &LocalCopy) {
        let mut copy = Cow::Borrowed(copy);
        if self.last_recovery() > copy.time(ANNOUNCED_KEY) {
            copy.to_mut().entries.entry(ANNOUNCED_KEY.to_owned()).or_default().1 =
                self.last_recovery().to_string();
        }
        let is_saved = DataDir::store_if_open(&self.0.data, copy::FILE, copy.encode()).await;
        self.0.is_copy_unsaved.store(!is_saved, Ordering::Relaxed);
    }

    /// Stops the logs of groups that continued without this node while it counted as lost. They may have
    /// their old majority, and never contact the new members.
    async fn exclude_replaced(&self, old: &LocalCopy, new: &LocalCopy) {
        let (raft, me) = (&self.0.raft, &self.0.me);
        let stored = raft.stored_replicas(&new.written_since_missed_recovery(old));
        for (group, own) in &stored {
            // A group that was a moment old at the loss may be neither open nor in the old copy.
            let known =
                Record::of(own, &[]).or_else(|| old.groups.get(group).cloned()).unwrap_or_default();
            let now = &new.groups[group];
            // A record that was only written back is older than a log that has been recovered since.
            let is_outdated =
                old.groups.get(group) == Some(now) || (1..own.epoch).contains(&now.position.0);
            let is_replaced = !is_outdated
                && !now.lists(me)
                && now.voters.values().all(|log| known.voters.values().all(|it| it != log));
            if is_replaced && let Err(error) = raft.exclude(group).await {
                tracing::warn!(group, %error, "cannot store that a replaced log is excluded");
            }
        }
    }

    /// `version` was read earlier, so a change during the scan causes another one.
    async fn read(&self, version: u64) -> Result<LocalCopy, KvError> {
        let mut entries = Entries::new();
        for prefix in [PREFIX, FOUNDERS_PREFIX] {
            let mut after = None;
            loop {
                let page = self.kv().scan(prefix, after.as_deref(), limits::PAGE_MAX).await?;
                after = page.entries.last().filter(|_| page.has_more).map(|(key, _)| key.clone());
                for (key, entry) in page.entries {
                    let value = String::from_utf8_lossy(&entry.value).into_owned();
                    let fits_a_line = !key.contains([' ', '\n']) && !value.contains('\n');
                    if fits_a_line && !key.starts_with(marks::PREFIX) {
                        entries.insert(key, (entry.modified, value));
                    }
                }
                if after.is_none() {
                    break;
                }
            }
        }
        entries.entry(VERSION_KEY.to_owned()).and_modify(|entry| entry.0 = version);
        Ok(LocalCopy::new(entries, &self.history()))
    }

    pub(super) async fn write_and_refresh(&self, writes: Vec<Write>) -> Result<(), KvError> {
        if writes.is_empty() {
            return Ok(());
        }
        self.write(writes).await?;
        self.refresh(false).await
    }

    /// Lists the writes that record the first change of `main` and the last recovery.
    fn unrecorded_times(&self) -> Vec<Write> {
        let copy = self.copy();
        let write = |(key, time): (&str, u64)| {
            (time > copy.time(key)).then(|| Write {
                key: key.to_owned(),
                value: Some(time.to_string()),
                if_modified: Some(copy.modified(key)),
            })
        };
        let is_due = copy.time(ESTABLISHED_KEY) == 0;
        let established_at = if is_due { self.0.established_at.load(Ordering::Relaxed) } else { 0 };
        [(ANNOUNCED_KEY, self.last_recovery()), (ESTABLISHED_KEY, established_at)]
            .into_iter()
            .filter_map(write)
            .collect()
    }

    /// Lists the records that this node must write or delete, and stops the logs that a record has replaced.
    /// `replicas` must not be older than `copy`.
    async fn outdated_records(
        &self,
        copy: &LocalCopy,
        replicas: &BTreeMap<String, Replica>,
        stale_rounds: &mut BTreeMap<String, u32>,
    ) -> Vec<Write> {
        let (history, mut before) = (self.history(), std::mem::take(stale_rounds));
        let write = |group: &str, value| {
            let key = record::key(group);
            Write { if_modified: Some(copy.modified(&key)), key, value }
        };
        let (mut writes, mut replaced) = (Vec::new(), BTreeMap::new());
        for (group, replica) in replicas.iter().filter(|(group, it)| *group != MAIN && it.votes) {
            let (Some(now), known) = (Record::of(replica, &history), copy.groups.get(group)) else {
                continue;
            };
            let stored = copy.value(&record::key(group));
            // Two nodes can name one history by different numbers.
            let is_same = known.is_some_and(|it| {
                (it.history == 0) == (now.history == 0)
                    && *it == Record { history: it.history, ..now.clone() }
            });
            if is_same || stored.is_some_and(|it| Record::decode(it).is_none()) {
                continue;
            }
            if let Some(other) = known.filter(|it| it.position.0 >= now.position.0.max(1)) {
                // A recovery may have excluded this log, which may know none of the new voters.
                let is_later = other.position.0 > now.position.0;
                if is_later || other.voters.keys().all(|it| !now.lists(it)) {
                    replaced.insert(group.clone(), other.voters.keys().cloned().collect());
                }
                if is_later {
                    continue;
                }
            }
            let rounds = before.remove(group).unwrap_or(0) + 1;
            stale_rounds.insert(group.clone(), rounds);
            // Without a leader, a log that has no record may be what remains of a removed store.
            let is_due = replica.leads
                || (rounds.is_multiple_of(FOLLOWER_ROUNDS)
                    && match known {
                        Some(known) => known.position < now.position,
                        None => self.0.raft.confirm_majority(group, CONFIRM_WITHIN).await.is_ok(),
                    });
            if is_due {
                writes.push(write(group, Some(now.encode())));
            }
        }
        self.0.raft.compare_epochs(&replaced).await;
        let ended = copy
            .groups
            .iter()
            .filter(|(group, it)| it.lists(&self.0.me) && self.0.raft.is_ended(group));
        writes.extend(ended.map(|(group, _)| write(group, None)));
        writes
    }
}
