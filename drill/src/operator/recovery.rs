//! docs/operations/lost-majority.md.

use std::time::Duration;

use futures_util::future::try_join_all;
use purlin::core::Rng;
use serde_json::Value;
use tokio::time::sleep;

use super::{Done, PROBE_WITHIN, ok_if};
use crate::{
    drill::Drill,
    schedule::Lane,
    shop::TICKETS,
    site::{Change, Name},
};

/// The longest time from a re-shard to the loss. The old shards end after 5 s.
const LOST_WITHIN: Duration = Duration::from_secs(10);
/// The longest time between the starts of two lost machines.
const RETURNS_WITHIN: Duration = Duration::from_secs(3);

impl Drill {
    pub(super) async fn lose_majority(&self, rng: &mut Rng) -> Done {
        let (_cluster, mut lost) = (self.cluster.write().await, self.shuffled(rng));
        // The worst survivor is a node that has fallen behind.
        let behind = lost.iter().position(|it| Some(*it) == self.last_hit.get());
        let survivor = lost.swap_remove(behind.filter(|_| rng.chance(0.7)).unwrap_or(0));
        self.note(&format!("  only {survivor} survives"));
        for name in &lost {
            self.discard(name).await?;
        }
        self.record.borrow_mut().recovered.push(self.calm_at.get()..self.now() + PROBE_WITHIN);
        if self.has_earlier() {
            self.recover_each_group(survivor, lost.len(), rng).await?;
        } else {
            let line = format!("recover --lost {} --yes-lose", lost.join(","));
            self.maybe_interrupted(survivor, &line, rng).await;
            self.repeat_on(survivor, &line).await?;
            for _ in &lost {
                self.add_machine().await?;
            }
        }
        self.replace_gateways(self.running(), rng).await?;
        self.resume_tenant(survivor).await?;
        for name in lost {
            self.forget(name).await?;
        }
        self.wait_for_voters().await
    }

    pub(super) async fn lose_and_return(&self, rng: &mut Rng) -> Done {
        let (_cluster, survivor) = (self.cluster.write().await, self.shuffled(rng)[0]);
        let (since, release) = (self.calm_at.get(), self.release_of(survivor));
        self.members.borrow_mut().insert(survivor, None);
        self.disturb(&[survivor], &Change::Kill).await?;
        // The new shards need three nodes. An earlier start would move old shards off the survivor.
        self.add_machine().await?;
        self.reshard(rng).await?;
        sleep(rng.jitter(LOST_WITHIN)).await;
        let lost = Vec::from_iter(self.shuffled(rng).into_iter().map(|it| (it, self.plan(it))));
        let names = Vec::from_iter(lost.iter().map(|it| it.0));
        self.note(&format!("  only {survivor} survives"));
        self.members.borrow_mut().retain(|name, _| *name == survivor);
        self.disturb(&names, &Change::Kill).await?;
        self.record.borrow_mut().recovered.push(since..self.now() + PROBE_WITHIN);
        self.start(survivor, release).await?;
        self.repeat_on(survivor, &format!("recover --lost {} --yes-lose", names.join(","))).await?;
        // If a fault hid the only recovered voter, nothing could show the recovery to the other nodes.
        // So either the faults wait for the new voters, or the lost nodes do.
        let calm = if rng.chance(0.5) { Some(self.turn(Lane::Faults).await) } else { None };
        for _ in 0..2 {
            self.add_machine().await?;
        }
        self.replace_gateways(self.running(), rng).await?;
        self.resume_tenant(survivor).await?;
        let are_ready = async || try_join_all(self.running().iter().map(|it| self.probe(it))).await;
        if calm.is_none() {
            self.until_ok("the new nodes", are_ready).await?;
        }
        for (name, plan) in lost {
            self.note(&format!("  {name} returns"));
            let start = async || self.site.apply(name, Change::Start(plan.clone())).await;
            self.until_ok("a start", start).await?;
            sleep(rng.jitter(RETURNS_WITHIN)).await;
        }
        // Each is unready until a recovery has discarded its old logs.
        let discard = async || {
            self.purlin(survivor, "recover --yes-lose").await?;
            try_join_all(names.iter().map(|name| self.probe(name))).await
        };
        self.until_ok("the returned nodes", discard).await?;
        self.until_ok("the new nodes", are_ready).await?;
        drop(calm);
        self.members.borrow_mut().extend(names.iter().map(|name| (*name, Some(release))));
        // Their configuration still names the former gateways.
        let gateways = self.gateways.borrow().clone();
        self.replace_gateways(gateways, rng).await?;
        // The log of a program's group stops only once it is opened, and `status` then asks for another recovery.
        let is_clean = async || {
            self.purlin(survivor, "recover --yes-lose").await?;
            self.purlin(survivor, "status").await
        };
        self.until_ok("the last old logs", is_clean).await?;
        for name in names {
            self.wait_for_voters().await?;
            self.remove_machine(name, true).await?;
        }
        self.wait_for_voters().await
    }

    /// The steps for release 0.1.2, which has no `purlin recover`.
    async fn recover_each_group(&self, survivor: Name, lost: usize, rng: &mut Rng) -> Done {
        let groups = self.repeat("raft groups --output json", rng).await?;
        let groups: Value = serde_json::from_str(&groups).map_err(|error| error.to_string())?;
        let groups = groups["groups"].as_array().into_iter().flatten();
        let recover = async |group| {
            let line = format!("raft recover {group} --yes-lose");
            let attempt = async || ok_if(self.purlin(survivor, &line).await, "nothing is lost");
            self.until_ok(&line, attempt).await
        };
        // Each recovery takes several seconds.
        try_join_all(groups.filter_map(|group| group["name"].as_str()).map(recover)).await?;
        for _ in 0..lost {
            self.add_machine().await?;
        }
        for group in ["main", TICKETS] {
            let line = format!("raft members {group} --voters {}", self.running().join(","));
            self.repeat(&line, rng).await?;
        }
        Ok(())
    }
}
