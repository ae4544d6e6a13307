//! The handle through which any node of a cell uses the federation.

mod feed;
mod homes;
mod store;

use std::{
    future::Future,
    sync::{
        Arc, Weak,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt as _, future::BoxFuture};
use minicbor::{Decode, bytes::ByteVec};
use purlin_cluster::MembersRpc;
use purlin_core::postcard;
use purlin_core::{NodeName, Outcome, backoff::Backoff};
use purlin_host::Alarm;
use purlin_net::{Method, Rejection};
use purlin_process::shape::portable;
use purlin_replica::ReplicaSet;
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::{Instant, sleep};

pub use self::{
    feed::{Change, StoreFeed},
    store::{Entry, Store},
};
use crate::{
    Caller, CellError, CellsSection, Export, Route, Status,
    gateway::{Gateway, describe},
    known_gateways::KnownGateways,
    methods::{BODY_BYTES_MAX, LABEL, Methods},
    wire::{self, MANAGE, Manage, Place, Request, USE},
};

/// Longer than an election of the global group.
const DEFAULT_WITHIN: Duration = Duration::from_secs(5);
const RETRY: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(100));
/// A later attempt could end only with a timeout, which would hide the cause.
const ATTEMPT_MIN: Duration = Duration::from_millis(400);
/// A capability has 700 ms for its alarms.
const PROBE_WITHIN: Duration = Duration::from_millis(400);

/// The cells of a federation, as one node uses them. Cheap to clone.
///
/// Each request goes to the cell's active gateway. While it is not done, it is repeated for 5 s.
///
/// # Cancel safety
/// Dropping a future abandons the reply. A change that has begun continues.
#[derive(Debug, Clone)]
pub struct Cells {
    pub(crate) inner: Option<Arc<Inner>>,
    within: Duration,
}

#[derive(Debug)]
pub(crate) struct Inner {
    pub(crate) config: Arc<CellsSection>,
    pub(crate) gateways: KnownGateways,
    pub(crate) rpc: MembersRpc,
    pub(crate) shared: ReplicaSet,
    pub(crate) methods: Arc<Methods>,
    /// This node's own gateway, which the service owns.
    pub(crate) gateway: Weak<Gateway>,
    /// The index of the gateway to ask first.
    pub(crate) preferred: AtomicUsize,
    pub(crate) restoring: purlin_host::restoring::Restoring,
    pub(crate) runtime: tokio::runtime::Handle,
}

impl Cells {
    /// The Raft group of a cell's gateways.
    #[doc(hidden)]
    pub const GROUP: &str = crate::gateway::GROUP;
    /// The tenants in a full page of [`Cells::homes`].
    pub const HOMES_PER_PAGE: usize = 256;

    pub(crate) fn new(inner: Option<Inner>) -> Self {
        Self { inner: inner.map(Arc::new), within: DEFAULT_WITHIN }
    }

    pub(crate) fn inner(&self) -> Result<&Inner, CellError> {
        self.inner.as_deref().ok_or(CellError::Disabled)
    }

    /// The name of this node's cell, or `None` if its cluster is no cell.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        self.inner.as_ref().map(|inner| inner.config.name.as_str())
    }

    /// Returns a handle whose requests have this timeout.
    #[must_use]
    pub fn within(&self, within: Duration) -> Self {
        Self { inner: self.inner.clone(), within: within.min(Duration::from_secs(24 * 3_600)) }
    }

    /// The CRDTs that can be exported. They are like `node.crdt()`, but their names begin with `cells/`.
    ///
    /// # Errors
    /// [`CellError::Disabled`].
    pub fn crdt(&self) -> Result<&ReplicaSet, CellError> {
        Ok(&self.inner()?.shared)
    }

    /// The global keys. Guarantee: linearizable, and no write is lost with a region.
    #[must_use]
    pub fn global(&self) -> Store {
        Store::new(self, Place::Global)
    }

    /// The keys of `tenant`, at its home. Guarantee: linearizable, also through a handover. A forced
    /// failover loses the writes that its target had not received.
    #[must_use]
    pub fn tenant(&self, tenant: &str) -> Store {
        Store::new(self, Place::Home(tenant.to_owned()))
    }

    /// This cell's read-only copy of `tenant`. It needs no other cell, and may be stale. After a forced
    /// failover it may show lost writes, until this cell has reached the new home.
    #[must_use]
    pub fn copy_of(&self, tenant: &str) -> Store {
        Store::new(self, Place::Copy(tenant.to_owned()))
    }

    /// Declares an export of this cell, or replaces the one with its name. A paused export stays paused.
    ///
    /// # Errors
    /// [`CellError::Invalid`] if the export would loop, or overlaps another.
    pub async fn export(&self, export: Export) -> Result<(), CellError> {
        export.check()?;
        self.manage(Manage::Export(export)).await
    }

    /// Removes an export. The data that has crossed stays.
    ///
    /// # Errors
    /// [`CellError::NotFound`].
    pub async fn unexport(&self, export: &Export) -> Result<(), CellError> {
        self.manage(Manage::Unexport(export.name())).await
    }

    /// Pauses or resumes one export of this cell, or all, in both directions. It needs no other cell.
    ///
    /// # Errors
    /// [`CellError::NotFound`].
    pub async fn pause(&self, export: Option<&Export>, is_paused: bool) -> Result<(), CellError> {
        self.manage(Manage::Pause(export.map(Export::name), is_paused)).await
    }

    /// Removes a cell that is lost for good, so that another cluster can take its name.
    ///
    /// # Errors
    /// [`CellError::Invalid`] if it still runs, or is the home of a tenant.
    pub async fn forget(&self, cell: &str) -> Result<(), CellError> {
        self.manage(Manage::Forget(cell.to_owned())).await
    }

    /// Replaces the voters of the global group with these gateways, each written as `CELL--NODE`.
    ///
    /// # Errors
    /// [`CellError::Invalid`] if one is not alive.
    pub async fn set_voters(&self, voters: &[String]) -> Result<(), CellError> {
        self.manage(Manage::Voters(voters.to_vec())).await
    }

    /// Asks each cell for its lag, and returns the state of the federation.
    ///
    /// # Errors
    /// [`CellError::Unavailable`] if this cell has no active gateway.
    #[purlin_macros::compiled_once]
    pub async fn status(&self) -> Result<Status, CellError> {
        let json: String = self.request(Request::Status).await?;
        serde_json::from_str(&json).map_err(|error| CellError::Invalid(error.to_string()))
    }

    /// Serves `method` to [`Cells::call`] in this cell, and in the cells with which it is exported.
    ///
    /// # Errors
    /// [`CellError::Invalid`] if this node already serves it.
    pub fn serve<Q, R, F, Fut>(&self, method: Method<Q, R>, handler: F) -> Result<(), CellError>
    where
        Q: DeserializeOwned + Send + 'static,
        R: Serialize + Send + 'static,
        F: Fn(Caller, Q) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<R, Rejection>> + Send + 'static,
    {
        let (inner, handler) = (self.inner()?, Arc::new(handler));
        let erased = move |caller, body: &[u8]| {
            let (request, handler) = (portable::read::<Q>(body, None), Arc::clone(&handler));
            let run = async move {
                let request = request.map_err(|why| {
                    CellError::Invalid(format!("the request cannot be decoded: {why}"))
                })?;
                let reply = handler(caller, request)
                    .await
                    .map_err(|it| CellError::Rejected(it.text().to_owned()))?;
                encode_body(&reply)
                    .map_err(|why| CellError::Unknown(format!("the reply cannot be sent: {why}")))
            };
            let panicked = |_| Err(CellError::Unknown("the handler panicked".to_owned()));
            std::panic::AssertUnwindSafe(run)
                .catch_unwind()
                .map(move |it| it.unwrap_or_else(panicked))
                .boxed()
        };
        inner.methods.add(method.name(), Arc::new(erased))?;
        let cluster = inner.rpc.cluster().clone();
        inner.runtime.spawn(async move {
            if let Err(error) = cluster.update_meta(|meta| drop(meta.labels.insert(LABEL.into(), "yes".into()))).await {
                tracing::warn!(%error, "cannot announce the methods that this node serves to cells");
            }
        });
        Ok(())
    }

    /// Calls `method` on a node of the cell that `route` selects. The handler runs at most once.
    ///
    /// # Errors
    /// [`CellError::NotFound`] if no node serves it there, or one of the two cells does not export it.
    pub async fn call<Q: Serialize, R: DeserializeOwned>(
        &self,
        route: Route,
        method: Method<Q, R>,
        request: &Q,
    ) -> Result<R, CellError> {
        let call = Request::Call(route, method.name().to_owned(), encode_body(request)?.into());
        let reply: ByteVec = self.request(call).await?;
        portable::read(&reply, None)
            .map_err(|why| CellError::Unknown(format!("the reply cannot be decoded: {why}")))
    }

    async fn manage(&self, manage: Manage) -> Result<(), CellError> {
        self.request(Request::Manage(manage)).await
    }

    pub(crate) async fn request<T: for<'b> Decode<'b, ()>>(
        &self,
        request: Request,
    ) -> Result<T, CellError> {
        wire::decode(&self.send(request).await?)
    }

    /// Boxed, so that the futures of the callers stay small.
    fn send(&self, request: Request) -> BoxFuture<'_, Result<ByteVec, CellError>> {
        Box::pin(async move {
            let (inner, deadline, mut backoff) =
                (self.inner()?, Instant::now() + self.within, RETRY);
            loop {
                let error = match inner.attempt(&request, deadline).await {
                    Err(CellError::Unknown(why)) if request.is_repeatable() => {
                        CellError::Unavailable(why)
                    }
                    Err(error @ CellError::Unavailable(_)) => error,
                    result => return result,
                };
                let pause = backoff.advance();
                if Instant::now() + pause + ATTEMPT_MIN.min(self.within / 4) >= deadline {
                    return Err(error);
                }
                sleep(pause).await;
            }
        })
    }
}

impl Inner {
    async fn attempt(&self, request: &Request, deadline: Instant) -> Result<ByteVec, CellError> {
        let why = match self.ask_gateways(request, deadline).await {
            Ok(reply) => return reply,
            Err(why) => why,
        };
        if self.gateway.strong_count() == 0 {
            self.gateways.refresh(deadline - Instant::now()).await;
        }
        Err(CellError::Unavailable(format!("no gateway of {} is active: {why}", self.config.name)))
    }

    /// Reports that this node, which is no gateway, cannot use the active one.
    pub(crate) async fn alarm(&self) -> Option<Alarm> {
        if let Some(alarm) = self.gateways.alarm() {
            return Some(alarm);
        }
        let mut unlinked = self.gateways.list();
        unlinked.retain(|it| self.has_failed_link(it));
        let names = unlinked.iter().map(|it| it.to_string()).reduce(|all, it| all + ", " + &it)?;
        // No tenant follows this name, so the reply is small.
        let request = Request::Homes(None, char::MAX.into());
        self.ask_gateways(&request, Instant::now() + PROBE_WITHIN).await.err()?;
        let text = format!(
            "{} has no link to {names}, and no other gateway is active, so it refuses requests for tenants and global \
             keys: repair the link, or use another node",
            self.rpc.cluster().node().name
        );
        Some(Alarm::error("gateway", text))
    }

    fn has_failed_link(&self, gateway: &NodeName) -> bool {
        self.rpc.peer(gateway).is_ok_and(|peer| peer.is_down())
    }

    /// Asks the gateways in turn, and returns the reply of the active one. The error says why none has taken the request.
    async fn ask_gateways(
        &self,
        request: &Request,
        deadline: Instant,
    ) -> Result<Result<ByteVec, CellError>, String> {
        let (gateways, me) = (self.gateways.list(), &self.rpc.cluster().node().name);
        let (first, method) =
            (self.preferred.load(Relaxed), if request.is_management() { MANAGE } else { USE });
        let mut why = "their Raft group has no leader, or they are starting".to_owned();
        for at in (0..gateways.len()).map(|n| (first + n) % gateways.len()) {
            // A request would wait for the next connection, and its outcome would then be unknown.
            if self.has_failed_link(&gateways[at]) {
                why = format!("the link to {} has failed", gateways[at]);
                continue;
            }
            let reply = match self.gateway.upgrade().filter(|_| gateways[at] == *me) {
                Some(gateway) => Ok(gateway.answer(me.clone(), request.clone(), deadline).await),
                None => {
                    let body = Bytes::from(Vec::from(wire::encode(request)));
                    self.rpc
                        .call(&gateways[at], method, &body, deadline - Instant::now())
                        .await
                        .map(|it| wire::open(&it))
                }
            };
            self.preferred.store(if matches!(reply, Ok(Some(_))) { at } else { at + 1 }, Relaxed);
            match reply {
                Ok(Some(result)) => return Ok(result),
                Ok(None) => {}
                Err(error) if error.outcome() == Outcome::NotDone => {
                    why = describe(&gateways[at], &error)
                }
                Err(error) => return Ok(Err(CellError::of(Outcome::Unknown, error))),
            }
        }
        Err(why)
    }
}

/// Adds the names of fields and variants if they fit, because another cell can run another release.
fn encode_body(value: &impl Serialize) -> Result<Vec<u8>, CellError> {
    let body = match portable::with_names(value) {
        Ok(body) if body.len() <= BODY_BYTES_MAX => body,
        _ => postcard::to_vec(value).map_err(|error| CellError::Invalid(error.to_string()))?,
    };
    CellError::check_size("the message's size", body.len(), BODY_BYTES_MAX).map(|()| body)
}
