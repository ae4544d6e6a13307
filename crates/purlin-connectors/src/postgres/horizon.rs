//! Decides whether a gap in the positions can still be filled. No I/O.
//!
//! 1. An `INSERT` locks its table before it draws a position, and `nextval` locks its sequence. The server
//!    releases both locks only after the commit is visible.
//! 2. A reader finds the greatest visible position, and then the transactions with such a lock. A writer
//!    with a lesser position has drawn it earlier, so it is either among them or has ended.
//! 3. When they have all ended, a later snapshot has every row up to that position.
//!
//! A row that directly follows the previous one needs none of this, because positions are unique. No time
//! limit ever skips a gap.

/// A position, and the transactions that may still commit a row before it.
#[derive(Debug, Default)]
pub(super) struct Horizon {
    /// The partition, the table, and the start of the server, after which transactions have other names.
    scope: String,
    end: u64,
    writers: Vec<String>,
}

impl Horizon {
    /// Takes the end of the table and its current writers. Returns a position before which no further row
    /// can appear, or else the earlier writers that are still open.
    pub(super) fn advance(
        &mut self,
        scope: String,
        end: u64,
        writers: Vec<String>,
    ) -> Result<u64, &[String]> {
        if self.writers.is_empty() || self.scope != scope {
            *self = Self { scope, end, writers };
        } else {
            self.writers.retain(|writer| writers.contains(writer));
        }
        if self.writers.is_empty() { Ok(self.end) } else { Err(&self.writers) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_horizon_waits_only_for_the_writers_that_were_open_at_its_position() {
        let mut horizon = Horizon::default();
        let mut advance = |scope: &str, end, writers: &str| {
            let writers = writers.split_whitespace().map(str::to_owned).collect();
            horizon.advance(scope.to_owned(), end, writers).map_err(<[String]>::len)
        };
        assert_eq!(advance("t", 5, "a b"), Err(2));
        assert_eq!(advance("t", 8, "b c"), Err(1));
        assert_eq!(advance("t", 9, "c d"), Ok(5));
        assert_eq!(advance("t", 9, "c d"), Err(2));
        // A prepared transaction has another name after a restart.
        assert_eq!(advance("restarted", 9, "e"), Err(1));
        assert_eq!(advance("restarted", 12, ""), Ok(9));
        assert_eq!(advance("restarted", 12, ""), Ok(12));
    }
}
