//! Routes for keys, locks, elections, Raft groups and shards.

mod catalogue;
mod kv;
mod locks;
mod raft;
mod recovery;
mod shards;

use purlin_handler::Module;

pub(super) fn routes() -> Module {
    kv::routes()
        .merge(locks::routes())
        .merge(raft::routes())
        .merge(catalogue::routes())
        .merge(recovery::routes())
        .merge(shards::routes())
}
