//! A retry storm keeps a service overloaded after its cause has ended, unless it is guarded.
//!
//! `cargo run -p examples --bin retry_storm [CHART.svg]`
#![expect(clippy::print_stdout, reason = "the example prints its results")]

mod chart;
mod storm;

use std::error::Error;

use purlin::LocalNode;

use crate::storm::{LOAD, SECONDS, SLOW};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let chart_path = std::env::args().nth(1);
    if chart_path.as_ref().is_some_and(|path| path.starts_with('-')) {
        println!("usage: retry_storm [CHART.svg]");
        return Ok(());
    }
    println!("Sending {LOAD} requests per second to two services for {SECONDS} s.");
    let node = LocalNode::builder().name("shop").start().await?;
    let [unguarded, guarded] = storm::compare(node.processes()).await?;

    println!("\n           unguarded           guarded");
    println!("second  handled  goodput  handled  goodput");
    for (second, (left, right)) in unguarded.iter().zip(&guarded).enumerate() {
        let note = if SLOW.contains(&second) { "  the database is slow" } else { "" };
        println!(
            "{second:6} {:8} {:8} {:8} {:8}{note}",
            left.handled, left.goodput, right.handled, right.goodput
        );
    }
    for (name, seconds) in [("unguarded", &unguarded), ("guarded", &guarded)] {
        match storm::recovery_seconds(seconds) {
            Some(after) => println!("{name}: at 80 % of its peak goodput within {after} s"),
            None => println!("{name}: did not recover"),
        }
    }
    if let Some(path) = chart_path {
        std::fs::write(&path, chart::svg(&unguarded, &guarded))
            .map_err(|error| format!("cannot write {path}: {error}"))?;
    }
    Ok(())
}
