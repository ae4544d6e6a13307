//! Three BEAM nodes and two Purlin nodes share a `:pg` scope.

use std::collections::BTreeMap;

use purlin::{prelude::*, process::Metadata};
use purlin_testkit::{TestBeam, TestCluster, TestErlang, until};

use super::{Counter, CounterHandle, elixir, joining, term, until_connected};

/// Adds 300 processes to groups. It kills 100 of them and removes 50, so 150 members remain.
const CHURN: &str = r#"
for n <- 1..300 do
  pid = spawn(fn -> Process.sleep(:infinity) end)
  :ok = :pg.join("g#{rem(n, 7)}", pid)
  if rem(n, 3) == 0, do: Process.exit(pid, :kill)
  if rem(n, 6) == 1, do: :pg.leave("g#{rem(n, 7)}", pid)
end; :ok"#;

/// Waits until all five nodes have `count` members, with the same groups and nodes.
async fn until_equal(cluster: &TestCluster, beams: &mut [TestBeam], count: usize) {
    let view = |node: &Node| {
        let mut counts = BTreeMap::<_, usize>::new();
        for member in (0..7).flat_map(|n| node.groups().members(&format!("g{n}"))) {
            let own = format!("{}@127.0.0.1", member.at.owner.name);
            let on = member.metadata.get("beam_node").unwrap_or(&own);
            *counts.entry(format!("{} {on}", member.key)).or_default() += 1;
        }
        counts
    };
    let agree = || {
        view(&cluster.nodes[&1]).values().sum::<usize>() == count
            && view(&cluster.nodes[&1]) == view(&cluster.nodes[&2])
    };
    until("the Purlin nodes agree", agree).await;
    let expected = Vec::from_iter(
        view(&cluster.nodes[&1]).iter().map(|(key, count)| format!("{key} {count}")),
    )
    .join(",");
    let code = r##"for(group <- :pg.which_groups(), pid <- :pg.get_members(group), do: "#{group} #{node(pid)}")
        |> Enum.frequencies() |> Enum.sort() |> Enum.map_join(",", fn {key, count} -> "#{key} #{count}" end)"##;
    beams.iter_mut().for_each(|it| it.until(code, &format!("{expected:?}")));
}

#[tokio::test(flavor = "multi_thread")]
async fn groups_are_equal_after_joins_crashes_and_a_partition() {
    let Some(erlang) = TestErlang::start() else { return };
    let mut beams =
        Vec::from(["a", "b", "c"].map(|it| elixir(&erlang, it, "-kernel start_pg true")));
    beams[0].check(r#"Node.connect(:"b@127.0.0.1") and Node.connect(:"c@127.0.0.1")"#, "true");
    let join = [joining(&erlang, "n1"), joining(&erlang, "n2")];
    let cluster = TestCluster::builder().set("beam.nodes", "a@127.0.0.1").set("beam.scopes", "pg");
    let cluster = cluster.configure(move |n, it| join[n - 1](it)).start(2).await;
    for node in [&cluster.nodes[&1], &cluster.nodes[&2]] {
        until_connected(node, 3).await;
        node.beam().export_members::<Counter>().unwrap();
        for n in 0..50 {
            let counter = CounterHandle::spawn(node.processes()).await.unwrap();
            let process = counter.address().local().unwrap().untyped();
            node.groups().join(&format!("g{}", n % 7), &process, Metadata::default()).unwrap();
            if n % 2 == 0 {
                process.kill();
            }
        }
    }
    beams.iter_mut().for_each(|it| it.check(CHURN, ":ok"));
    until_equal(&cluster, &mut beams, 500).await;

    let own = r#"Enum.find(:pg.get_members("g1"), &(node(&1) == :"n2@127.0.0.1"))"#;
    beams[1].check(&format!("GenServer.call({own}, {{:add, 3}})"), "{:ok, 3}");
    beams[1].check(":pg.join({:echo, 1}, echo)", ":ok");
    until("the member is mirrored", || cluster.nodes[&2].groups().count("{:echo, 1}") == 1).await;
    let member = cluster.nodes[&2]
        .beam()
        .member(&cluster.nodes[&2].groups().members("{:echo, 1}")[0])
        .unwrap();
    assert_eq!(member.call(&term(":hello")).await, Ok(term(":hello")));
    beams[1].check(":pg.leave({:echo, 1}, echo)", ":ok");

    // A wrong cookie keeps `c` apart from both Purlin nodes.
    let cut =
        "for n <- Node.list(:hidden), do: (Node.set_cookie(n, :wrong); Node.disconnect(n); n)";
    beams[2].check(&format!("cut = {cut}; length(cut)"), "2");
    beams[2].check(CHURN, ":ok");
    let total =
        |node: &Node| node.groups().list("g", None, 10).iter().map(|it| it.1).sum::<usize>();
    until("the members of c are gone", || total(&cluster.nodes[&1]) == 350).await;
    beams[2].check("Enum.each(cut, &Node.set_cookie(&1, Node.get_cookie()))", ":ok");
    until_equal(&cluster, &mut beams, 650).await;

    beams[0].check("{:global.sync(), :global.register_name(:one, echo)}", "{:ok, :yes}");
    beams[2].check("node(:global.whereis_name(:one))", r#":"a@127.0.0.1""#);
    beams[0]
        .check("{answers, []} = :rpc.multicall(:mnesia, :start, []); answers", "[:ok, :ok, :ok]");
    let create = "{:ok, [_, _]} = :mnesia.change_config(:extra_db_nodes, Node.list())
        {:atomic, :ok} = :mnesia.create_table(:t, ram_copies: [node() | Node.list()])
        :mnesia.sync_transaction(fn -> :mnesia.write({:t, 1, 2}) end)";
    beams[0].check(create, "{:atomic, :ok}");
    beams[2].check(":mnesia.dirty_read(:t, 1)", "[{:t, 1, 2}]");

    drop(beams.pop());
    until_equal(&cluster, &mut beams, 350).await;
    cluster.stop().await;
}
