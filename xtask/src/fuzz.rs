//! `cargo xtask fuzz`: fuzzes the decoders for a given time.
//!
//! cargo-fuzz needs a nightly compiler and this project builds on stable, so proptest generates the
//! input. The properties that `cargo test` runs briefly run here in release mode until the time is
//! up.

use clap::Args;

use crate::checkout::{Checkout, Failure, run as execute};

/// How long to fuzz.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Minutes for the whole run, shared by the decoders.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    minutes: u64,
}

/// Runs the fuzzing tests for the given time.
pub(crate) fn run(checkout: &Checkout, options: &Options) -> Result<(), Failure> {
    println!("fuzzing the decoders for {} min", options.minutes);
    // The terms and the handshake of BEAM nodes get a number of cases instead of a time.
    let beam = ["test", "--release", "--package", "purlin-beam", "--lib", "fuzz_"];
    execute(
        checkout.cargo().args(beam).env("PROPTEST_CASES", (options.minutes * 20_000).to_string()),
    )?;
    execute(
        checkout
            .cargo()
            .args(["test", "--release", "--package", "purlin-net"])
            .args(["--test", "integration", "--", "fuzz_decoders", "--nocapture"])
            .env("PURLIN_FUZZ_SECONDS", (options.minutes * 60).to_string()),
    )
}
