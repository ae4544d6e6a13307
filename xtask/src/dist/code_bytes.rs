//! Prints the code bytes of each crate in a binary, against its budget.
//!
//! Build time and the memory of an idle node grow with the code. A crate that exceeds its budget usually
//! has a large `async fn` that other crates compile again: see "Build time" in CONTRIBUTING.md.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use crate::checkout::{Checkout, Failure, capture};

/// The budgets in kB, by crate.
const BUDGETS: &str = "xtask/code-bytes.toml";
/// The entry for each crate of Purlin that has none of its own.
const DEFAULT: &str = "default";
/// The entry for the code that names no crate of Purlin.
const OTHERS: &str = "others";

pub(super) fn print(checkout: &Checkout, binary: &Path) -> Result<(), Failure> {
    let budgets: BTreeMap<String, u64> = toml::from_str(&checkout.read(BUDGETS)?)
        .map_err(|error| Failure(format!("{BUDGETS}: {error}")))?;
    let mut nm = Command::new("nm");
    let symbols = capture(nm.args(["--print-size", "--radix=d", "--demangle"]).arg(binary))?;
    print!("{}", table(&by_crate(&symbols), &budgets));
    Ok(())
}

/// Adds the size of each function in the output of `nm` to the first crate of Purlin that its name contains.
fn by_crate(symbols: &str) -> BTreeMap<&str, u64> {
    let (mut bytes, mut seen) = (BTreeMap::new(), std::collections::BTreeSet::new());
    for line in symbols.lines() {
        let [address, size, "t" | "T" | "w" | "W", name] = *Vec::from_iter(line.splitn(4, ' '))
        else {
            continue;
        };
        // Merged functions share an address.
        if let (true, Ok(size)) = (seen.insert(address), size.parse::<u64>()) {
            let mut words = name.split(|it: char| !it.is_ascii_alphanumeric() && it != '_');
            let owner = words.find(|word| *word == "purlin" || word.starts_with("purlin_"));
            *bytes.entry(owner.unwrap_or(OTHERS)).or_default() += size;
        }
    }
    bytes
}

fn table(bytes: &BTreeMap<&str, u64>, budgets: &BTreeMap<String, u64>) -> String {
    let mut rows =
        Vec::from_iter(bytes.iter().map(|(name, bytes)| (bytes / 1000, name.replace('_', "-"))));
    rows.push((bytes.values().sum::<u64>() / 1000, "total".to_owned()));
    rows.sort_by(|a, b| b.cmp(a));
    let mut text = format!("{:<28}{:>9}{:>9}\n", "code", "kB", "budget");
    for (size, name) in rows {
        let budget = budgets.get(&name).or_else(|| budgets.get(DEFAULT)).copied().unwrap_or(0);
        let verdict = if size > budget { "  OVER BUDGET" } else { "" };
        text += &format!("{name:<28}{size:>9}{budget:>9}{verdict}\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_copy_of_a_function_counts_for_the_crate_that_defines_it() {
        let symbols = "10 0002000 t purlin_shards::survey::{{closure}}\n\
                       20 0002000 t purlin_shards::survey::{{closure}}\n\
                       20 0002000 t purlin_shards::merged\n\
                       30 0001000 T core::ptr::drop_in_place<purlin_shards::Store<purlin_core::Id>>\n\
                       40 0000500 T tokio::spawn\n\
                       50 0009000 r purlin_shards::TABLE\n";
        assert_eq!(by_crate(symbols), BTreeMap::from([("purlin_shards", 5000), (OTHERS, 500)]));
    }

    #[test]
    fn only_a_crate_above_its_budget_is_marked() {
        let bytes = BTreeMap::from([("purlin_a", 5000), ("purlin_b", 5000)]);
        let budgets = [(DEFAULT, 4), ("purlin-a", 5), ("total", 10)]
            .map(|(name, size)| (name.to_owned(), size));
        let text = table(&bytes, &budgets.into());
        let marked = Vec::from_iter(text.lines().filter(|line| line.contains("OVER")));
        assert!(matches!(marked[..], [line] if line.starts_with("purlin-b")), "{text}");
    }
}
