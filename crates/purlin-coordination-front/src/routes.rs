//! Routes for keys, locks, elections and Raft groups.

mod kv;
mod locks;
mod raft;

use purlin_route::Module;

pub(super) fn routes() -> Module {
    kv::routes().merge(locks::routes()).merge(raft::routes())
}
