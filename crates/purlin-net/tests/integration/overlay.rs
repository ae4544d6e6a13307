//! Peers that are dialled on demand, idle closes and relays.

use std::{
    io,
    net::SocketAddr,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use parking_lot::Mutex;
use purlin_core::Outcome;
use purlin_net::{
    Cause, ChannelId, Kernel, Listening, Method, Network, PartitionKey, Peer, PeerEvent, Rpc,
    Stream, Transport, TransportConfig, Urgency, network::BoxFuture,
};
use tokio::sync::Notify;

use crate::fixture::*;

const ECHO: Method<u64, u64> = Method::new("test.echo");
const CALLER: Method<(), String> = Method::new("test.caller");
const SOON: Duration = Duration::from_millis(20);

/// The kernel's network, in which a dial to one of these addresses never completes.
#[derive(Debug, Default)]
struct BlackHoles(Mutex<Vec<SocketAddr>>);

impl Network for BlackHoles {
    fn listen(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Listening>> {
        Kernel.listen(addr)
    }

    fn connect(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Stream>> {
        match self.0.lock().contains(&addr) {
            true => Box::pin(std::future::pending()),
            false => Kernel.connect(addr),
        }
    }
}

async fn start_with(mut config: TransportConfig, idle_after: Duration) -> Transport {
    config.keep_alive.interval = Duration::from_millis(10);
    config.keep_alive.silent_after = PATIENCE;
    let transport = start(config).await;
    transport.set_overlay(Some(idle_after));
    transport
}

fn add(at: &Transport, other: &Transport) -> Peer {
    at.add_peer_on_demand(other.node().clone(), other.local_addr()).unwrap()
}

/// Starts two transports, and returns each with its peer.
async fn on_demand(idle_after: Duration) -> [(Transport, Peer); 2] {
    let one = start_with(config("n1", 1), idle_after).await;
    let two = start_with(config("n2", 1), idle_after).await;
    let (to_two, to_one) = (add(&one, &two), add(&two, &one));
    [(one, to_two), (two, to_one)]
}

fn channels(peer: &Peer) -> Vec<ChannelId> {
    peer.stats().iter().map(|connection| connection.channel).collect()
}

/// Opens `bulk` and waits until it closes, which shows that more than the idle time has passed.
async fn outlast_idle_time(transport: &Transport, peer: &Peer) {
    let mut events = transport.events();
    peer.send(ChannelId::BULK, SERVICE, PartitionKey::ZERO, Urgency::Now, |_| ()).unwrap();
    event(&mut events, "bulk closes", |event| match event {
        PeerEvent::ChannelDown { channel: ChannelId::BULK, cause: Cause::Idle, .. } => Some(()),
        _ => None,
    })
    .await;
}

#[tokio::test]
async fn a_message_dials_only_its_channel_which_closes_when_idle() {
    let [(one, to_two), (two, to_one)] = on_demand(SOON).await;
    let received = Collector::on(&two);
    for round in 1..=2 {
        send(&to_two, b"hello");
        until("both sides close", || [&one, &two].map(|it| it.stats().idle_closes) == [round; 2])
            .await;
        assert_eq!((one.stats().dials, two.stats().dials), (round, 0));
    }
    assert_eq!(received.count(), 2);
    assert!([to_two, to_one].iter().all(|peer| !peer.is_up() && !peer.is_down()));
}

#[tokio::test]
async fn control_stays_open_while_one_side_holds_it_and_then_closes_without_a_failure() {
    let [(one, to_two), (two, to_one)] = on_demand(SOON).await;
    let (mut here, mut there) = (one.events(), two.events());
    let hold = to_two.hold();
    until("the peers are up", || to_two.is_up() && to_one.is_up()).await;
    outlast_idle_time(&one, &to_two).await;
    assert_eq!((channels(&to_two), one.stats().dials), (vec![ChannelId::CONTROL], 2));
    drop(hold);
    for events in [&mut here, &mut there] {
        event(events, "the peer is idle", |event| match event {
            PeerEvent::Down { cause, .. } => panic!("the peer is down: {cause}"),
            event => matches!(event, PeerEvent::Idle { .. }).then_some(()),
        })
        .await;
    }
    let _hold = to_one.hold();
    until("the peers are up again", || to_two.is_up() && to_one.is_up()).await;
}

#[tokio::test]
async fn a_connection_stays_open_while_the_overlay_is_off_on_one_side() {
    let [(one, to_two), (two, _)] = on_demand(SOON).await;
    let three = start_with(config("n3", 1), SOON).await;
    two.set_overlay(None);
    send(&to_two, b"hello");
    until("stream is open", || !channels(&to_two).is_empty()).await;
    add(&three, &one);
    outlast_idle_time(&one, &add(&one, &three)).await;
    assert_eq!(channels(&to_two), [ChannelId::STREAM]);
}

#[tokio::test]
async fn an_unanswered_call_and_withheld_credit_keep_their_connections() {
    let [(one, to_two), (two, _)] = on_demand(SOON).await;
    let (rpc, served, answer) = (Rpc::new(&one), Rpc::new(&two), Arc::new(Notify::new()));
    let signal = Arc::clone(&answer);
    let handler = move |_, number| {
        let signal = Arc::clone(&signal);
        async move {
            signal.notified().await;
            Ok(number)
        }
    };
    served.serve(ECHO, handler).unwrap();
    let received = Collector::on(&two);
    received.hold.store(true, Ordering::Relaxed);
    send(&to_two, b"withheld");
    let (reply, ()) = tokio::join!(rpc.call(&to_two, ECHO, &7, PATIENCE), async {
        until("both have arrived", || served.in_flight() == 1 && received.count() == 1).await;
        outlast_idle_time(&one, &to_two).await;
        assert_eq!(channels(&to_two), [ChannelId::RPC, ChannelId::STREAM]);
        answer.notify_one();
    });
    assert_eq!(reply, Ok(7));
    received.release();
    until("all connections close", || channels(&to_two).is_empty()).await;
}

/// With no idle time, connections close in the middle of the traffic.
#[tokio::test]
async fn idle_closes_lose_and_reorder_no_message_and_fail_no_call() {
    let sides = on_demand(Duration::ZERO).await;
    let received = sides.each_ref().map(|(transport, _)| Collector::on(transport));
    let rpcs = sides.each_ref().map(|(transport, _)| Rpc::new(transport));
    for rpc in &rpcs {
        let handler = async |_, number| {
            tokio::task::yield_now().await;
            Ok(number)
        };
        rpc.serve(ECHO, handler).unwrap();
    }
    let work = async |at: usize| {
        let ((transport, peer), mut sent) = (&sides[at], Vec::new());
        while transport.stats().idle_closes < 60 {
            let number = sent.len() as u64;
            sent.push(number.to_be_bytes().to_vec());
            send(peer, &number.to_be_bytes());
            assert_eq!(rpcs[at].call(peer, ECHO, &number, PATIENCE).await, Ok(number));
        }
        until("all messages arrive", || received[1 - at].count() >= sent.len()).await;
        assert!(*received[1 - at].messages.lock() == sent);
    };
    within("sixty idle closes", async { tokio::join!(work(0), work(1)) }).await;
}

#[tokio::test]
async fn a_call_to_an_idle_peer_that_has_exited_is_not_done() {
    let [(one, to_two), (two, _)] = on_demand(SOON).await;
    outlast_idle_time(&one, &to_two).await;
    two.close();
    two.closed().await;
    let error = Rpc::new(&one).call(&to_two, ECHO, &1, PATIENCE).await.unwrap_err();
    assert_eq!(error.outcome(), Outcome::NotDone, "{error}");
}

#[tokio::test]
async fn dials_on_demand_wait_at_their_limit_and_a_held_peer_does_not() {
    let (holes, mut settings) = (Arc::new(BlackHoles::default()), config("n1", 1));
    holes.0.lock().push(refusing_addr());
    (settings.network, settings.dials_max) = (holes, 2);
    settings.reconnect.connect_within = PATIENCE;
    let (one, two) = (start_with(settings, SOON).await, transport("n2").await);
    for n in 3..9 {
        let peer = one.add_peer_on_demand(node(&format!("n{n}"), 1), refusing_addr());
        send(&peer.unwrap(), b"hello");
    }
    let held = one.add_peer(two.node().clone(), two.local_addr()).unwrap();
    until("the held peer is up", || held.is_up()).await;
    assert_eq!(one.stats().dials, 3);
}

/// Starts a dialler, a relay and a target. The dialler cannot reach the target directly.
async fn broken_link(target: TransportConfig) -> [Transport; 3] {
    let (holes, mut settings) = (Arc::new(BlackHoles::default()), config("n1", 1));
    settings.network = Arc::<BlackHoles>::clone(&holes);
    let dialler = start_with(settings, PATIENCE).await;
    let relay = start_with(config("n2", 1), PATIENCE).await;
    let target = start_with(target, PATIENCE).await;
    holes.0.lock().push(target.local_addr());
    add(&relay, &dialler);
    add(&target, &dialler);
    let to_relay = dialler.add_peer(relay.node().clone(), relay.local_addr()).unwrap();
    until("the relay is up", || to_relay.is_up()).await;
    [dialler, relay, target]
}

#[tokio::test]
async fn a_relayed_call_reaches_its_target_from_its_true_origin() {
    let [dialler, relay, target] = broken_link(config("n3", 1)).await;
    add(&relay, &target);
    let (served, received) = (Rpc::new(&target), Collector::on(&target));
    served.serve(CALLER, async |context, ()| Ok(context.from.name.to_string())).unwrap();
    let peer = add(&dialler, &target);
    let large = vec![7; 3 << 20];
    send(&peer, &large);
    let reply = Rpc::new(&dialler).call(&peer, CALLER, &(), PATIENCE).await;
    assert_eq!(reply.as_deref(), Ok("n1"));
    until("the large message arrives", || received.count() == 1).await;
    assert!(received.messages.lock()[0] == large);
    assert_eq!((dialler.stats().dials_relayed, relay.stats().relayed), (2, 2));
}

#[tokio::test]
async fn the_member_policy_of_the_target_holds_through_a_relay() {
    let (dir, mut settings) = (tempfile::TempDir::new().unwrap(), config("n3", 1));
    let policy = settings.policy_file.insert(dir.path().join("policy.toml"));
    let grants = "[[grant]]\nmembers = [\"n1\", \"n3\"]\n\
                  [[grant]]\nmembers = [\"n2\"]\nmethods = [\"test.*\"]";
    std::fs::write(policy, grants).unwrap();
    let [dialler, relay, target] = broken_link(settings).await;
    let served = Rpc::new(&target);
    served.serve(ECHO, async |_, number| Ok(number)).unwrap();
    assert_eq!(Rpc::new(&relay).call(&add(&relay, &target), ECHO, &1, PATIENCE).await, Ok(1));
    let denied = Rpc::new(&dialler).call(&add(&dialler, &target), ECHO, &1, PATIENCE).await;
    assert!(matches!(denied, Err(purlin_net::CallError::Rejected { .. })), "{denied:?}");
}

#[tokio::test]
async fn a_relay_dials_only_its_own_members() {
    let [dialler, relay, target] = broken_link(config("n3", 1)).await;
    let before = relay.stats().connections_accepted;
    let called = Rpc::new(&dialler).call(&add(&dialler, &target), ECHO, &1, PATIENCE).await;
    assert_eq!(called.unwrap_err().outcome(), Outcome::NotDone);
    assert!(relay.stats().connections_accepted > before);
    assert_eq!(target.stats().connections_accepted, 0);
}

#[tokio::test]
async fn a_relayed_connection_returns_to_a_repaired_link_and_fails_no_call() {
    let holes = Arc::new(BlackHoles::default());
    let in_mesh = async |name, network: Arc<dyn Network>| {
        let mut settings = config(name, 1);
        (settings.network, settings.relays_in_mesh, settings.reconnect.max) = (network, true, SOON);
        start(settings).await
    };
    let (dialler, relay, target) = tokio::join!(
        in_mesh("n1", Arc::<BlackHoles>::clone(&holes)),
        in_mesh("n2", Arc::new(Kernel)),
        in_mesh("n3", Arc::<BlackHoles>::clone(&holes))
    );
    holes.0.lock().extend([dialler.local_addr(), target.local_addr()]);
    let _holds = [&dialler, &target].map(|end| (add(&relay, end), add(end, &relay).hold()));
    let (peer, _) = (add(&dialler, &target), add(&target, &dialler));
    let (_hold, rpc, served) = (peer.hold(), Rpc::new(&dialler), Rpc::new(&target));
    served.serve(ECHO, async |_, number| Ok(number)).unwrap();
    until("both ends report the relay", || peer.is_up() && target.relayed_peers().len() == 1).await;
    assert_eq!(rpc.call(&peer, ECHO, &1, PATIENCE).await, Ok(1));
    holes.0.lock().clear();
    let calls = async {
        while !dialler.relayed_peers().is_empty() || !peer.is_up() {
            assert_eq!(rpc.call(&peer, ECHO, &2, PATIENCE).await, Ok(2));
        }
    };
    within("the direct link is used", calls).await;
    relay.close();
    assert_eq!(rpc.call(&peer, ECHO, &3, PATIENCE).await, Ok(3));
}
