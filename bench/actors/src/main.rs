//! Runs one role of an actor library, for `bench/src/peers/actors.rs`.
//!
//! Arguments: the role, and a port for the roles of ractor_cluster. `bench/src/deployment.rs` describes
//! the line protocol.

mod kameo;
mod ractor;
mod ractor_cluster;

use tokio::runtime::Runtime;

type Failure = Box<dyn std::error::Error + Send + Sync>;

fn main() -> Result<(), Failure> {
    // One worker per core, as for every other contender in Rust.
    let runtime = Runtime::new()?;
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match Vec::from_iter(arguments.iter().map(String::as_str))[..] {
        ["kameo"] => kameo::call(&runtime),
        ["ractor"] => ractor::call(&runtime),
        ["counter", port] => ractor_cluster::counter(&runtime, port.parse()?),
        ["caster", port] => ractor_cluster::caster(&runtime, port.parse()?),
        _ => Err("usage: bench-actors kameo | ractor | counter PORT | caster PORT".into()),
    }
}

/// Reports that this process is ready. Then runs each requested round as a task, and reports its count.
fn serve<F>(runtime: &Runtime, round: impl Fn(u64) -> F) -> Result<(), Failure>
where
    F: Future<Output = Result<u64, Failure>> + Send + 'static,
{
    println!("ready ");
    for line in std::io::stdin().lines() {
        let operations = line?.trim_start_matches("round ").parse()?;
        println!("done {}", runtime.block_on(runtime.spawn(round(operations)))??);
    }
    Ok(())
}
