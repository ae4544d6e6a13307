//! A child's placement constraints and their limits.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use serde::{Deserialize, Serialize};

/// Maximum number of roles, and separately of labels, in a [`Constraints`].
pub const CONSTRAINTS_MAX: usize = 32;

/// The longest text in a [`Constraints`], in bytes.
pub const CONSTRAINT_BYTES_MAX: usize = 255;

/// A child's placement constraints and preferences.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Constraints {
    /// Only in this zone.
    pub zone: Option<String>,
    /// Only in this region.
    pub region: Option<String>,
    /// Only on nodes with all of these roles.
    pub roles: BTreeSet<String>,
    /// Only on nodes with all of these labels.
    pub labels: BTreeMap<String, String>,
    /// Affinity: prefer the node of the child with this id, if it runs on an eligible node.
    pub with: Option<String>,
    /// Anti-affinity tag: prefer a node without another child of this tag, and then the zone with
    /// the fewest such children.
    pub apart: Option<String>,
}

impl Constraints {
    /// Checks the numbers of roles and labels against [`CONSTRAINTS_MAX`], and all string lengths against
    /// [`CONSTRAINT_BYTES_MAX`].
    ///
    /// # Errors
    /// [`ConstraintError`] for the first field that exceeds its limit.
    pub fn check(&self) -> Result<(), ConstraintError> {
        for (field, len) in [("roles", self.roles.len()), ("labels", self.labels.len())] {
            if len > CONSTRAINTS_MAX {
                return Err(ConstraintError::TooMany { field, len });
            }
        }
        let one = [
            ("zone", &self.zone),
            ("region", &self.region),
            ("with", &self.with),
            ("apart", &self.apart),
        ];
        let one = one.into_iter().filter_map(|(field, text)| Some((field, text.as_ref()?)));
        let roles = self.roles.iter().map(|text| ("roles", text));
        let labels = self.labels.iter().flat_map(|(k, v)| [("labels", k), ("labels", v)]);
        match one.chain(roles).chain(labels).find(|(_, text)| text.len() > CONSTRAINT_BYTES_MAX) {
            Some((field, text)) => Err(ConstraintError::TextTooLong { field, len: text.len() }),
            None => Ok(()),
        }
    }

    /// Whether there are no constraints or preferences.
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl fmt::Display for Constraints {
    /// Formats the hard constraints, such as `role=gpu zone=a`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let roles = self.roles.iter().map(|role| format!("role={role}"));
        let zone = self.zone.iter().map(|zone| format!("zone={zone}"));
        let region = self.region.iter().map(|region| format!("region={region}"));
        let labels = self.labels.iter().map(|(key, value)| format!("{key}={value}"));
        f.write_str(&roles.chain(zone).chain(region).chain(labels).collect::<Vec<_>>().join(" "))
    }
}

/// A [`Constraints`] exceeds a limit. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConstraintError {
    /// There are too many roles or labels.
    #[error("placement constraints have {len} {field}, limit {CONSTRAINTS_MAX}")]
    TooMany {
        /// `roles` or `labels`.
        field: &'static str,
        /// The number given.
        len: usize,
    },
    /// A string is too long.
    #[error("placement constraint {field} of {len} bytes exceeds limit {CONSTRAINT_BYTES_MAX}")]
    TextTooLong {
        /// The invalid field.
        field: &'static str,
        /// Its length in bytes.
        len: usize,
    },
}
