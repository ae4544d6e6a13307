//! The sources of a log with a consumer group, and of a queue with competing consumers.

use std::{collections::BTreeMap, convert::Infallible, sync::Arc};

use futures_util::future::try_join_all;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::{
    checks,
    world::{Owner, Sent, State, World},
};
use crate::{
    Ack, Acks, BoxFuture, Description, Failure, Feed, Numbering, PROGRESS_EVERY, Partition,
    Progress, Source,
};

pub(super) struct Broker(pub(super) Arc<World>);

/// One session. Dropping it leaves the group.
struct Member<'a> {
    world: &'a World,
    id: u64,
    /// The assignments that it has not revoked, each with its partition and its ownership.
    assignments: Mutex<BTreeMap<u64, (usize, Option<Owner>)>>,
}

impl Source for Broker {
    fn describe(&self) -> Description {
        Description::default()
    }

    fn run(&self, feed: Feed, mut acks: Acks) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            let (world, disconnects) = (&*self.0, self.0.read().disconnects);
            let member = Member::join(world);
            feed.connected();
            let acknowledge = async {
                while let Some(ack) = acks.next().await {
                    member.acknowledge(ack).await;
                }
            };
            let read = async {
                if world.numbering != Numbering::Log {
                    return member.read_queue(&feed).await.map(drop);
                }
                let partitions = (0..world.partitions).map(|index| member.follow(&feed, index));
                try_join_all(partitions).await.map(drop)
            };
            tokio::select! {
                biased;
                () = world.until(|it| it.disconnects > disconnects) => Err("disconnected".into()),
                () = acknowledge => Ok(()),
                failed = read => failed,
            }
        })
    }
}

impl<'a> Member<'a> {
    fn join(world: &'a World) -> Self {
        let mut id = 0;
        world.change(|state, rng| {
            state.last_member += 1;
            id = state.last_member;
            state.members.push(id);
            state.rebalance(rng);
        });
        Self { world, id, assignments: Mutex::default() }
    }

    async fn acknowledge(&self, ack: Ack) {
        let world = self.world;
        let Some((index, owner)) = self.assignments.lock().get(&ack.partition.0.id).copied() else {
            let name = ack.partition.name();
            return world
                .note(|it| it.violate(format!("a commit follows the revocation of {name}")));
        };
        let positions = match world.numbering {
            Numbering::Log => Vec::from_iter(0..ack.next),
            _ => ack.receipts,
        };
        let of_position = |at| world.read().logs[index].ids[usize::try_from(at).unwrap()];
        let ids = Vec::from_iter(positions.into_iter().map(of_position));
        checks::acknowledged(world, &ids);
        sleep(world.jitter(5)).await;
        world.change(|state, _| {
            let log = &mut state.logs[index];
            if owner.is_none() || log.owner == owner {
                log.committed = ids.len();
                ids.iter().for_each(|id| state.sent[*id].is_acknowledged = true);
            }
        });
    }

    /// Reads a partition of the log whenever it is assigned to this member.
    async fn follow(&self, feed: &Feed, index: usize) -> Result<Infallible, Failure> {
        let world = self.world;
        loop {
            world.until(|state| state.logs[index].owner.is_some_and(|it| it.0 == self.id)).await;
            let owner = world.read().logs[index].owner;
            let partition = feed.assign(&index.to_string(), Numbering::Log).await?;
            self.assignments.lock().insert(partition.0.id, (index, owner));
            let moved = async {
                world.until(|state| state.logs[index].owner != owner).await;
                sleep(world.jitter(40)).await;
            };
            tokio::select! {
                biased;
                () = moved => {}
                never = self.read_log(&partition, index) => match never {},
            }
            partition.revoke();
            self.assignments.lock().remove(&partition.0.id);
        }
    }

    async fn read_log(&self, partition: &Partition, index: usize) -> Infallible {
        let (world, mut next) = (self.world, self.world.read().logs[index].committed);
        partition.progress(Progress::new().floor(next as u64));
        loop {
            let has_more = world.until(|state| state.logs[index].ids.len() > next);
            if timeout(PROGRESS_EVERY, has_more).await.is_err() {
                partition.progress(Progress::new());
            }
            let chunk = {
                let (most, state) = (1 + world.below(10), world.read());
                let log = &state.logs[index];
                partition.lost(next as u64..log.oldest as u64, "retention");
                let ids = log.ids[next.max(log.oldest)..].iter().take(most);
                next = next.max(log.oldest) + ids.len();
                ids.map(|id| world.delivery(*id, &state.sent[*id])).collect()
            };
            partition.deliver(chunk).await;
        }
    }

    async fn read_queue(&self, feed: &Feed) -> Result<Infallible, Failure> {
        let (world, partition) = (self.world, feed.assign("0", self.world.numbering).await?);
        self.assignments.lock().insert(partition.0.id, (0, None));
        let floor = |state: &State| state.sent.iter().take_while(|it| !it.is_open()).count() as u64;
        let is_ready = |sent: &Sent| sent.is_open() && sent.holder.is_none();
        loop {
            let reported = floor(&world.read());
            partition.progress(Progress::new().floor(reported));
            let changed = world.until(|it| floor(it) > reported || it.sent.iter().any(is_ready));
            drop(timeout(PROGRESS_EVERY, changed).await);
            sleep(world.jitter(10)).await;
            let (most, mut chunk) = (1 + world.below(10), Vec::new());
            world.note(|state| {
                let ready = state.sent.iter_mut().enumerate().filter(|(_, sent)| is_ready(sent));
                for (id, sent) in ready.take(most) {
                    sent.holder = Some(self.id);
                    chunk.push(world.delivery(id, sent));
                }
            });
            partition.deliver(chunk).await;
        }
    }
}

impl Drop for Member<'_> {
    fn drop(&mut self) {
        self.world.change(|state, rng| {
            state.members.retain(|member| *member != self.id);
            state.return_messages(Some(self.id));
            state.rebalance(rng);
        });
    }
}
