//! Broadcasts cross through the messages and the real `:pg` scope that Phoenix.PubSub uses.

use purlin::pubsub::Publication;
use purlin_testkit::{TestCluster, TestErlang, in_time, until};

use super::{elixir, joining, until_connected};

/// The shell takes the place of Phoenix's adapter on its node.
const ADAPTER: &str = "
{:ok, _} = :pg.start(Phoenix.PubSub)
others = fn -> :pg.get_members(Phoenix.PubSub, App.PubSub.Adapter) -- [self()] end
broadcast = fn topic, it -> Enum.each(others.(), &send(&1, {:forward_to_local, topic, it, Phoenix.PubSub})) end
next = fn -> receive do {:forward_to_local, topic, it, _} -> {topic, it} end end
:pg.join(Phoenix.PubSub, App.PubSub.Adapter, self())";

#[tokio::test(flavor = "multi_thread")]
async fn a_message_crosses_once_also_after_the_relay_is_lost() {
    let Some(erlang) = TestErlang::start() else { return };
    let mut a = elixir(&erlang, "a", "");
    a.check(ADAPTER, ":ok");
    let join = [joining(&erlang, "n1"), joining(&erlang, "n2")];
    let cluster =
        TestCluster::builder().set("beam.nodes", "a@127.0.0.1").set("beam.pubsub", "App.PubSub");
    let cluster =
        cluster.set("beam.topics", "room/**, room/1").configure(move |n, it| join[n - 1](it));
    let mut cluster = cluster.start(2).await;
    until_connected(&cluster.nodes[&1], 1).await;
    until_connected(&cluster.nodes[&2], 1).await;
    until("there is one relay", || {
        cluster.nodes[&1].beam().is_relay() != cluster.nodes[&2].beam().is_relay()
    })
    .await;
    let relay = if cluster.nodes[&1].beam().is_relay() { 1 } else { 2 };
    let other = cluster.nodes[&(3 - relay)].clone();
    let mut all = other.pubsub().subscribe("**").unwrap();

    for expected in [relay, 3 - relay] {
        a.until("Enum.map(others.(), &node/1)", &format!(r#"[:"n{expected}@127.0.0.1"]"#));
        assert!(all.propagated(purlin_testkit::TIMEOUT).await);
        let interested = || other.pubsub().interested("room/1").unwrap();
        until("the relay has subscribed", || {
            expected != relay || interested().contains(cluster.nodes[&expected].id())
        })
        .await;

        a.check(
            r#"broadcast.("private", 0); Enum.each(1..100, &broadcast.("room:1", %{n: &1}))"#,
            ":ok",
        );
        for n in 1..=100 {
            let message = in_time(all.recv()).await.unwrap();
            assert_eq!(
                (message.topic().as_str(), &message.payload()[..]),
                ("room/1", format!(r#"{{"n":{n}}}"#).as_bytes())
            );
        }
        for (topic, text) in [("private", "0"), ("room/1", r#"{"a":1}"#), ("room/2", "2")] {
            other
                .pubsub()
                .publish(topic, Publication::new(text).content_type("application/json"))
                .unwrap();
            assert_eq!(in_time(all.recv()).await.unwrap().topic().as_str(), topic);
        }
        a.check("{next.(), next.()}", r#"{{"room:1", %{"a" => 1}}, {"room:2", 2}}"#);
        if expected == relay {
            a.check(":pg.join(Phoenix.PubSub, App.PubSub.Adapter_2, echo)", ":ok");
            a.until("length(:pg.get_members(Phoenix.PubSub, App.PubSub.Adapter_2))", "2");
            let direct = r#"send({App.PubSub.Adapter_2, node(hd(others.()))}, {:forward_to_local, "room:9", "", nil})"#;
            a.eval(direct);
            assert_eq!(in_time(all.recv()).await.unwrap().topic().as_str(), "room/9");
            cluster.nodes[&relay].beam().close().await;
            cluster.kill(relay).await;
        }
    }
    cluster.stop().await;
}
