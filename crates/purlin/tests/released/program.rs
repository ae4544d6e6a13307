//! A car park that uses each level of the library as release 0.1.0 documented it.

use std::{collections::BTreeSet, error::Error, io, time::Duration};

use purlin::{
    agreement::{
        Effects, Machine, Meta,
        client::{KvError, LockOptions},
        services::{Holding, LockService},
        snapshot::{Cut, SnapshotReader, SnapshotWriter},
    },
    cache::CacheConfig,
    dist::{
        SyncTo,
        singleton::Turn,
        supervisor::{Birth, ChildOptions, Kind, KindError},
    },
    net::rpc::{Method, Rejection},
    prelude::*,
    process::{ChildSpec, Metadata, Strategy, SupervisorSpec},
    replica::{
        flag::{Asker, Flag, Rollout},
        flags::Reason,
    },
};

type Checked<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;

const WITHIN: Duration = Duration::from_secs(30);
const VOTERS: [&str; 2] = ["east", "west"];

/// The cars on one deck of the car park.
struct Deck {
    plates: BTreeSet<String>,
}

#[purlin::server]
impl Deck {
    #[init]
    fn new(plates: BTreeSet<String>) -> Self {
        Self { plates }
    }

    #[call]
    fn park(&mut self, plate: String) -> usize {
        self.plates.insert(plate);
        self.plates.len()
    }

    #[cast]
    fn leave(&mut self, plate: String) {
        self.plates.remove(&plate);
    }
}

struct Decks;

impl Kind for Decks {
    const NAME: &'static str = "deck";
    type Server = Deck;
    type Args = ();
    type State = BTreeSet<String>;

    fn args(&self, (): (), birth: Birth<Self::State>) -> Result<Self::State, KindError> {
        Ok(birth.state.unwrap_or_default())
    }

    fn hand_off(&self, deck: &mut Deck) -> Option<Self::State> {
        Some(deck.plates.clone())
    }
}

/// The highest number of cars that was reported.
#[derive(Default)]
struct Peak {
    cars: u32,
}

impl Machine for Peak {
    const NAME: &'static str = "peak";
    const VERSION: u32 = 1;
    type Command = u32;
    type Reply = bool;

    fn apply(&mut self, _: &Meta, cars: u32, _: &mut Effects) -> bool {
        let is_record = cars > self.cars;
        self.cars = self.cars.max(cars);
        is_record
    }

    fn snapshot(&self, into: &mut SnapshotWriter<'_>) -> io::Result<()> {
        into.record(&self.cars)
    }

    fn restore(from: &mut SnapshotReader<'_>) -> Result<Self, Cut> {
        from.record().map(|cars| Self { cars })
    }
}

/// Runs `test` on a cluster of two voters.
async fn on_two_nodes(test: impl AsyncFnOnce(&Node, &Node) -> Checked) -> Checked {
    let (authority, dir) = (DevAuthority::new()?, tempfile::tempdir()?);
    let [east, west] = VOTERS.map(|name| {
        let builder = Node::builder().name(name).dev(&authority);
        builder.data_dir(dir.path().join(name)).raft_voters(VOTERS)
    });
    let east = east.start().await?;
    let west = west.join([east.cluster_addr()]).start().await?;
    for node in [&east, &west] {
        node.cluster().wait_for_members(2, WITHIN).await?;
    }
    let outcome = tokio::time::timeout(2 * WITHIN, Box::pin(test(&east, &west))).await;
    west.shutdown().await;
    east.shutdown().await;
    outcome?
}

/// Waits for `condition`. [`on_two_nodes`] sets the deadline.
async fn until(condition: impl Fn() -> bool) {
    let mut poll = tokio::time::interval(Duration::from_millis(5));
    while !condition() {
        poll.tick().await;
    }
}

#[tokio::test]
async fn a_local_node_supervises_a_server() -> Checked {
    let node: LocalNode = Node::builder().name("kiosk").local().start().await?;
    let child = ChildSpec::remote_server::<Deck>("deck", BTreeSet::new);
    let spec = SupervisorSpec::new(Strategy::OneForOne);
    let spec = spec.child(child.options(SpawnOptions::named("deck")));
    let supervisor = node.processes().supervise(spec).await?;
    let deck = DeckHandle::from(node.processes().whereis::<Deck>("deck").ok_or("not started")?);
    deck.park("A 1".into()).await?;
    deck.leave("A 1".into()).await?;
    assert_eq!(deck.park("B 2".into()).await?, 1);
    supervisor.shutdown().await;
    let late = deck.park("C 3".into()).await;
    assert_eq!(late.map_err(|error| error.outcome()), Err(Outcome::NotDone));
    node.shutdown(WITHIN).await;
    Ok(())
}

#[tokio::test]
async fn messages_reach_another_node() -> Checked {
    const FEE: Method<u32, u32> = Method::new("park.fee");
    on_two_nodes(async |east, west| {
        east.rpc().serve(FEE, async |_, hours| Ok::<_, Rejection>(hours * 3))?;
        assert_eq!(west.rpc().call(&east.id().name, FEE, &4, WITHIN).await?, 12);

        let mut gates = west.pubsub().subscribe("gate/*")?;
        assert!(gates.propagated(WITHIN).await);
        east.pubsub().publish("gate/1", "open")?;
        assert_eq!(gates.recv().await.ok_or("closed")?.payload().as_ref(), b"open");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn names_resolve_on_another_node() -> Checked {
    on_two_nodes(async |east, west| {
        let options = SpawnOptions::named("roof");
        DeckHandle::spawn_with(east.processes(), options, BTreeSet::new()).await?;
        let roof = east.processes().whereis::<Deck>("roof").ok_or("not started")?;
        east.registry().register("deck:roof", &roof, Metadata::default())?;
        east.groups().join("decks", &roof, Metadata::default())?;
        let _present = east.presence().track_while_held("staff", "kim", Metadata::default())?;
        east.registry().sync_to(SyncTo::All, WITHIN).await?;

        let by_node = west.remote().whereis::<Deck>(&east.id().name, "roof", WITHIN).await?;
        DeckHandle::from(by_node.ok_or("not found")?).park("A 1".into()).await?;
        let by_name = west.registry().address::<Deck>("deck:roof")?.ok_or("not registered")?;
        assert_eq!(DeckHandle::from(by_name).within(WITHIN).park("B 2".into()).await?, 2);
        until(|| west.groups().members("decks").len() == 1).await;
        until(|| west.presence().count("staff") == 1).await;
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_drain_moves_a_child_with_its_state() -> Checked {
    on_two_nodes(async |east, west| {
        let (leaving, staying) = (west.supervisor("park")?, east.supervisor("park")?);
        leaving.register_kind(Decks)?;
        let child = leaving.start_child::<Decks>("roof", &(), ChildOptions::default()).await?;
        DeckHandle::from(child.address()).park("A 1".into()).await?;
        staying.register_kind(Decks)?;
        until(|| leaving.hosts("deck").len() == 2).await;
        west.drain(Some(WITHIN)).await;
        let moved = DeckHandle::from(staying.actor::<Decks>("roof").address());
        assert_eq!(moved.within(WITHIN).park("B 2".into()).await?, 2);
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_singleton_gets_a_fencing_token() -> Checked {
    on_two_nodes(async |east, _| {
        let (started, mut token) = tokio::sync::watch::channel(0);
        let sweep = move |turn: Turn| {
            started.send_replace(turn.token);
            std::future::pending::<Result<(), String>>()
        };
        east.singleton("sweeper")?.run(sweep).await?;
        token.wait_for(|token| *token > 0).await?;
        east.singleton("sweeper")?.stop().await?;
        Ok(())
    })
    .await
}

async fn set_tariff(locks: &impl LockService) -> Checked {
    let guard = locks.lock("tariff", LockOptions::default()).await?;
    guard.fenced_write("tariff", "4").await?;
    Ok(())
}

#[tokio::test]
async fn coordination_is_linearizable_across_nodes() -> Checked {
    on_two_nodes(async |east, west| {
        east.coordination().ok_or("no voters")?.linearizable(WITHIN, |_| ()).await?;
        let kv = east.kv().ok_or("no voters")?;
        let first = kv.put("tariff", "3").await?;
        set_tariff(west.coordinator().ok_or("no voters")?).await?;
        let stale = kv.put_if("tariff", "5", first.version).await;
        assert!(matches!(stale, Err(KvError::Conflict { .. })), "{stale:?}");
        assert_eq!(kv.get("tariff").await?.entry.ok_or("missing")?.value, "4");

        let options = LockOptions { owner: "kim".into(), ..LockOptions::default() };
        let won = west.elections().ok_or("no voters")?.campaign("warden", options).await?;
        let leader = east.elections().ok_or("no voters")?.leader("warden").await?;
        assert_eq!(leader.ok_or("no leader")?.owner, "kim");
        won.resign(WITHIN).await;
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_users_state_machine_is_replicated() -> Checked {
    on_two_nodes(async |east, west| {
        let voters = BTreeSet::from([east.id().name.clone(), west.id().name.clone()]);
        let (here, there) = tokio::try_join!(
            east.raft().ok_or("no voters")?.group::<Peak>("peak", &voters),
            west.raft().ok_or("no voters")?.group::<Peak>("peak", &voters),
        )?;
        assert!(here.command(&80, WITHIN).await?.reply);
        assert_eq!(there.linearizable(WITHIN, |peak: &Peak| peak.cars).await?.value, 80);
        Ok(())
    })
    .await
}

#[tokio::test]
async fn replicated_data_converges() -> Checked {
    on_two_nodes(async |east, west| {
        east.crdt().add("cars", 4)?;
        west.crdt().add("cars", -1)?;
        east.crdt().map("bays")?.put("7", "A 1")?;
        east.crdt().append_text("sign", "open")?;
        east.ephemeral().put("gate/1", "up", Some(2 * WITHIN))?;
        let reason = Reason { who: "kim".into(), why: "holiday".into() };
        east.flags().define("free", Flag { otherwise: Rollout::On, ..Flag::default() }, &reason)?;

        let (data, bays) = (west.crdt(), west.crdt().map("bays")?);
        until(|| data.get(b"cars").is_some_and(|cars| cars.count() == 3)).await;
        until(|| bays.get("7").is_some() && data.text(b"sign") == "open").await;
        until(|| west.ephemeral().get(b"gate/1").is_some()).await;
        until(|| west.flags().evaluate("free", &Asker::default()).on).await;

        let fees = west.cache::<u32>("fees", CacheConfig::local())?;
        fees.put("A 1", &12).await?;
        assert_eq!(fees.get("A 1").await?, Some(12));
        Ok(())
    })
    .await
}
