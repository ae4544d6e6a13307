//! Feature `tables`: tables, indexes and transactions.

use purlin_tables::{Tables, TablesCapability};

use super::Node;

impl Node {
    /// The tables. Guarantee: a write is durable, and transactions are strictly serializable.
    ///
    /// With `raft.voters` all nodes share them. Otherwise they are in this node's data dir.
    #[must_use]
    pub fn tables(&self) -> &Tables {
        self.built_in::<TablesCapability>().tables()
    }
}
