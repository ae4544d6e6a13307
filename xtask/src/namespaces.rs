//! Whether the tests in network namespaces can run here.

use std::process::{self, Command};

use crate::checkout::{Failure, capture};
use crate::packages;

/// Checks that a network namespace can be created.
pub(crate) fn available() -> Result<(), Failure> {
    if !packages::is_root() {
        return Err(Failure::new("making network namespaces needs root"));
    }
    let name = format!("purlin-probe-{}", process::id());
    capture(Command::new("ip").args(["netns", "add", &name])).map_err(|Failure(why)| {
        Failure(format!("the kernel refused a network namespace: {why}"))
    })?;
    // Also try nftables in the namespace: some containers allow namespaces but not nftables.
    let rules = capture(
        Command::new("ip").args(["netns", "exec", &name, "nft", "add", "table", "inet", "probe"]),
    );
    capture(Command::new("ip").args(["netns", "delete", &name]))?;
    rules.map(|_| ()).map_err(|Failure(why)| Failure(format!("the kernel refused nftables: {why}")))
}
