//! Calls and broadcasts between Elixir and Purlin, beside calls between two Elixir nodes.

use std::{error::Error, time::Instant};

use purlin::{
    prelude::*,
    pubsub::{Overflow, SubscribeOptions},
};
use purlin_fixtures::{TIMEOUT, TestErlang};

use crate::case::{Case, LimitRow, Measurement, Readings, reported};
use crate::failure::Failure;

const ROUNDS: usize = 7;

/// `calls` returns the nanoseconds per call.
const MODULE: &str = "
defmodule B do
  use GenServer
  def init(sum), do: {:ok, sum}
  def handle_call({:add, n}, _, sum), do: {:reply, sum + n, sum + n}
  def time(count, run), do: div(elem(:timer.tc(run), 0) * 1000, count)
  def calls(node, callers, count) do
    run = fn -> Enum.each(1..div(count, callers), fn _ -> GenServer.call({:adder, node}, {:add, 1}) end) end
    time(count, fn -> Task.await_many(Enum.map(1..callers, fn _ -> Task.async(run) end), :infinity) end)
  end
  def relay, do: :pg.get_members(Phoenix.PubSub, B.Adapter) -- [self()]
  def broadcast(count, text), do: Enum.each(1..count, fn _ -> send(hd(relay()), {:forward_to_local, \"in\", text, Phoenix.PubSub}) end)
  def drain(count), do: Enum.each(1..count, fn _ -> receive do {:forward_to_local, _, _, _} -> :ok end end)
end
{:ok, _} = GenServer.start(B, 0, name: :adder); {:ok, _} = :pg.start(Phoenix.PubSub); :ok";

pub(crate) fn cases() -> Vec<Case> {
    const ROWS: &[LimitRow] = &[
        LimitRow { name: "beam-call-1", unit: "times a call to Elixir", limit: 1.0 / 1.2 },
        LimitRow { name: "beam-call-64", unit: "times a call to Elixir", limit: 1.0 / 1.2 },
        reported("beam-call-1-time", "ns"),
        reported("beam-call-64-time", "ns"),
        LimitRow { name: "beam-topic-in", unit: "ns per message", limit: 10_000.0 },
        LimitRow { name: "beam-topic-out", unit: "ns per message", limit: 10_000.0 },
    ];
    vec![Case::Measurement(Measurement {
        name: "beam",
        about: "calls from Elixir to Purlin beside those to Elixir, and broadcasts of 64 bytes in each direction",
        rows: ROWS,
        read: |_, quick| {
            measure(if quick { 640 } else { 32_000 }).map_err(|why| Failure::Role(why.to_string()))
        },
    })]
}

struct Adder(u64);

#[purlin::server]
impl Adder {
    #[init]
    fn new() -> Self {
        Self(0)
    }

    #[call]
    fn add(&mut self, number: u64) -> u64 {
        self.0 += number;
        self.0
    }
}

fn measure(calls: u32) -> Result<Readings, Box<dyn Error>> {
    let erlang = TestErlang::start().ok_or("Elixir is not installed")?;
    let [mut a, mut b] = ["a", "b"].map(|name| erlang.node(name, "+zdbbl 128000"));
    a.check(MODULE, ":ok");
    b.check(MODULE, ":ok");
    a.check(":pg.join(Phoenix.PubSub, B.Adapter, self())", ":ok");
    let runtime = tokio::runtime::Runtime::new()?;
    let node = runtime.block_on(start(&erlang))?;
    a.until("length(B.relay())", "1");
    let mut samples = [(); 6].map(|()| Vec::new());
    for _ in 0..ROUNDS {
        for (row, (to, callers)) in
            samples.iter_mut().zip([("p", 1), ("p", 64), ("b", 1), ("b", 64)])
        {
            let count = if callers == 1 { calls } else { 5 * calls };
            row.push(a.eval(&format!("B.calls(:\"{to}@127.0.0.1\", {callers}, {count})")).parse()?);
        }
        let (count, pubsub) = (10 * calls, node.pubsub().clone());
        let mut subscription =
            pubsub.subscribe_with("in", SubscribeOptions::new(Overflow::push_back()))?;
        let began = Instant::now();
        let received = runtime.spawn(async move {
            for _ in 0..count {
                subscription.recv().await?;
            }
            Some(())
        });
        a.check(&format!("B.broadcast({count}, :binary.copy(<<1>>, 64))"), ":ok");
        runtime
            .block_on(purlin_fixtures::in_time(received))?
            .ok_or("the subscription has ended")?;
        samples[4].push(began.elapsed().as_secs_f64() * 1e9 / f64::from(count));

        let began = Instant::now();
        runtime.spawn(async move {
            for _ in 0..count {
                drop(pubsub.publish_within("out", vec![1; 64], TIMEOUT).await);
            }
        });
        a.check(&format!("B.drain({count})"), ":ok");
        samples[5].push(began.elapsed().as_secs_f64() * 1e9 / f64::from(count));
    }
    runtime.block_on(node.shutdown());
    let [one, many, peer_one, peer_many, inward, outward] = samples.map(|mut all: Vec<f64>| {
        all.sort_by(f64::total_cmp);
        all[ROUNDS / 2]
    });
    Ok(crate::case::readings([one / peer_one, many / peer_many, one, many, inward, outward]))
}

async fn start(erlang: &TestErlang) -> Result<Node, Box<dyn Error>> {
    let builder = Node::builder().name("n1").dev(&DevAuthority::new()?);
    let builder = builder.set("beam.name", "p@127.0.0.1").set("beam.nodes", "a@127.0.0.1");
    let builder =
        builder.set("beam.cookie_file", erlang.dir().join("cookie").display().to_string());
    let builder = builder.set("beam.epmd_port", erlang.epmd_port().to_string());
    let node = builder.set("beam.pubsub", "B").set("beam.topics", "in, out").start().await?;
    node.beam().export("adder", AdderHandle::spawn(node.processes()).await?.address())?;
    Ok(node)
}
