//! Benchmarks of calls and casts between two nodes, each its own OS process, over loopback.

use std::time::Duration;

use purlin::Node;
use purlin_core::NodeName;
use purlin_process::{Address, CallError, SpawnOptions};

use crate::adder::{Add, Adder, Count, Echo, Payload};
use crate::case::{Bar, Case, Comparison, Contender, RowSpec, Unit};
use crate::deployment::Deployment;
use crate::failure::Failure;
use crate::harness::Harness;
use crate::machine::{ERL, ERLC, NATS_SERVER};
use crate::nodes;
use crate::peers::{actors, erlang, nats, tcp_echo};
use crate::worker::{Arguments, Role, Worker, run_round, runtime};

/// The subprocess roles of the remote messaging benchmarks.
pub(crate) const ROLES: &[(&str, Role)] =
    &[("node-server", server), ("node-caller", caller), ("node-caster", caster)];

const CALLS: Unit = Unit::PerSecond("calls", 1);
const CASTS: Unit = Unit::PerSecond("casts", 1);
/// The payload size of a message in bytes.
const PAYLOAD: usize = 16;

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::Comparison(Comparison {
            name: "remote-call",
            about: "one task calls a process on another node, 16 bytes each way",
            contenders: &[
                Contender { name: "ours", needs: &[], start: |harness| calls(harness, 1) },
                Contender { name: "tokio TCP echo", needs: &[], start: tcp_echo::start },
                Contender {
                    name: "Erlang gen_server",
                    needs: &[ERL, ERLC],
                    start: erlang::remote_call,
                },
            ],
            rows: &[
                RowSpec {
                    name: "remote-call-floor",
                    unit: Unit::Micros,
                    peers: &["tokio TCP echo"],
                    bar: Bar::AtMost(1.1),
                },
                RowSpec {
                    name: "remote-call-erlang",
                    unit: CALLS,
                    peers: &["Erlang gen_server"],
                    bar: Bar::None,
                },
            ],
        }),
        Case::Comparison(Comparison {
            name: "remote-call-64",
            about: "64 tasks call one process on another node, 16 bytes each way",
            contenders: &[
                Contender { name: "ours", needs: &[], start: |harness| calls(harness, 64) },
                Contender {
                    name: "Erlang gen_server",
                    needs: &[ERL, ERLC],
                    start: erlang::remote_call_64,
                },
            ],
            rows: &[RowSpec {
                name: "remote-call-64-erlang",
                unit: CALLS,
                peers: &["Erlang gen_server"],
                bar: Bar::AtLeast(5.0),
            }],
        }),
        Case::Comparison(Comparison {
            name: "remote-cast",
            about: "one task casts 16 bytes to a process on another node; all are handled at the end",
            contenders: &[
                Contender { name: "ours", needs: &[], start: casts },
                Contender {
                    name: "Erlang gen_server",
                    needs: &[ERL, ERLC],
                    start: erlang::remote_cast,
                },
                Contender { name: "ractor_cluster", needs: &[], start: actors::remote },
                Contender {
                    name: "NATS",
                    needs: &[NATS_SERVER],
                    start: |harness| {
                        let receivers =
                            nats::Subscribers { processes: 1, connections: 1, subscriptions: 1 };
                        nats::start(harness, receivers, PAYLOAD)
                    },
                },
            ],
            rows: &[
                RowSpec {
                    name: "remote-cast-erlang",
                    unit: CASTS,
                    peers: &["Erlang gen_server"],
                    bar: Bar::AtLeast(3.0),
                },
                RowSpec {
                    name: "remote-cast-ractor",
                    unit: CASTS,
                    peers: &["ractor_cluster"],
                    bar: Bar::AtLeast(5.0),
                },
                RowSpec {
                    name: "remote-cast-nats",
                    unit: CASTS,
                    peers: &["NATS"],
                    bar: Bar::AtLeast(2.0),
                },
            ],
        }),
    ]
}

/// The registered name of the server process.
const NAME: &str = "adder";
/// The name of the node that runs the server process.
const SERVER: &str = "server";

/// Starts a server node, and a client node with `callers` calling tasks.
pub(crate) fn calls(harness: &Harness, callers: u64) -> Result<Deployment, Failure> {
    let cluster = harness.new_folder("calls")?;
    let server = harness.role("node-server", &[&cluster])?;
    let caller = harness.role("node-caller", &[&cluster, &callers.to_string(), &server.ready])?;
    Ok(Deployment::with_driver(caller).passive(server))
}

/// Starts a server node, and a client node with one casting task.
fn casts(harness: &Harness) -> Result<Deployment, Failure> {
    let cluster = harness.new_folder("casts")?;
    let server = harness.role("node-server", &[&cluster])?;
    let caster = harness.role("node-caster", &[&cluster, &server.ready])?;
    Ok(Deployment::with_driver(caster).passive(server))
}

/// Runs the node that hosts the server process.
pub(crate) fn server(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    let runtime = runtime()?;
    let node = runtime.block_on(nodes::start(arguments.text(0)?, SERVER, &[]))?;
    runtime
        .block_on(node.processes().spawn_remote::<Adder>((), SpawnOptions::named(NAME)))
        .map_err(Failure::role("spawning a process"))?;
    worker.ready(&node.cluster_addr().to_string());
    while worker.next_round().is_some() {}
    Ok(())
}

/// Finds the process on the other node.
async fn find(node: &Node) -> Result<Address<Adder>, Failure> {
    let within = Duration::from_secs(10);
    node.cluster().wait_for_members(2, within).await.map_err(Failure::role("joining"))?;
    let server = NodeName::parse(SERVER).map_err(Failure::role("naming a node"))?;
    node.remote()
        .whereis(&server, NAME, within)
        .await
        .map_err(Failure::role("looking the process up"))?
        .ok_or_else(|| Failure::Role(format!("{SERVER} has no process called {NAME}")))
}

/// Runs the client node of the call benchmarks.
pub(crate) fn caller(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    let runtime = runtime()?;
    let node = runtime.block_on(nodes::start(arguments.text(0)?, "caller", arguments.rest(2)))?;
    let callers = arguments.number(1)?;
    let adder = runtime.block_on(find(&node))?;
    worker.ready("");
    while let Some(calls) = worker.next_round() {
        let adder = adder.clone();
        let round = async move {
            let before = adder.call(Add(0)).await?;
            if callers == 1 {
                echo(adder.clone(), calls).await?;
            } else {
                let tasks: Vec<_> = (0..callers)
                    .map(|_| tokio::spawn(echo(adder.clone(), calls / callers)))
                    .collect();
                for task in tasks {
                    task.await.expect("a caller does not panic")?;
                }
            }
            Ok::<_, CallError>(adder.call(Add(0)).await? - before)
        };
        worker.done(run_round(&runtime, round)?);
    }
    Ok(())
}

/// Makes sequential calls and checks that each reply equals the request's payload.
async fn echo(adder: Address<Adder>, calls: u64) -> Result<(), CallError> {
    for _ in 0..calls {
        let payload = Payload([7; PAYLOAD]);
        assert_eq!(adder.call(Echo(payload)).await?, payload, "the echo must equal the request");
    }
    Ok(())
}

/// Runs the client node of the cast benchmark. It waits when the flow-control window is full.
fn caster(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    let runtime = runtime()?;
    let node = runtime.block_on(nodes::start(arguments.text(0)?, "caster", arguments.rest(1)))?;
    let adder = runtime.block_on(find(&node))?;
    worker.ready("");
    while let Some(casts) = worker.next_round() {
        let adder = adder.clone();
        let round = async move {
            let before = adder.call(Add(0)).await?;
            for _ in 0..casts {
                adder.cast(Count(Payload([7; PAYLOAD]))).await?;
            }
            Ok::<_, CallError>(adder.call(Add(0)).await? - before)
        };
        worker.done(run_round(&runtime, round)?);
    }
    Ok(())
}
