//! The Raft groups, keys and locks that belong to a capability.

/// A name that only one capability may use. See [`Capability::RESERVED`](crate::Capability::RESERVED).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reserved {
    /// The Raft group of this name, or all groups that begin with it if it ends with `.`.
    ///
    /// `Raft::end` refuses to end them. If the capability has a part in a backup, that part must
    /// contain their data, because the backup no longer reports them as omitted.
    Groups(&'static str, GroupMembers),
    /// The keys of the group `main` with this prefix, which record where data is placed.
    ///
    /// The HTTP API refuses to change them. A backup leaves them out, because they describe the nodes
    /// of this cluster.
    PlacementKeys(&'static str),
    /// The locks of the group `main` with this prefix.
    ///
    /// The HTTP API refuses to change them and the leases that hold them.
    Locks(&'static str),
    /// The capability was written before this declaration existed. It reserves nothing.
    #[doc(hidden)]
    Undeclared,
}

/// What decides the members of a reserved Raft group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum GroupMembers {
    /// The operator, with `purlin raft members`.
    Operator,
    /// The capability, which gives the group the members of `main`.
    Main,
    /// The balancer of shards.
    Balancer,
}

#[doc(hidden)]
impl Reserved {
    /// Returns what decides the members of the group `name`, if this entry reserves it.
    #[must_use]
    pub fn group(&self, name: &str) -> Option<GroupMembers> {
        let Self::Groups(reserved, members) = *self else { return None };
        (name == reserved || (reserved.ends_with('.') && name.starts_with(reserved)))
            .then_some(members)
    }

    /// Returns the prefix, if this entry reserves the key `name`.
    #[must_use]
    pub fn placement_key(&self, name: &str) -> Option<&'static str> {
        let Self::PlacementKeys(prefix) = *self else { return None };
        name.starts_with(prefix).then_some(prefix)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_name_that_ends_with_a_dot_reserves_longer_names_of_groups() {
        let reserves =
            |name, group| Reserved::Groups(name, GroupMembers::Main).group(group).is_some();
        assert!(reserves("work", "work") && reserves("events.", "events.default"));
        assert!(!reserves("work", "workers") && !reserves("events.", "events"));
    }
}
