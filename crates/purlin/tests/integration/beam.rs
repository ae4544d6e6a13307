//! Tests with real Elixir nodes.

mod calls;
mod connections;
mod groups;
mod topics;

use purlin::{NodeBuilder, beam::Term, prelude::*};
use purlin_testkit::{TestBeam, TestErlang, node_builder, until};

/// A GenServer that echoes, hangs or crashes.
const ECHO: &str = "
defmodule Echo do
  use GenServer
  def init(seen), do: {:ok, seen}
  def handle_call(:seen, _, seen), do: {:reply, seen, seen}
  def handle_call(:hang, _, seen), do: {:noreply, seen}
  def handle_call(:crash, _, _), do: exit(:boom)
  def handle_call(other, _, seen), do: {:reply, other, seen}
  def handle_cast(it, seen), do: {:noreply, seen ++ [it]}
end
{:ok, echo} = GenServer.start(Echo, [], name: Echo); :ok";

struct Counter(i64);

#[purlin::server]
impl Counter {
    #[init]
    fn new() -> Self {
        Self(0)
    }

    #[call]
    fn add(&mut self, count: i64) -> Result<i64, String> {
        self.0 = self.0.checked_add(count).ok_or("too large")?;
        Ok(self.0)
    }

    #[call]
    fn get(&self) -> i64 {
        self.0
    }

    #[call]
    fn echo(&self, term: Term) -> Term {
        term
    }

    #[call]
    fn crash(&self) {
        panic!("crashed on request");
    }

    #[cast]
    fn append(&mut self, digit: i64) {
        self.0 = self.0 * 10 + digit;
    }
}

/// Makes a node `alive@127.0.0.1` in the Erlang cluster.
fn joining(erlang: &TestErlang, alive: &str) -> impl Fn(NodeBuilder) -> NodeBuilder + use<> {
    let settings = [
        ("beam.name", format!("{alive}@127.0.0.1")),
        ("beam.cookie_file", erlang.dir().join("cookie").display().to_string()),
        ("beam.epmd_port", erlang.epmd_port().to_string()),
    ];
    move |builder| settings.iter().fold(builder, |it, (key, value)| it.set(key, value))
}

/// Starts `p@127.0.0.1`, which exports a counter.
async fn start(erlang: &TestErlang, settings: &[(&str, &str)]) -> Node {
    let builder = joining(erlang, "p")(node_builder("n1"));
    let node = settings
        .iter()
        .fold(builder, |it, (key, value)| it.set(key, *value))
        .start()
        .await
        .unwrap();
    export_counter(&node).await;
    node
}

async fn export_counter(node: &Node) -> CounterHandle {
    let counter = CounterHandle::spawn(node.processes()).await.unwrap();
    node.beam().export("counter", counter.address()).unwrap();
    counter
}

/// Starts an Elixir node with `Echo`, and the variables `p` and `counter`.
fn elixir(erlang: &TestErlang, alive: &str, flags: &str) -> TestBeam {
    let mut beam = erlang.node(alive, flags);
    beam.check(ECHO, ":ok");
    beam.check(r#"p = :"p@127.0.0.1"; counter = {:counter, p}; :ok"#, ":ok");
    beam
}

async fn until_connected(node: &Node, count: usize) {
    let connected = || node.beam().nodes().iter().filter(|it| it.is_connected).count();
    until("the BEAM nodes are connected", || connected() == count).await;
}

fn term(text: &str) -> Term {
    text.parse().unwrap()
}
