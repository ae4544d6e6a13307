//! Where the keys and locks of a request are: in the group `main`, or in the sharded store that it names.

use purlin_coordination::Coordinator;
use purlin_handler::{Context, Params, Problem};
use purlin_shards::{Failure, ShardsCapability, Store};

use crate::{
    problems::{coordinator, shard_problem},
    reserved,
};

pub(crate) enum Space {
    Main(Coordinator),
    Sharded(Store),
}

impl Space {
    pub(crate) async fn of(context: &Context, params: &Params) -> Result<Self, Problem> {
        match params.get("store") {
            None => coordinator(context.host()).cloned().map(Self::Main),
            Some(name) => open(context, name).await.map(Self::Sharded),
        }
    }

    /// Runs `request` on the group that has the key or lock `name`.
    pub(crate) async fn on<T, E: Failure, F: Future<Output = Result<T, E>>>(
        &self,
        name: &str,
        request: impl Fn(Coordinator) -> F,
    ) -> Result<T, E> {
        match self {
            Self::Main(main) => request(main.clone()).await,
            Self::Sharded(store) => Box::pin(store.on(name, request)).await,
        }
    }

    /// Runs `request` on the group that has granted `lease`, unless a node holds that lease.
    pub(crate) async fn on_lease<T, E: Failure, F: Future<Output = Result<T, E>>>(
        &self,
        context: &Context,
        lease: u64,
        request: impl Fn(Coordinator) -> F,
    ) -> Result<Result<T, E>, Problem> {
        Ok(match self {
            Self::Main(main) => {
                reserved::check_lease(context.host(), main, lease).await?;
                request(main.clone()).await
            }
            Self::Sharded(store) => Box::pin(store.on_lease(lease, request)).await,
        })
    }
}

pub(crate) async fn open(context: &Context, name: &str) -> Result<Store, Problem> {
    Box::pin(context.host().service::<ShardsCapability>().shards().open(name))
        .await
        .map_err(|error| shard_problem(&error))
}
