//! Calls, monitors and links in both directions.

use std::time::Duration;

use purlin::{
    beam::{Atom, BeamError, Term},
    prelude::*,
    process::Server,
};
use purlin_testkit::{TestErlang, in_time, until};

use super::{elixir, export_counter, start, term};

/// Makes 500 terms of all kinds from a fixed seed.
const TERMS: &str = "
:rand.seed(:exsss, {1, 2, 3})
make = fn make, depth ->
  some = fn -> for _ <- 1..(:rand.uniform(6) - 1)//1, do: make.(make, depth - 1) end
  case :rand.uniform(if depth == 0, do: 10, else: 14) do
    1 -> :rand.uniform(Integer.pow(2, :rand.uniform(80))) * Enum.random([1, -1])
    2 -> :rand.normal() * :math.pow(10, :rand.uniform(600) - 300)
    3 -> Enum.random([:a, nil, :\"\", :\"größe\", String.to_atom(String.duplicate(\"日\", 255))])
    4 -> :rand.bytes(:rand.uniform(300) - 1)
    5 -> Enum.random([self(), make_ref(), hd(Port.list()), :erlang.alias()])
    6 -> Enum.random([&Enum.sum/1, <<1::3>>, -0.0])
    7 -> Enum.to_list(0..:rand.uniform(300))
    8 -> List.to_tuple(Enum.to_list(1..300))
    9 -> -Integer.pow(7, 900)
    10 -> Map.new(1..40, &{&1, &1 / 1}) |> Map.put(1.0, :float)
    11 -> some.()
    12 -> List.to_tuple(some.())
    13 -> Map.new(some.(), &{&1, some.()})
    14 -> [make.(make, depth - 1) | :tail]
  end
end
terms = [fn -> :closure end | for(_ <- 1..499, do: make.(make, 3))]
Enum.count(terms, &(GenServer.call(counter, {:echo, &1}, 60_000) === &1))";

struct Linked;

impl Server for Linked {
    const KIND: &str = "linked";
    type Args = purlin::process::AnyProcess;

    async fn init(other: Self::Args, context: &mut Context<Self>) -> Result<Self, ExitReason> {
        context.link(other);
        Ok(Self)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_release_exchanges_terms_groups_and_names() {
    for erlang in TestErlang::releases() {
        let node = start(&erlang, &[("beam.scopes", "pg"), ("beam.visible", "true")]).await;
        let mut a = elixir(&erlang, "a", "-kernel start_pg true");
        a.check(TERMS, "500");
        let sent = term(r#"{-9223372036854775809, 1.5e300, :"a b", "é", [a: %{1 => [[]]}]}"#);
        assert_eq!(node.beam().process(&a.name, "Echo").unwrap().call(&sent).await, Ok(sent));
        assert_eq!(node.beam().rpc(&a.name, "Enum", "sum", &(vec![1, 2, 3],)).await, Ok(6));

        a.check(":pg.join(:room, echo)", ":ok");
        until("the member is mirrored", || node.groups().count(":room") == 1).await;

        a.check("{Node.list(), Node.ping(p), :global.sync()}", r#"{[:"p@127.0.0.1"], :pong, :ok}"#);
        a.check(":global.trans({:lock, self()}, fn -> :ran end)", ":ran");
        a.check("{[_], []} = :rpc.multicall([p], File, :cwd, []); :ok", ":ok");
        node.beam().register_global("counter").await.unwrap();
        a.check("GenServer.call({:global, :counter}, {:add, 2})", "{:ok, 2}");
        node.shutdown().await;
        a.until(":global.whereis_name(:counter)", ":undefined");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn elixir_reaches_only_the_exported_methods() {
    let Some(erlang) = TestErlang::start() else { return };
    let (node, mut a) = (start(&erlang, &[]).await, elixir(&erlang, "a", ""));
    a.check(
        "for n <- 1..9, do: GenServer.cast(counter, {:append, n}); GenServer.call(counter, :get)",
        "123456789",
    );
    a.check(
        "GenServer.call(counter, {:add, 9_223_372_036_854_775_807})",
        r#"{:error, "too large"}"#,
    );
    a.check("{Node.list(), Node.list(:hidden)}", r#"{[], [:"p@127.0.0.1"]}"#);
    let refused = [
        (":missing", "has no method :missing"),
        (r#"{:add, "1"}"#, "invalid arguments"),
        ("{:echo, Enum.reduce(1..200, [], &[&1, &2])}", "deeper than 128"),
        ("{:echo, :binary.copy(<<0>>, 17_000_000)}", "exceeds limit"),
    ];
    for (request, cause) in refused {
        let exit = a.eval(&format!(
            "try do GenServer.call(counter, {request}, 60_000) catch :exit, {{why, _}} -> why end"
        ));
        assert!(exit.starts_with("{:purlin, :not_done,") && exit.contains(cause), "{exit}");
    }
    assert!(a.eval("GenServer.call({:other, p}, :get)").starts_with("{:exit, {:noproc,"));
    assert!(
        a.eval(r#":rpc.call(p, System, :cmd, ["true", []])"#)
            .starts_with("{:badrpc, {:EXIT, {:undef,")
    );
    assert!(a.eval("GenServer.stop(counter)").contains("no system messages"));
    let atoms = r#"Enum.map(1..200_000, &String.to_atom("a#{&1}"))"#;
    a.check(&format!("length(GenServer.call(counter, {{:echo, {atoms}}}, 60_000))"), "200000");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_to_elixir_has_three_outcomes() {
    let Some(erlang) = TestErlang::start() else { return };
    let (node, a) = (start(&erlang, &[]).await, elixir(&erlang, "a", ""));
    let beam = node.beam().within(purlin_testkit::TIMEOUT);
    let (echo, ask) = (beam.process(&a.name, "Echo").unwrap(), |name: &str| Atom(name.into()));
    echo.cast(&1).await.unwrap();
    assert_eq!(echo.call(&ask("seen")).await, Ok(vec![1]));
    assert_eq!(beam.rpc(&a.name, "IO", "puts", &("printed",)).await, Ok(()));

    let short = Duration::from_millis(50);
    assert_eq!(echo.within(short).call::<Term>(&ask("hang")).await, Err(BeamError::NoReply(short)));
    assert_eq!(echo.call::<Term>(&ask("crash")).await, Err(BeamError::Exited(term(":boom"))));
    assert!(matches!(echo.call::<Term>(&1).await, Err(BeamError::NoProcess(_))));
    assert!(matches!(
        beam.rpc::<Term>(&a.name, "No", "such", &()).await,
        Err(BeamError::NoFunction(_))
    ));
    assert!(matches!(
        beam.rpc::<Term>(&a.name, "erlang", "div", &(1, 0)).await,
        Err(BeamError::Exited(_))
    ));
    assert!(matches!(
        beam.process(&a.name, "pg").unwrap().send(&1).await,
        Err(BeamError::Invalid(_))
    ));
    assert!(matches!(
        beam.rpc::<Term>(&a.name, "erlang", "halt", &()).await,
        Err(BeamError::Disconnected(_))
    ));
    assert!(matches!(beam.ping(&a.name).await, Err(BeamError::Unreachable { .. })));
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn monitors_and_links_fire_in_both_directions() {
    let Some(erlang) = TestErlang::start() else { return };
    let (node, mut a) = (start(&erlang, &[]).await, elixir(&erlang, "a", ""));
    a.check("Process.flag(:trap_exit, true); ref = Process.monitor(counter); :ok", ":ok");
    assert!(a.eval("GenServer.call(counter, :crash)").starts_with("{:exit,"));
    a.check("receive do {:DOWN, ^ref, _, _, {why, _}} -> why end", ":panicked");

    let counter = export_counter(&node).await;
    node.beam().register_global("counter").await.unwrap();
    a.check(
        "Process.link(pid = :global.whereis_name(:counter)); GenServer.call(counter, :get)",
        "0",
    );
    counter.address().local().unwrap().untyped().kill();
    a.check("receive do {:EXIT, ^pid, why} -> why end", ":killed");

    let echo = node.beam().process(&a.name, "Echo").unwrap();
    let linked = node
        .processes()
        .spawn::<Linked>(echo.link().await.unwrap(), SpawnOptions::default())
        .await
        .unwrap();
    let exited = tokio::spawn(async move { echo.exited().await });
    a.until("Process.info(echo, :monitored_by) |> elem(1) |> length()", "1");
    drop(a);
    assert_eq!(in_time(exited).await.unwrap(), term(":noconnection"));
    until("the link ends the process", || !linked.untyped().is_alive()).await;
    node.shutdown().await;
}
