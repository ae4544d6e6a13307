//! Feature `names`: the cluster-wide registry, process groups and presence.

use purlin_names::{Dist, Groups, NamesCapability, Presence, Registry};

use super::Node;

impl Node {
    /// Level 2: the cluster-wide registry of process names. Guarantee: eventual consistency with
    /// read-your-writes. If two processes register the same name, the later registration wins. With
    /// [`Registry::linearizable`], a name has one holder at a time, provided that the given lease
    /// service is correct.
    #[must_use]
    pub fn registry(&self) -> &Registry {
        self.dist().registry()
    }

    /// Level 2: cluster-wide process groups. Guarantee: eventual consistency with read-your-writes.
    #[must_use]
    pub fn groups(&self) -> &Groups {
        self.dist().groups()
    }

    /// Level 2: cluster-wide presence per topic. Guarantee: eventual consistency with
    /// read-your-writes. A node's entries are removed when it is declared down.
    #[must_use]
    pub fn presence(&self) -> &Presence {
        self.dist().presence()
    }

    /// Level 2: the service underlying names, groups and presence, with its statistics.
    #[must_use]
    pub fn dist(&self) -> &Dist {
        // The first use starts the service, which must not happen while the cell is locked.
        self.inner.dist.get().unwrap_or_else(|| {
            let dist = self.built_in::<NamesCapability>();
            self.inner.dist.get_or_init(|| dist.clone())
        })
    }
}
