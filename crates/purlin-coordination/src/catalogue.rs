//! The catalogue of Raft groups: which groups exist, and which logs vote in them. For Purlin's own crates.
//!
//! The records are keys of the group `main`, and each node keeps a copy on its disk. A group's log
//! decides its members, and the record follows it. Decision 23 gives the reasons.
//!
//! - `record`, `copy`: the stored formats; `keeper`: keeps the copy and the records current
//! - `founding`: no group starts empty while a record of it exists; `write_back`: also after a recovery
//! - `returned`: stops the old logs of `main` on lost nodes that return
//! - `votes`: which of this node's votes are not restored, for readiness; `growth`: which it is about to get
//! - `survey`: asks the members for their logs; `majority` and `recovery` draw pure conclusions from it
//! - `links`: tests the links that a stop relies on; `new_voters`: checks an operator's choice; `space`: whether copies fit
//! - `marks`: nodes that are about to stop or are being removed; `settings`: what the autopilot wants
//! - [`plan`]: where replicas belong; `autopilot`: moves them; `moves`: lets a command wait for that
//! - `leaders`: moves leaderships away from failed links
//! - `global`: the global group of a federation; `cut`: reads all groups at one moment
//! - `digests`: compares the states of a group's members; `halts`: replaces a copy that has halted alone

mod autopilot;
mod copy;
mod cut;
mod digests;
mod founding;
mod global;
mod growth;
mod halts;
mod keeper;
mod leaders;
mod links;
mod majority;
mod marks;
mod moves;
mod new_voters;
pub mod plan;
mod record;
mod recovery;
mod returned;
mod second_founding;
mod settings;
mod shard_table;
mod space;
mod survey;
#[cfg(test)]
mod tests;
mod votes;
mod write_back;

use std::{
    collections::BTreeMap,
    fmt,
    ops::Range,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use purlin_cluster::MembersRpc;
use purlin_consensus::{Group, Raft};
use purlin_core::{NodeName, watch};
use purlin_host::{Alarm, BoxError, DataDir, GroupMembers, Host, Reserved};
use purlin_net::rpc::{Method, Rejection, ServeError};
use serde::{Serialize, de::DeserializeOwned};
use tokio::task::AbortHandle;

use self::{copy::LocalCopy, votes::Votes};
pub use self::{
    digests::Digests,
    global::{GLOBAL, GlobalGroup},
    majority::Majority,
    marks::{Mark, Marks},
    moves::Unfinished,
    recovery::{Remedy, Step},
    settings::{Autopilot, Wanted},
    shard_table::ShardTable,
    space::Disks,
    survey::Survey,
};
use crate::{
    Coordination, Coordinator,
    client::{Kv, KvError},
    machine::{Condition, Operation, Relation, Txn},
};

pub(crate) use self::{
    cut::{GroupAtCut, scan as scan_at_cut},
    digests::DIGEST_METHOD,
    global::{NEED_METHOD, TOLERANCE_METHOD},
    halts::CONTINUES_METHOD,
    leaders::FITNESS_METHOD,
    links::LINKS_METHOD,
    settings::AUTOPILOT_KEY,
    space::SPACE_METHOD,
    survey::{RECOVER_METHOD, SURVEY_METHOD, voters_of_main},
    write_back::WRITE_BACK_METHOD,
};

/// The group that every cluster with voters has. It holds keys, locks, elections and the catalogue.
pub const MAIN: &str = "main";
/// The start of the catalogue's keys.
pub(crate) const PREFIX: &str = "raft/catalogue/";
/// Written with each change, so that a node reads only this key to learn that its copy is current.
const VERSION_KEY: &str = "raft/catalogue/version";
/// Written by a recovery of `main`. Its value is the revision to which `main` then jumps.
const RECOVERED_KEY: &str = "raft/catalogue/recovered";
/// Written by a recovery of `main`. Its value is a record without members, which has the new epoch.
const RECOVERIES_KEY: &str = "raft/catalogue/recoveries";
/// The Unix time in milliseconds at which the last recovery of any group was announced.
const ANNOUNCED_KEY: &str = "raft/catalogue/announced";
/// The Unix time in milliseconds at which `main` first changed its members. Absent if no first voter
/// has recorded that change.
const ESTABLISHED_KEY: &str = "raft/catalogue/established";

/// This node's access to the catalogue. Cheap to clone.
#[derive(Clone)]
pub struct Catalogue(Arc<Inner>);

struct Inner {
    me: NodeName,
    raft: Raft,
    rpc: MembersRpc,
    data: Weak<DataDir>,
    reserved: Vec<Reserved>,
    /// The number of names in `raft.voters`.
    first_voters: usize,
    /// The value of `raft.founded`.
    is_founded: bool,
    /// The value of `raft.autopilot`.
    wants_autopilot: bool,
    /// Whether this node has started without a log of `main`.
    is_new: bool,
    has_new_disk: bool,
    /// Set when `main` is opened, which needs the catalogue as its registrar.
    kv: OnceLock<Kv>,
    /// The revision of `main` at this node's first read of the catalogue.
    first_revision: OnceLock<u64>,
    copy: watch::Sender<Arc<LocalCopy>>,
    /// Whether the last write of the copy has failed, as on a full disk.
    is_copy_unsaved: AtomicBool,
    /// Held while the copy is replaced, so that an older one cannot overwrite a newer one.
    refreshing: tokio::sync::Mutex<()>,
    votes: watch::Sender<Votes>,
    /// When a group last counted on a log that this node did not have.
    lacked_log_at: Mutex<Option<tokio::time::Instant>>,
    /// Why the autopilot has last found no disk for a new voter, and when.
    space_refusal: Mutex<Option<(String, tokio::time::Instant)>>,
    /// Whether this node has refused to found `main` again.
    has_refused_main: AtomicBool,
    /// The value for [`ESTABLISHED_KEY`], or 0.
    established_at: AtomicU64,
    /// When each recent recovery was announced to this node, by the Unix time that identifies it.
    announced: Mutex<BTreeMap<u64, purlin_core::Instant>>,
    /// Whether `purlin recover` is at work here. Unlike `purlin raft recover`, it lets `main` grow again.
    is_recovering: AtomicBool,
    /// Held meanwhile. Two calls would otherwise both find a group without a majority, and recover it twice.
    recovering: tokio::sync::Mutex<()>,
    /// Whether this node has stopped its groups because it belongs to a second founding.
    is_set_aside: AtomicBool,
    drain_intents: Arc<AtomicUsize>,
    openers: Mutex<Vec<votes::Opener>>,
    shard_table: OnceLock<Weak<dyn ShardTable>>,
    stop_check: OnceLock<marks::StopCheck>,
    /// What a recovered group applies first, by the name of its machine.
    raises: Mutex<BTreeMap<&'static str, founding::Raise>>,
    digests: Arc<Digests>,
    global: OnceLock<Weak<dyn GlobalGroup>>,
    /// Whether this node switches the autopilot on, if it turns out to be a founder of `main`.
    starts_autopilot: AtomicBool,
    founded_with_autopilot: AtomicBool,
}

/// A background task of the catalogue. Dropping it stops the task.
#[derive(Debug)]
pub(crate) struct Task(AbortHandle);

impl Task {
    pub(crate) fn stop(&self) {
        self.0.abort();
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Catalogue {
    /// Reads this node's copy, and makes the catalogue the registrar of `raft`.
    pub(crate) fn open(host: &Host, raft: &Raft, scrub_every: Duration) -> Result<Self, BoxError> {
        let data = host.data_dir()?;
        second_founding::check_not_set_aside(data)?;
        let copy = data.read(copy::FILE)?.map(|text| LocalCopy::parse(&text)).unwrap_or_default();
        raft.last_recovery().fetch_max(copy.time(ANNOUNCED_KEY), Ordering::Relaxed);
        let is_new = raft.stored_replicas(&[MAIN.to_owned()]).is_empty();
        let wants_autopilot = host.settings().switch("raft.autopilot");
        let catalogue = Self(Arc::new(Inner {
            me: host.id().name.clone(),
            raft: raft.clone(),
            rpc: host.rpc()?.clone(),
            data: Arc::downgrade(data),
            reserved: host.reserved().copied().collect(),
            first_voters: host.settings().list("raft.voters").len(),
            is_founded: host.settings().switch("raft.founded"),
            wants_autopilot,
            is_new,
            has_new_disk: is_new && !copy.exists,
            kv: OnceLock::new(),
            first_revision: OnceLock::new(),
            copy: watch::Sender::new(Arc::new(copy)),
            is_copy_unsaved: AtomicBool::new(false),
            refreshing: tokio::sync::Mutex::default(),
            votes: watch::Sender::new(Votes::default()),
            lacked_log_at: Mutex::default(),
            space_refusal: Mutex::default(),
            established_at: AtomicU64::new(0),
            has_refused_main: AtomicBool::new(false),
            announced: Mutex::default(),
            is_recovering: AtomicBool::new(false),
            recovering: tokio::sync::Mutex::default(),
            is_set_aside: AtomicBool::new(false),
            drain_intents: Arc::default(),
            openers: Mutex::default(),
            shard_table: OnceLock::new(),
            stop_check: OnceLock::new(),
            raises: Mutex::default(),
            digests: Digests::serve(raft, host.rpc()?, scrub_every)?,
            global: OnceLock::new(),
            starts_autopilot: AtomicBool::new(is_new && wants_autopilot),
            founded_with_autopilot: AtomicBool::new(data.read(settings::FOUNDER_FILE)?.is_some()),
        }));
        raft.set_registrar(Box::new(founding::Hooks(
            Arc::downgrade(&catalogue.0),
            host.restoring().clone(),
        )));
        catalogue.serve_surveys()?;
        catalogue.serve_global()?;
        catalogue.serve_drains()?;
        catalogue.serve_halts()?;
        catalogue.serve_links()?;
        catalogue.serve_fitness()?;
        catalogue.serve_space()?;
        catalogue.serve_write_back()?;
        Ok(catalogue)
    }

    /// Answers the members' calls of `method` until this node stops.
    fn serve<Q, R, F>(
        &self,
        method: Method<Q, R>,
        handler: fn(Self, Q) -> F,
    ) -> Result<(), ServeError>
    where
        Q: DeserializeOwned + Send + 'static,
        R: Serialize + Send + 'static,
        F: Future<Output = Result<R, Rejection>> + Send + 'static,
    {
        // The catalogue owns the handlers' table, so a strong reference would be a cycle.
        let weak = Arc::downgrade(&self.0);
        self.0.rpc.serve(method, move |_, request| {
            let reply = weak.upgrade().map(|inner| handler(Self(inner), request));
            async move { reply.ok_or_else(|| Rejection::new("the node stopped"))?.await }
        })
    }

    pub(crate) fn start(&self, main: &Group<Coordination>) -> Task {
        self.0.kv.get_or_init(|| Coordinator::new(main.clone()).kv());
        let (catalogue, main) = (self.clone(), main.clone());
        let task = async move {
            let duties = async {
                tokio::select! {
                    biased;
                    () = Box::pin(catalogue.keep(&main)) => {}
                    () = Box::pin(catalogue.pilot()) => {}
                    () = Box::pin(catalogue.pilot_global()) => {}
                    () = Box::pin(catalogue.follow_main()) => {}
                    () = Box::pin(catalogue.yield_leaderships()) => {}
                    () = Box::pin(catalogue.replace_halted_copies()) => {}
                    () = Box::pin(catalogue.stop_returned_logs()) => {}
                    () = catalogue.0.digests.compare() => {}
                }
            };
            let earlier = tokio::select! {
                biased;
                earlier = Box::pin(catalogue.watch_foundings(&main)) => earlier.to_string(),
                Some(earlier) = catalogue.0.raft.find_earlier_founding(catalogue.0.is_new) => earlier,
                () = duties => return,
            };
            catalogue.set_aside(&earlier).await;
        };
        Task(tokio::spawn(task).abort_handle())
    }

    /// Returns what decides the members of `group`. `None` for `main` and for a user's group.
    #[must_use]
    pub fn owner(&self, group: &str) -> Option<GroupMembers> {
        self.0.reserved.iter().find_map(|it| it.group(group))
    }

    /// Whether this node's copy has a record of `group`.
    #[must_use]
    pub fn has_record(&self, group: &str) -> bool {
        self.copy().groups.contains_key(group)
    }

    fn last_recovery(&self) -> u64 {
        self.0.raft.last_recovery().load(Ordering::Relaxed)
    }

    /// Lists the groups of `owner` in this node's copy, each with its voters. Users' groups have no owner.
    #[must_use]
    pub fn groups_of(&self, owner: Option<GroupMembers>) -> Vec<(String, plan::Names)> {
        let copy = self.copy();
        let own = copy.groups.iter().filter(|(group, _)| self.owner(group) == owner);
        own.map(|(group, it)| (group.clone(), it.voters.keys().cloned().collect())).collect()
    }

    /// Lists the voters of `group` in this node's copy.
    #[must_use]
    pub fn recorded_voters(&self, group: &str) -> Vec<NodeName> {
        self.copy().groups.get(group).into_iter().flat_map(|it| it.voters.keys()).cloned().collect()
    }

    /// Returns the epoch of this node's log of `group`, which each recovery raises.
    #[must_use]
    pub fn epoch(&self, group: &str) -> u32 {
        self.0.raft.stored_replicas(&[group.to_owned()]).get(group).map_or(0, |it| it.epoch)
    }

    /// Whether this node keeps the record of `group` because it sends requests to it. Shards have their own table.
    fn uses(&self, group: &str) -> bool {
        let raft = &self.0.raft;
        group != MAIN
            && !group.starts_with(Raft::PLACED_PREFIX)
            && raft.is_open(group)
            && !raft.is_ended(group)
    }

    fn reachable_others(&self) -> Vec<NodeName> {
        let view = self.0.rpc.cluster().view();
        let others = view.members.iter().filter(|it| it.is_reachable() && it.id != view.me);
        others.map(|it| it.name().clone()).collect()
    }

    fn lists_this_node(&self) -> bool {
        self.copy().groups.values().any(|it| it.lists(&self.0.me))
    }

    /// Returns the revisions that the last recovery of `main` has skipped. Writes with these revisions
    /// were lost, and only copies have them.
    ///
    /// # Errors
    /// The group `main` did not answer.
    #[purlin_macros::compiled_once]
    pub async fn lost_revisions(&self) -> Result<Option<Range<u64>>, KvError> {
        let entry = self.kv().get(RECOVERED_KEY).await?.entry;
        Ok(entry.and_then(|it| copy::lost_revisions(it.modified, str::from_utf8(&it.value).ok()?)))
    }

    /// Returns the end of the [lost revisions](Self::lost_revisions) in this node's copy, or 0.
    #[must_use]
    pub fn recovery_of_main(&self) -> u64 {
        self.copy().lost_revisions().map_or(0, |lost| lost.end)
    }

    /// Waits until this node learns of a recovery of `main` that is later than `known`.
    #[purlin_macros::compiled_once]
    pub async fn recovered_after(&self, known: u64) {
        let is_later =
            |copy: &Arc<LocalCopy>| copy.lost_revisions().is_some_and(|it| it.end > known);
        // Cannot fail, because `self` owns the sender.
        drop(self.0.copy.subscribe().wait_for(is_later).await);
    }

    /// Deletes the records of `groups`, whose data is no longer wanted.
    ///
    /// # Errors
    /// The group `main` did not answer. It is safe to repeat.
    #[purlin_macros::compiled_once]
    pub async fn remove(&self, groups: &[String]) -> Result<(), KvError> {
        let keys = groups.iter().map(|group| record::key(group));
        self.write(keys.map(|key| Write { key, value: None, if_modified: None }).collect())
            .await
            .map(drop)
    }

    pub(crate) fn alarms(&self) -> Vec<Alarm> {
        let mut alarms = self.0.votes.borrow().alarms(&self.0.me);
        alarms.extend(self.founding_alarm());
        alarms.extend(self.space_alarm());
        alarms.extend(self.0.raft.other_owner(MAIN).map(|owner| {
            let text = format!(
                "this node has the Raft log of {owner}, and does not vote until a majority admits it: \
                 if that is a mistake, start each node with its own data directory"
            );
            Alarm::warning("empty_voter", text)
        }));
        alarms.extend(self.0.digests.alarms());
        alarms.extend(self.0.raft.damaged_log_copy().map(|text| Alarm::warning("disk", text)));
        alarms
    }

    fn kv(&self) -> &Kv {
        self.0.kv.get().expect("main is opened before any other group, and before the node serves")
    }

    fn copy(&self) -> Arc<LocalCopy> {
        Arc::clone(&self.0.copy.borrow())
    }

    /// Returns the numbers of the cluster's history. A new cluster has none for a few seconds.
    fn history(&self) -> Vec<u64> {
        let history = self.0.rpc.transport().history();
        history.borrow().iter().flat_map(|it| it.numbers()).collect()
    }

    /// Applies `writes` in as few transactions as possible. Returns whether all conditions held.
    #[purlin_macros::compiled_once]
    async fn write(&self, writes: Vec<Write>) -> Result<bool, KvError> {
        let mut is_complete = true;
        for part in writes.chunks(crate::machine::limits::TXN_PARTS_MAX - 1) {
            let mut txn = Txn { then: vec![put(VERSION_KEY, "")], ..Txn::default() };
            for Write { key, value, if_modified } in part {
                let unchanged =
                    |than| Condition::Modified { key: key.clone(), is: Relation::Equal, than };
                txn.conditions.extend(if_modified.map(unchanged));
                txn.then.push(match value {
                    Some(value) => put(key, value),
                    None => Operation::Delete { key: key.clone() },
                });
            }
            is_complete &= self.kv().txn(txn).await?.0;
        }
        Ok(is_complete)
    }
}

/// A change of one key of the catalogue.
#[derive(Debug, PartialEq, Eq)]
struct Write {
    key: String,
    /// `None` deletes the key.
    value: Option<String>,
    /// The revision that the key must have. 0 if it must be absent.
    if_modified: Option<u64>,
}

fn put(key: &str, value: &str) -> Operation {
    Operation::Put {
        key: key.to_owned(),
        value: value.to_owned().into(),
        ttl_ms: None,
        lease: None,
    }
}

/// Names the first of `groups`, and counts the rest.
fn label(groups: &[String]) -> String {
    match groups {
        [name] => format!("group {name}"),
        _ => format!("group {} and {} more", groups[0], groups.len() - 1),
    }
}

impl fmt::Debug for Catalogue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a catalogue of {} groups", self.copy().groups.len())
    }
}
