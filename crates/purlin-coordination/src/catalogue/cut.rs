//! The groups of the catalogue as a participant of a cut.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use purlin_consensus::{
    hosted::{decode_whole, encoded},
    node::{self, PinnedGroup, Pins},
};
use purlin_host::{
    BoxFuture, GroupMembers,
    cut::{Cut, NoCut, Participant, Pinned, Round, Void},
};
use purlin_services::kv::Listing;
use tokio::time::{Instant, sleep};

use super::{Catalogue, GLOBAL, MAIN, copy::LocalCopy};
use crate::{
    client::FOUNDERS_PREFIX,
    machine::{Query, QueryResult, limits},
};

/// How long a cut waits for a group without a leader. It covers the detection of a failure, and an election.
const LEADER_WITHIN: Duration = Duration::from_secs(6);
const PAUSE: Duration = Duration::from_millis(100);
/// All keys that record where data is placed begin with it.
const PLACEMENT: &str = "raft/";

type Placement = BTreeMap<String, Vec<u8>>;

struct Groups {
    catalogue: Catalogue,
    pins: Pins,
    /// The groups that had no leader.
    unavailable: BTreeSet<String>,
    from_memory: bool,
}

/// One Raft group at a cut.
#[derive(Debug)]
pub(crate) struct GroupAtCut {
    pub(crate) group: PinnedGroup,
    pub(crate) has_lost_pin: Arc<AtomicBool>,
}

impl Pinned for GroupAtCut {
    fn query(&self, query: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, String>> {
        Box::pin(async {
            let answer = self.group.query(query).await.map(Vec::from);
            answer.inspect_err(|_| self.has_lost_pin.store(true, Ordering::Relaxed))
        })
    }

    fn time_ms(&self) -> u64 {
        self.group.time_ms()
    }
}

impl Catalogue {
    /// Pins every group on its leader. `attempt` counts the earlier calls for this cut.
    ///
    /// # Errors
    /// The group `main` has no majority, or a member runs a release without cuts.
    #[purlin_macros::compiled_once]
    pub async fn pin(&self, attempt: u32) -> Result<Box<dyn Participant>, NoCut> {
        // One repeat is common, as after a new group. More suggest a damaged snapshot or entry.
        let (mut pins, from_memory) = (self.0.raft.pins(), attempt > 1);
        let live = async |after: Option<String>| {
            let page = self.kv().scan(PLACEMENT, after.as_deref(), limits::PAGE_MAX).await;
            page.map_err(|error| error.to_string())
        };
        let mut deadline = None;
        loop {
            let wanted = self.groups_in(&read_placement(live).await.map_err(NoCut::Unavailable)?);
            let nodes = self.reachable_others().into_iter().chain([self.0.me.clone()]).collect();
            let added = pins.add(nodes, from_memory).await;
            let refusals = added.map_err(|node| NoCut::OldRelease(node.to_string()))?;
            let unavailable = &wanted - &pins.groups();
            let is_late =
                *deadline.get_or_insert_with(|| Instant::now() + LEADER_WITHIN) <= Instant::now();
            if unavailable.is_empty() || is_late {
                if let Some(why) = refusals.into_iter().next().filter(|_| !unavailable.is_empty()) {
                    return Err(NoCut::Unavailable(why));
                } else if unavailable.contains(MAIN) {
                    return Err(NoCut::Unavailable(format!("group {MAIN} has no leader")));
                }
                return Ok(Box::new(Groups {
                    catalogue: self.clone(),
                    pins,
                    unavailable,
                    from_memory,
                }));
            }
            sleep(PAUSE).await;
        }
    }

    /// Lists the groups that may have taken a write.
    fn groups_in(&self, placement: &Placement) -> BTreeSet<String> {
        let text = |(key, value): (&String, &Vec<u8>)| {
            (key.clone(), (0, String::from_utf8_lossy(value).into_owned()))
        };
        let recorded = LocalCopy::new(placement.iter().map(text).collect(), &self.history()).groups;
        // A group from before the catalogue has only its founders, until a leader records it. A scope that is
        // placed like a shard has a word in brackets there.
        let founded = placement.iter().filter(|(_, founders)| !founders.starts_with(b"("));
        let founded = founded.filter_map(|(key, _)| key.strip_prefix(FOUNDERS_PREFIX));
        let founded = founded.filter(|name| self.owner(name) == Some(GroupMembers::Main));
        let all = recorded.into_keys().chain(founded.chain([MAIN]).map(str::to_owned));
        all.filter(|name| name != GLOBAL && !self.0.raft.is_ended(name)).collect()
    }
}

impl Participant for Groups {
    fn hold(&mut self, limit: Duration) -> Round<'_> {
        Box::pin(async move { self.pins.hold(limit).await.map_err(convert) })
    }

    fn release(&mut self) -> Round<'_> {
        Box::pin(async { self.pins.release().await.map_err(convert) })
    }

    fn finish(self: Box<Self>, cut: &mut Cut) -> Round<'_> {
        Box::pin(async move {
            let Self { catalogue, pins, unavailable, from_memory } = *self;
            for (name, rebuilt) in pins.replay().await.map_err(convert)? {
                let has_lost_pin = Arc::clone(&cut.has_lost_pin);
                let store = match rebuilt {
                    Ok(group) => {
                        Ok(Arc::new(GroupAtCut { group, has_lost_pin }) as Arc<dyn Pinned>)
                    }
                    Err(why) if from_memory => Err(format!("group {name}: {why}")),
                    Err(why) => return Err(Void::Lost(format!("group {name}: {why}"))),
                };
                cut.stores.insert(name, store);
            }
            let main = cut.store(MAIN).map_err(Void::Lost)?;
            let pinned = async |after| scan(&*main, PLACEMENT, after).await;
            cut.placement = read_placement(pinned).await.map_err(Void::Lost)?;
            for name in catalogue.groups_in(&cut.placement) {
                if unavailable.contains(&name) {
                    let why = format!("group {name} has no leader: see `purlin status`");
                    cut.stores.insert(name, Err(why));
                } else if !cut.stores.contains_key(&name) {
                    return Err(Void::Lost(format!("group {name} is new")));
                }
            }
            Ok(())
        })
    }
}

fn convert(void: node::Void) -> Void {
    match void {
        node::Void::Changed => Void::Changed,
        node::Void::Lost(why) => Void::Lost(why),
    }
}

/// Reads one page of the keys that `main` had at a cut.
pub(crate) async fn scan(
    main: &dyn Pinned,
    prefix: &str,
    after: Option<String>,
) -> Result<Listing, String> {
    let query = Query::Keys { prefix: prefix.to_owned(), after, most: limits::PAGE_MAX as u64 };
    match decode_whole(&main.query(encoded(&query)).await?)? {
        QueryResult::Keys(page) => Ok(page),
        _ => Err("the answer does not match the query".to_owned()),
    }
}

async fn read_placement<F>(page: impl Fn(Option<String>) -> F) -> Result<Placement, String>
where
    F: Future<Output = Result<Listing, String>>,
{
    let mut all = Placement::new();
    loop {
        let Listing { entries, has_more, .. } = page(all.keys().next_back().cloned()).await?;
        all.extend(entries.into_iter().map(|(key, entry)| (key, entry.value.into())));
        if !has_more {
            return Ok(all);
        }
    }
}
