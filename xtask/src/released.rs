//! Checks that released metrics still exist, because dashboards and alarms depend on them.

use crate::checkout::{Checkout, Failure};
use crate::docs;

/// The released metric names, starting from the first release. Add a line when a release adds a
/// metric; never remove one.
const METRICS: &str = include_str!("released/metrics.txt");

/// Released metrics that no source file of the product names any more.
pub(crate) fn missing_metrics(checkout: &Checkout) -> Result<Vec<String>, Failure> {
    let mut sources = String::new();
    for file in docs::files_below(&checkout.root.join("crates"), "rs")? {
        sources.push_str(&docs::read(&file)?);
    }
    Ok(METRICS
        .lines()
        .filter(|metric| !sources.contains(&format!("\"{metric}")))
        .map(|metric| format!("the released metric `{metric}` is no longer exported"))
        .collect())
}
