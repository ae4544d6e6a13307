//! Stores the addresses of the last known members, and contacts them after a restart.
//!
//! The configured seeds may all have been replaced since the node joined.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Weak,
    time::Duration,
};

use futures_util::future::BoxFuture;
use purlin_cluster::{
    discovery::{Discovery, DiscoveryError},
    swim::State,
    view::{View, Watch},
};
use purlin_core::{NodeName, watch};
use tokio::time::Instant;

use crate::DataDir;

/// The file of a node's own cluster. It has one line per member: its name and its address.
pub const FILE: &str = "members";

/// The maximum number of members that are stored.
const MEMBERS_MAX: usize = 32;
/// How long a node that has found other members keeps contacting the missing ones.
const MISSING_FOR: Duration = Duration::from_secs(3_600);
/// The minimum time between two writes.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);
/// The delay after a failed write.
const RETRY_DELAY: Duration = Duration::from_secs(5);

type Addresses = BTreeMap<NodeName, SocketAddr>;

/// The stored members that this incarnation has not seen yet, as a source of discovery.
#[derive(Debug, Clone)]
pub struct MissingMembers {
    missing: watch::Receiver<Addresses>,
    reported: BTreeSet<SocketAddr>,
}

/// Keeps the file and the [`MissingMembers`] up to date.
#[derive(Debug)]
pub struct Recorder {
    file: &'static str,
    missing: watch::Sender<Addresses>,
    stored: Addresses,
}

/// Reads the stored members. Skips what is unreadable, because the addresses are only hints.
#[must_use]
pub fn load(data: Option<&DataDir>, file: &'static str) -> (Recorder, MissingMembers) {
    let text = data.and_then(|data| data.read(file).ok().flatten());
    let stored = decode(&text.unwrap_or_default());
    let (sender, missing) = watch::channel(stored.clone());
    (
        Recorder { file, missing: sender, stored },
        MissingMembers { missing, reported: BTreeSet::new() },
    )
}

/// Whether a node with this data dir may ever have seen another member.
#[must_use]
pub fn has_met_any(data: &DataDir) -> bool {
    !matches!(data.read(FILE), Ok(None))
}

/// Lists the other members that the node has stored.
pub(crate) fn names(data: &DataDir) -> Vec<NodeName> {
    decode(&data.read(FILE).ok().flatten().unwrap_or_default()).into_keys().collect()
}

impl MissingMembers {
    #[must_use]
    pub fn by_name(&self) -> Addresses {
        self.missing.borrow().clone()
    }

    #[must_use]
    pub fn addresses(&self) -> BTreeSet<SocketAddr> {
        self.missing.borrow().values().copied().collect()
    }
}

impl Discovery for MissingMembers {
    fn describe(&self) -> String {
        "last known members".to_owned()
    }

    fn next(&mut self) -> BoxFuture<'_, Result<BTreeSet<SocketAddr>, DiscoveryError>> {
        Box::pin(async move {
            while self.addresses() == self.reported {
                if self.missing.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
            self.reported = self.addresses();
            Ok(self.reported.clone())
        })
    }
}

impl Recorder {
    pub async fn run(mut self, data: Weak<DataDir>, mut views: Watch) {
        let started = Instant::now();
        loop {
            let view = views.view();
            let gives_up = started.elapsed() >= MISSING_FOR && view.alive().count() > 1;
            self.missing.send_if_modified(|missing| {
                let before = missing.len();
                missing.retain(|name, _| !gives_up && view.get(name).is_none());
                missing.len() < before
            });
            let members = to_store(&view, &self.missing.borrow());
            if members == self.stored {
                views.changed().await;
            } else if DataDir::store_if_open(&data, self.file, encode(&members)).await {
                self.stored = members;
                tokio::time::sleep(WRITE_INTERVAL).await;
            } else {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Chooses the members to store. Reachable ones come first, starting after this node's name, so
/// that the nodes of a large cluster together know all addresses.
fn to_store(view: &View, missing: &Addresses) -> Addresses {
    let me = &view.me.name;
    let mut others: Vec<_> =
        view.members.iter().filter(|it| it.name() != me && it.state != State::Left).collect();
    others.sort_by_key(|it| (!it.is_reachable(), it.name() < me));
    let others = others.into_iter().map(|it| (it.name().clone(), it.addr()));
    others.chain(missing.clone()).take(MEMBERS_MAX).collect()
}

fn encode(members: &Addresses) -> String {
    members.iter().map(|(name, addr)| format!("{name} {addr}\n")).collect()
}

fn decode(text: &str) -> Addresses {
    let member = |line: &str| {
        let (name, addr) = line.split_once(' ')?;
        Some((NodeName::parse(name).ok()?, addr.parse().ok()?))
    };
    text.lines().filter_map(member).take(MEMBERS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_members_are_read_back_without_damaged_lines() {
        let text = "n1 10.0.0.1:7400\nn2 [::1]:7400\n";
        assert_eq!(encode(&decode(&format!("n0\n{text}n3 10.0."))), text);
    }
}
