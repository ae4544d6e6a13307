//! The global key that records which copy a restore has given a tenant.

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};
use purlin_core::Fnv1a;

use crate::state::{Epoch, directory::Assignment};

/// The start of these keys. A backup omits them.
pub(crate) const RESTORED: &str = "purlin/restored-tenant/";

/// The age of a tenant's copy in a backup. A newer copy is greater. Of two equal copies, the home's is greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub(crate) struct Age {
    #[n(0)]
    pub(crate) epoch: u64,
    #[n(1)]
    pub(crate) head: u64,
    /// The version of the assignment, unless the cell did not know it.
    #[n(3)]
    pub(crate) version: Option<u64>,
    #[n(2)]
    pub(crate) is_home: bool,
}

/// The value of a key below [`RESTORED`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Restored {
    pub(super) federation: u64,
    pub(super) age: Age,
    /// The cell that restores the copy.
    pub(super) cell: String,
    /// Distinguishes the restored tenant from a later one of that name. It is [`Epoch::NONE`] until the tenant exists.
    pub(super) first_epoch: Epoch,
    /// The result of [`hash_of_cells`], if the restore has chosen the cells.
    pub(super) placed: Option<u64>,
    pub(super) stage: Stage,
}

/// How far the restore of a tenant has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// It places the tenant, and deletes the keys up to this position, which are those of an older copy.
    Clearing(u64),
    Writing,
    /// The tenant's position after the last page. A later position shows that clients have written.
    Done(u64),
    /// It has ended, and clients have written before that.
    Used,
}

/// Returns the same number for each order of `cells`.
pub(super) fn hash_of_cells<'a>(cells: impl IntoIterator<Item = &'a String>) -> u64 {
    let sorted = BTreeSet::from_iter(cells).into_iter();
    sorted.fold(Fnv1a::new(), |hash, cell| hash.update(cell.as_bytes()).update(b",")).finish()
}

impl Restored {
    /// Whether this is the record of the tenant with `home`.
    pub(super) fn is_of(&self, home: Option<&Assignment>) -> bool {
        home.is_some_and(|home| match self.first_epoch {
            Epoch::NONE => self.names_cells_of(home),
            first => first == home.first_epoch,
        })
    }

    /// Whether the cells of `home` are the choice of a restore, and not of an operator.
    pub(super) fn has_placed(&self, home: &Assignment) -> bool {
        match self.stage {
            Stage::Clearing(_) => self.placed.is_some(),
            _ => self.names_cells_of(home),
        }
    }

    fn names_cells_of(&self, home: &Assignment) -> bool {
        self.placed == Some(hash_of_cells(home.standbys.iter().chain([&home.cell])))
    }

    pub(super) fn encode(&self) -> String {
        let Self {
            federation,
            age: Age { epoch, head, version, is_home },
            cell,
            first_epoch,
            placed,
            stage,
        } = self;
        let [version, placed] =
            [version, placed].map(|it| it.map_or_else(|| "-".to_owned(), |it| it.to_string()));
        let stage = match stage {
            Stage::Clearing(through) => format!("clearing {through}"),
            Stage::Writing => "writing".to_owned(),
            Stage::Done(head) => format!("done {head}"),
            Stage::Used => "used".to_owned(),
        };
        format!(
            "{federation:x} {epoch} {head} {version} {is_home} {cell} {} {placed} {stage}",
            first_epoch.0
        )
    }

    pub(super) fn decode(value: &[u8]) -> Option<Self> {
        let words = Vec::from_iter(str::from_utf8(value).ok()?.split(' '));
        let (&[federation, epoch, head, version, is_home, cell, first, placed], stage) =
            words.split_first_chunk()?;
        let stage = match stage {
            ["clearing", through] => Stage::Clearing(through.parse().ok()?),
            ["writing"] => Stage::Writing,
            ["done", head] => Stage::Done(head.parse().ok()?),
            ["used"] => Stage::Used,
            _ => return None,
        };
        let age = Age {
            epoch: epoch.parse().ok()?,
            head: head.parse().ok()?,
            version: version.parse().ok(),
            is_home: is_home.parse().ok()?,
        };
        let (federation, first_epoch) =
            (u64::from_str_radix(federation, 16).ok()?, Epoch(first.parse().ok()?));
        Some(Self {
            federation,
            age,
            cell: cell.to_owned(),
            first_epoch,
            placed: placed.parse().ok(),
            stage,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_of_a_restored_copy_is_fixed() {
        let age = Age { epoch: 2, head: 7, version: None, is_home: true };
        for (stage, end) in [
            (Stage::Clearing(4), "clearing 4"),
            (Stage::Writing, "writing"),
            (Stage::Done(9), "done 9"),
            (Stage::Used, "used"),
        ] {
            let (cell, first_epoch) = ("eu".to_owned(), Epoch(3));
            let restored =
                Restored { federation: 255, age, cell, first_epoch, placed: Some(5), stage };
            let text = format!("ff 2 7 - true eu 3 5 {end}");
            assert_eq!(
                (restored.encode(), Restored::decode(text.as_bytes())),
                (text, Some(restored))
            );
        }
    }
}
