//! Names the histories of a source that uses its positions again, as after a restore.
//!
//! Sinks drop a message whose partition and position they know, so each history is another partition:
//! `NAME`, then `NAME#2`.

use purlin_pipeline_engine::Ledger;

/// One history of a source. For Purlin's own crates.
#[derive(Debug, Clone)]
pub struct History {
    /// The name of the partition.
    pub name: String,
    first_name: String,
    number: u64,
}

impl History {
    /// Returns the newest history of `first_name`, and its ledger unless none has begun.
    #[must_use]
    pub fn newest<'a>(
        ledgers: &'a [(String, Ledger)],
        first_name: &str,
    ) -> (Self, Option<&'a Ledger>) {
        let number = |name: &str| match name.strip_prefix(first_name)? {
            "" => Some(1),
            // A stored ledger may have `~`.
            rest => rest.strip_prefix(['#', '~'])?.parse().ok(),
        };
        let all = ledgers.iter().filter_map(|(name, it)| Some((number(name)?, &**name, Some(it))));
        let (number, name, ledger) = all.max_by_key(|it| it.0).unwrap_or((1, first_name, None));
        (Self { name: name.to_owned(), first_name: first_name.to_owned(), number }, ledger)
    }

    /// Returns the history that follows.
    #[must_use]
    pub fn next(&self) -> Self {
        let (first_name, number) = (self.first_name.clone(), self.number + 1);
        Self { name: format!("{first_name}#{number}"), first_name, number }
    }

    /// Whether the source has never used its positions again.
    #[must_use]
    pub fn is_first(&self) -> bool {
        self.number == 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_history_keeps_its_stored_name() {
        let names = ["t/1", "t/1#10", "t/1#9", "t/12#11", "t/2", "old", "old~2"];
        let ledgers = names.map(|name| (name.to_owned(), Ledger::default()));
        let found = ["t/1", "t/2", "t/3", "old"].map(|first_name| {
            let (history, ledger) = History::newest(&ledgers, first_name);
            format!("{} {} {}", history.name, ledger.is_some(), history.next().name)
        });
        let expected =
            ["t/1#10 true t/1#11", "t/2 true t/2#2", "t/3 false t/3#2", "old~2 true old#3"];
        assert_eq!(found, expected);
    }
}
