//! A small shop, as a user of Purlin would write it.
//!
//! An order is an event. It starts the saga [`fulfil`], is counted by the projection [`sales`], and is
//! piped to the [`accounts`]. [`tickets`] is a Raft machine of the shop's own, and [`lists`] uses the
//! other stores. [`routes`] is the HTTP API, and [`process`] the program.
//!
//! Release 2 adds gifts: a new type of event, which the saga and the projection also handle.

mod accounts;
pub(crate) mod events;
mod fulfil;
pub(crate) mod lists;
pub(crate) mod outside;
pub(crate) mod process;
pub(crate) mod routes;
mod sales;
mod tickets;

use std::{error::Error, future::ready, net::SocketAddr, sync::Arc, time::Duration};

use axum::serve::Listener;
use purlin::{
    Node, ProcessManager,
    cache::{Cache, CacheConfig},
    events::Scope,
};
use purlin_server::{Api, HttpConfig, Token};

use self::{
    events::{Gifted, Placed},
    fulfil::{Fulfil, FulfilRuns},
    lists::Lists,
    outside::{Effect, Outside},
};

/// The name of the event scope, and of the sharded store.
pub(crate) const NAME: &str = "shop";
/// The name of the shop's own Raft group.
pub(crate) const TICKETS: &str = "tickets";
/// The name of the tenant.
pub(crate) const TENANT: &str = "acme";
/// The admin token of the cluster.
pub(crate) const TOKEN: &str = "the-token-of-the-drill-0123456789abcdef";
/// The names of all machines that may ever be members.
pub(crate) const MACHINES: [&str; 7] = ["n1", "n2", "n3", "n4", "n5", "n6", "n7"];
/// The first voters of a new cluster.
pub(crate) const FOUNDERS: [&str; 3] = ["n1", "n2", "n3"];

const RETRY_AFTER: Duration = Duration::from_millis(300);

type Failure = Box<dyn Error + Send + Sync>;

/// The code that a node runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub(crate) enum Release {
    /// Only Purlin, as a restore needs it.
    None,
    /// The first release of the shop.
    One,
    /// The release with gifts.
    Two,
}

/// The parts of the shop that its routes use.
struct Shop {
    release: Release,
    scope: Scope,
    stores: Fulfil,
    runs: FulfilRuns,
    items: Cache<String>,
}

/// Serves the shop and Purlin's API on `listener`, until the node has been drained or superseded.
pub(crate) async fn serve(
    node: Node,
    release: Release,
    outside: Outside,
    listener: impl Listener<Addr = SocketAddr>,
) -> Result<(), Failure> {
    let config = HttpConfig::new(listener.local_addr()?).with_token(Token::new(TOKEN)?);
    let api = Api::builder(config).install_recorder(false).start(node.clone());
    let opened = Arc::new(routes::Opened::default());
    if release != Release::None {
        let lists = until_done(|| ready(Lists::open(&node))).await;
        opened.lists.get_or_init(|| lists);
        let (own, shared, outside) = (node.clone(), Arc::clone(&opened), outside.clone());
        tokio::spawn(async move {
            let shop = until_done(|| Box::pin(Shop::open(&own, release, &outside))).await;
            shared.shop.get_or_init(|| shop);
        });
        let (own, shared) = (node.clone(), Arc::clone(&opened));
        tokio::spawn(async move {
            let group = until_done(|| tickets::open(&own)).await;
            shared.tickets.get_or_init(|| group);
        });
    }
    let app = routes::router(opened).fallback_service(api.router());
    let server = axum::serve(listener, app).with_graceful_shutdown(node.stop_requested());
    tokio::select! {
        biased;
        served = server.into_future() => served?,
        // As `purlin node` does. The service manager starts it again.
        () = node.cluster().superseded() => {
            outside.send(&Effect::Superseded { node: node.id().to_string() })?;
        }
    }
    node.shutdown().await;
    Ok(())
}

impl Shop {
    /// Opens the stores and starts the workers. A repetition continues after the parts that have started.
    async fn open(node: &Node, release: Release, outside: &Outside) -> Result<Self, Failure> {
        let scope = node.event_store().scope(NAME)?;
        let stores = until_done(|| Fulfil::open(node, outside)).await;
        let runs = until_done(|| FulfilRuns::serve(node.workflows(), stores.clone())).await;
        until_done(|| manager(release, &runs).run(&scope, node.workflows())).await;
        until_done(|| sales::project(&scope, release)).await;
        node.pipelines().start(accounts::pipeline(&scope, outside))?;
        let items = node.cache("items", CacheConfig::near().ttl(Duration::from_secs(60)))?;
        Ok(Self { release, scope, stores, runs, items })
    }
}

/// Starts one saga for each order.
fn manager(release: Release, runs: &FulfilRuns) -> ProcessManager {
    let (for_sales, for_gifts) = (runs.clone(), runs.clone());
    let manager = ProcessManager::new("orders")
        .start(move |_, it: Placed| Some(for_sales.prepare(it.order, it.order, it.item)));
    match release {
        Release::Two => {
            manager.start(move |_, it: Gifted| Some(for_gifts.prepare(it.order, it.order, it.item)))
        }
        Release::None | Release::One => manager,
    }
}

/// Repeats `attempt` until it succeeds. It fails while a group has no majority.
async fn until_done<T, E: ToString, F>(attempt: impl Fn() -> F) -> T
where
    F: Future<Output = Result<T, E>>,
{
    loop {
        match attempt().await {
            Ok(done) => return done,
            Err(error) => tracing::debug!(error = error.to_string(), "the shop retries"),
        }
        tokio::time::sleep(RETRY_AFTER).await;
    }
}
