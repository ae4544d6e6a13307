//! What the catalogue needs from the shard table, which a higher crate keeps.

use std::sync::Arc;

use purlin_host::BoxFuture;

use super::Catalogue;

/// This node's copy of the shard table.
pub trait ShardTable: Send + Sync {
    /// Whether this node can be given replicas.
    fn is_host(&self) -> bool;

    /// Returns the number of voters that the shard `group` should have.
    fn wanted_size(&self, group: &str) -> Option<usize>;

    /// Whether a store has the shard `group`, or the table is not known yet.
    fn may_have(&self, group: &str) -> bool;

    /// Waits until `main` has what its recovery at revision `recovery` has lost, and this copy still had.
    fn written_back(&self, recovery: u64) -> BoxFuture<'_, ()>;

    /// Keeps older copies of the table from replacing the stores that have a working shard.
    fn confirm_stores(&self) -> BoxFuture<'_, Result<(), String>>;

    /// Keeps older copies of the table from replacing the store of the shard `group`, before that shard is recovered.
    fn confirm_shard<'a>(&'a self, group: &'a str) -> BoxFuture<'a, Result<(), String>>;
}

impl Catalogue {
    /// Registers the shard table. Only the first call counts.
    pub fn use_shard_table(&self, table: &Arc<dyn ShardTable>) {
        // The table owns the catalogue, so a strong reference would be a cycle.
        self.0.shard_table.get_or_init(|| Arc::downgrade(table));
    }

    pub(super) fn shard_table(&self) -> Option<Arc<dyn ShardTable>> {
        self.0.shard_table.get()?.upgrade()
    }
}
