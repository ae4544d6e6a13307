//! The global group of a federation. It has no record, so each gateway answers for it.

use std::sync::{Arc, Weak};

use purlin_consensus::ManageError;
use purlin_core::NodeName;
use purlin_host::BoxFuture;

use super::Catalogue;

/// What a gateway knows about the global group.
pub trait GlobalGroup: Send + Sync {
    /// Explains why the group would have no caught-up majority without this node.
    fn need(&self) -> BoxFuture<'_, Option<String>>;

    /// Whether the group counts on a log that this node has lost.
    fn lacks_vote(&self) -> BoxFuture<'_, bool>;

    /// Gives the vote of `node`, if it has one, to another gateway of this cell.
    fn retire<'a>(&'a self, node: &'a NodeName) -> BoxFuture<'a, Result<(), ManageError>>;
}

impl Catalogue {
    /// Registers this node's gateway. Only the first call counts.
    pub fn set_global(&self, gateway: Weak<dyn GlobalGroup>) {
        self.0.global.get_or_init(|| gateway);
    }

    /// Returns this node's gateway, if it is one.
    #[must_use]
    pub fn global(&self) -> Option<Arc<dyn GlobalGroup>> {
        self.0.global.get()?.upgrade()
    }
}
