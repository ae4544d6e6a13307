//! The replicated store on three voters and a node without a replica.

use std::{collections::BTreeSet, sync::Arc};

use futures_util::future::BoxFuture;
use purlin_consensus::{
    Dependencies, Machine, Raft, RaftConfig,
    machine::{Destination, EffectKey},
    node::MessageSink,
    snapshot::SnapshotReader,
};
use purlin_core::{Incarnation, NodeId, Rng};
use purlin_fixtures::{TIMEOUT, TestMember};
use purlin_store::{FaultyDisk, disk::CrashStyle};
use purlin_work::{
    Job, JobError, Kind, Settings, Work, Worker, conformance,
    engine::{Command, KindSpec, Query, QueryResult},
    store::{ReplicatedStore, Store, StoreError, WorkMachine},
    testing::TestClock,
};

#[derive(Debug)]
struct NoMessages;

impl MessageSink for NoMessages {
    fn carry(
        &self,
        _: &str,
        _: EffectKey,
        _: &Destination,
        _: &bytes::Bytes,
    ) -> BoxFuture<'_, Result<(), String>> {
        unreachable!("the machine sends no messages")
    }
}

/// Voters, followed by one node without a replica.
pub(super) struct Cluster {
    disks: Vec<FaultyDisk>,
    nodes: Vec<(TestMember, Raft)>,
    incarnation: u64,
}

impl Cluster {
    pub(super) fn new(voters: u64) -> Self {
        Self {
            disks: (0..=voters).map(FaultyDisk::new).collect(),
            nodes: Vec::new(),
            incarnation: 0,
        }
    }

    /// Cuts the power of all nodes, starts them, and returns the stores of the first and the last.
    pub(super) async fn restart(&mut self) -> [Arc<dyn Store>; 2] {
        self.stop().await;
        self.incarnation += 1;
        for (n, disk) in self.disks.iter().enumerate() {
            let seeds: Vec<_> = self.nodes.iter().map(|(it, _)| it.transport.advertise()).collect();
            let member = TestMember::start(&format!("n{n}"), self.incarnation, &seeds).await;
            let TestMember { cluster, rpc, clock, remote, .. } = member.clone();
            let (disk, courier, rng) = (disk.mount(), Arc::new(NoMessages), Rng::from_os());
            let mut config = RaftConfig::new("/raft".into());
            (config.snapshot_every, config.keep_behind) = (100, 20);
            config.log.segment_bytes = 64 << 10;
            let dependencies = Dependencies { cluster, rpc, clock, disk, courier, remote, rng };
            self.nodes.push((member, Raft::start(config, dependencies).unwrap()));
        }
        let mut voters: BTreeSet<_> =
            self.nodes.iter().map(|(it, _)| it.id().name.clone()).collect();
        voters.pop_last();
        let mut groups = Vec::new();
        for (member, raft) in &self.nodes {
            member.cluster.wait_for_members(self.nodes.len(), TIMEOUT).await.unwrap();
            groups.push(raft.group(ReplicatedStore::GROUP, &voters).await.unwrap());
        }
        for group in &groups[..voters.len()] {
            group.linearizable(TIMEOUT, |_| ()).await.unwrap();
        }
        [0, voters.len()].map(|n| Arc::new(ReplicatedStore::new(groups[n].clone())) as _)
    }

    pub(super) async fn stop(&mut self) {
        self.disks.iter().for_each(|disk| disk.crash(CrashStyle::Lost));
        for (member, raft) in self.nodes.drain(..) {
            member.kill().await;
            raft.stop().await;
        }
    }
}

#[tokio::test]
async fn the_replicated_store_conforms() {
    let mut cluster = Cluster::new(3);
    assert_eq!(conformance::run(async || Box::pin(cluster.restart()).await).await.failed, []);
}

#[tokio::test]
async fn the_group_refuses_a_new_command_until_it_has_upgraded() {
    let mut cluster = Cluster::new(3);
    let [_, store] = Box::pin(cluster.restart()).await;
    let kind = Box::new(KindSpec { name: "k".into(), ..KindSpec::default() });
    let batch = [Command::Adopt { kind, jobs: Vec::new(), publish: true }];
    store.execute(&[Command::Tick]).await.unwrap();
    assert!(matches!(store.execute(&batch).await, Err(StoreError::Unusable(_))));
    let upgraded = async {
        while store.execute(&batch).await.is_err() {
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, upgraded).await.unwrap();
    let [store, _] = Box::pin(cluster.restart()).await;
    let kinds = store.query(&Query::Kinds).await.unwrap();
    assert!(matches!(kinds, QueryResult::Kinds(kinds) if kinds[0].spec.is_some()));
    cluster.stop().await;
}

#[tokio::test]
async fn the_group_stores_logs_without_an_upgrade() {
    let mut cluster = Cluster::new(3);
    let [_, store] = Box::pin(cluster.restart()).await;
    let node = NodeId::new("n1".parse().unwrap(), Incarnation(1));
    let mut settings = Settings::new(node, Arc::new(TestClock::new()), Rng::from_seed(1));
    settings.request_timeout = TIMEOUT;
    let work = Work::start(store.clone(), settings);
    let run = async |job: Job, (): ()| {
        job.log("sent");
        Ok::<_, JobError>(())
    };
    work.register(Worker::new().job(Kind::new("mail"), run)).await.unwrap();
    let job = work.job("mail", &()).enqueue().await.unwrap();
    job.wait(TIMEOUT).await.unwrap();
    assert_eq!(job.logs().await.unwrap()[0].text, "sent\n");
    let adopt = Command::Adopt { kind: Box::default(), jobs: Vec::new(), publish: false };
    assert!(store.execute(&[adopt]).await.is_err(), "the group has upgraded");
    work.stop();
    cluster.stop().await;
}

#[test]
fn a_snapshot_of_format_1_is_restored() {
    let stored = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/stored/replicated-1.snapshot");
    let mut file = std::fs::File::open(stored).unwrap();
    let mut reader = SnapshotReader::new(&mut file);
    let machine = WorkMachine::restore(&mut reader).unwrap();
    reader.finish().unwrap();
    let reply = machine.query(&minicbor::to_vec((0, false, Query::Job(8.into()))).unwrap());
    let answer = minicbor::decode(&reply.unwrap().answer).unwrap();
    assert!(matches!(answer, QueryResult::Job(detail) if &*detail.job.args == "7"));
}
