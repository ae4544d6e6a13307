//! Benchmarks of calls and casts within one node.

use std::sync::Arc;

use purlin_core::{Incarnation, NodeId, NodeName, SystemClock};
use purlin_process::{CallError, ProcessRef, Processes, SpawnOptions};
use tokio::runtime::Runtime;

use crate::adder::{Add, Adder};
use crate::case::{Bar, Case, Comparison, Contender, RowSpec, Unit};
use crate::deployment::Deployment;
use crate::failure::Failure;
use crate::machine::{ERL, ERLC};
use crate::peers::{actors, erlang};
use crate::worker::{Arguments, Role, Worker, run_round, runtime};

/// The subprocess roles of the local messaging benchmarks.
pub(crate) const ROLES: &[(&str, Role)] = &[("local-call", call), ("local-cast", cast)];

const CALLS: Unit = Unit::PerSecond("calls", 1);
const CASTS: Unit = Unit::PerSecond("casts", 1);

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::Comparison(Comparison {
            name: "local-call",
            about: "one task calls one process and waits for the reply",
            contenders: &[
                Contender {
                    name: "ours",
                    needs: &[],
                    start: |harness| harness.role("local-call", &[]).map(Deployment::with_driver),
                },
                Contender {
                    name: "mpsc+oneshot",
                    needs: &[],
                    start: |harness| harness.role("mpsc-call", &[]).map(Deployment::with_driver),
                },
                Contender {
                    name: "ractor",
                    needs: &[],
                    start: |harness| actors::local(harness, "ractor"),
                },
                Contender {
                    name: "kameo",
                    needs: &[],
                    start: |harness| actors::local(harness, "kameo"),
                },
                Contender {
                    name: "Erlang gen_server",
                    needs: &[ERL, ERLC],
                    start: erlang::local_call,
                },
            ],
            rows: &[
                RowSpec {
                    name: "local-call-floor",
                    unit: Unit::Nanos,
                    peers: &["mpsc+oneshot"],
                    bar: Bar::AtMost(1.05),
                },
                RowSpec {
                    name: "local-call-actors",
                    unit: CALLS,
                    peers: &["ractor", "kameo"],
                    bar: Bar::AtLeast(1.2),
                },
                RowSpec {
                    name: "local-call-erlang",
                    unit: CALLS,
                    peers: &["Erlang gen_server"],
                    bar: Bar::AtLeast(1.5),
                },
            ],
        }),
        Case::Comparison(Comparison {
            name: "local-cast",
            about: "one task casts to one process; all are handled at the end",
            contenders: &[
                Contender {
                    name: "ours",
                    needs: &[],
                    start: |harness| harness.role("local-cast", &[]).map(Deployment::with_driver),
                },
                Contender {
                    name: "mpsc",
                    needs: &[],
                    start: |harness| harness.role("mpsc-cast", &[]).map(Deployment::with_driver),
                },
                Contender {
                    name: "Erlang gen_server",
                    needs: &[ERL, ERLC],
                    start: erlang::local_cast,
                },
            ],
            rows: &[
                RowSpec {
                    name: "local-cast-floor",
                    unit: Unit::Nanos,
                    peers: &["mpsc"],
                    bar: Bar::AtMost(2.0),
                },
                RowSpec {
                    name: "local-cast-erlang",
                    unit: CASTS,
                    peers: &["Erlang gen_server"],
                    bar: Bar::AtLeast(1.0),
                },
            ],
        }),
    ]
}

/// Spawns an `Adder` on a node without a network.
fn spawn_adder(runtime: &Runtime) -> Result<ProcessRef<Adder>, Failure> {
    let name = NodeName::parse("bench").map_err(Failure::role("naming the node"))?;
    let node = NodeId { name, incarnation: Incarnation(1) };
    let processes = Processes::new(node, Arc::new(SystemClock::new()));
    runtime
        .block_on(processes.spawn::<Adder>((), SpawnOptions::default()))
        .map_err(Failure::role("spawning a process"))
}

/// Makes sequential calls from one task.
fn call(worker: &mut Worker, _: &Arguments) -> Result<(), Failure> {
    let runtime = runtime()?;
    let adder = spawn_adder(&runtime)?;
    worker.ready("");
    while let Some(calls) = worker.next_round() {
        let adder = adder.clone();
        let round = async move {
            let before = adder.call(Add(0)).await?;
            for _ in 0..calls {
                adder.call(Add(1)).await?;
            }
            Ok::<_, CallError>(adder.call(Add(0)).await? - before)
        };
        worker.done(run_round(&runtime, round)?);
    }
    Ok(())
}

/// Sends casts from one task. A final call for the sum ensures that all casts were handled.
fn cast(worker: &mut Worker, _: &Arguments) -> Result<(), Failure> {
    let runtime = runtime()?;
    let adder = spawn_adder(&runtime)?;
    worker.ready("");
    while let Some(casts) = worker.next_round() {
        let adder = adder.clone();
        let round = async move {
            let before = adder.call(Add(0)).await?;
            for _ in 0..casts {
                adder.cast(Add(1)).await?;
            }
            Ok::<_, CallError>(adder.call(Add(0)).await? - before)
        };
        worker.done(run_round(&runtime, round)?);
    }
    Ok(())
}
