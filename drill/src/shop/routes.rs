//! The HTTP API of the shop. Each route takes JSON, and answers 200 with a [`Reply`].

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
    time::Duration,
};

use axum::{Json, Router, extract::State, routing::post};
use futures_util::future::try_join_all;
use purlin::{
    consensus::Group,
    core::Outcome,
    events::NewEvent,
    work::{WorkError, engine::RefusalKind},
};
use serde::{Deserialize, Serialize};

use super::{
    Failure, Release, Shop,
    events::{Gifted, ORDER, Placed, Registered, Visited},
    lists::{List, Lists},
    sales,
    tickets::Tickets,
};

const TICKET_WITHIN: Duration = Duration::from_secs(3);
const PAGE_KEYS: usize = 1_000;

/// The result of a request.
pub(crate) type Reply<T> = Result<T, Refusal>;

/// Why a request has not succeeded.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Refusal {
    pub(crate) text: String,
    /// Whether the request may have had its effect.
    pub(crate) is_unknown: bool,
}

impl Refusal {
    pub(crate) fn new(outcome: Outcome, error: impl ToString) -> Self {
        Self { text: error.to_string(), is_unknown: outcome != Outcome::NotDone }
    }

    pub(super) fn unknown(error: impl ToString) -> Self {
        Self::new(Outcome::Unknown, error)
    }

    fn not_done(error: impl ToString) -> Self {
        Self::new(Outcome::NotDone, error)
    }
}

/// What the stores hold about the orders.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Report {
    /// The state of the saga of each order that was asked for and has one.
    pub(crate) sagas: BTreeMap<u64, String>,
    pub(crate) reserved: BTreeSet<u64>,
    /// The sum of the reservations that the stock has counted.
    pub(crate) counted: u64,
    pub(crate) indexed: BTreeSet<u64>,
    /// How often the projection has seen each order.
    pub(crate) sales: BTreeMap<u64, u32>,
}

/// The parts that have started. They start separately, because each needs a majority of its groups.
#[derive(Default)]
pub(super) struct Opened {
    pub(super) lists: OnceLock<Lists>,
    pub(super) shop: OnceLock<Shop>,
    pub(super) tickets: OnceLock<Group<Tickets>>,
}

type Shared = State<Arc<Opened>>;

pub(super) fn router(opened: Arc<Opened>) -> Router {
    macro_rules! route {
        ($method:ident) => {
            post(|State(it): Shared, Json(input)| async move { Json(it.$method(input).await) })
        };
    }
    Router::new()
        .route("/shop/order", route!(order))
        .route("/shop/item", route!(item))
        .route("/shop/visit", route!(visit))
        .route("/shop/tidy", route!(tidy))
        .route("/shop/register", route!(register))
        .route("/shop/forget", route!(forget))
        .route("/shop/ticket", route!(ticket))
        .route("/shop/add", route!(add))
        .route("/shop/list", route!(list))
        .route("/shop/report", route!(report))
        .with_state(opened)
}

fn started<T>(part: &OnceLock<T>) -> Reply<&T> {
    part.get().ok_or_else(|| Refusal::not_done("the shop has not opened"))
}

impl Opened {
    fn shop(&self) -> Reply<&Shop> {
        started(&self.shop)
    }

    async fn append(&self, events: Vec<NewEvent>) -> Reply<()> {
        let appended = self.shop()?.scope.append(events).await;
        appended.map(drop).map_err(|error| Refusal::new(error.outcome(), error))
    }

    /// Places an order. Release 2 treats every second one as a gift.
    async fn order(&self, (order, item): (u64, String)) -> Reply<()> {
        let event = match self.shop()?.release == Release::Two && order % 2 == 0 {
            true => NewEvent::of(&Gifted { order, item, recipient: "Ada".to_owned() }),
            false => NewEvent::of(&Placed { order, item }),
        };
        let event = event.id(format!("order-{order}")).stream(format!("cart-{}", order % 3));
        self.append(vec![event.tag(ORDER)]).await
    }

    /// Returns the item of an order, once that is reserved.
    async fn item(&self, order: u64) -> Reply<Option<String>> {
        let shop = self.shop()?;
        let reservations = shop.stores.reservations.clone();
        let load = move || async move {
            Ok::<_, Failure>(reservations.get(&order).await?.map(|it| it.item))
        };
        shop.items.get_or_load(order.to_string(), load).await.map_err(Refusal::not_done)
    }

    /// Adds an entry with a page of `bytes` to each of `streams`.
    async fn visit(&self, (streams, bytes): (Vec<String>, usize)) -> Reply<()> {
        let visited = NewEvent::of(&Visited { page: "x".repeat(bytes) });
        self.append(streams.into_iter().map(|it| visited.clone().stream(it)).collect()).await
    }

    /// Removes all but the newest `kept` entries of a stream.
    async fn tidy(&self, (stream, kept): (String, u64)) -> Reply<()> {
        let scope = &self.shop()?.scope;
        let Some(info) = scope.stream(&stream).await.map_err(Refusal::not_done)? else {
            return Ok(());
        };
        let truncated =
            scope.truncate(&stream, (info.version + 1).saturating_sub(kept).max(1)).await;
        truncated.map(drop).map_err(|error| Refusal::new(error.outcome(), error))
    }

    async fn register(&self, customer: u64) -> Reply<()> {
        let event = Registered { customer, email: format!("{customer}@example.com") };
        self.append(vec![NewEvent::of(&event).id(format!("customer-{customer}"))]).await
    }

    async fn forget(&self, customer: u64) -> Reply<()> {
        let forgotten = self.shop()?.scope.forget(&format!("customer:{customer}")).await;
        forgotten.map(drop).map_err(|error| Refusal::new(error.outcome(), error))
    }

    async fn ticket(&self, (): ()) -> Reply<u64> {
        let issued = started(&self.tickets)?.command(&(), TICKET_WITHIN).await;
        issued.map(|it| it.reply).map_err(|error| Refusal::new(error.outcome(), error))
    }

    async fn add(&self, (list, number): (List, u64)) -> Reply<()> {
        Box::pin(started(&self.lists)?.add(list, number)).await
    }

    async fn list(&self, list: List) -> Reply<BTreeSet<u64>> {
        started(&self.lists)?.read(list).await.map_err(Refusal::not_done)
    }

    async fn report(&self, orders: Vec<u64>) -> Reply<Report> {
        Box::pin(self.shop()?.report(orders)).await.map_err(Refusal::not_done)
    }
}

impl Shop {
    async fn report(&self, orders: Vec<u64>) -> Result<Report, Failure> {
        let sagas = try_join_all(orders.into_iter().map(|order| self.saga(order))).await?;
        let mut report =
            Report { sagas: sagas.into_iter().flatten().collect(), ..Report::default() };
        let reservations = self.stores.reservations.query().all().await?;
        report.reserved = reservations.iter().map(|it| it.order).collect();
        report.counted = self.stores.stock.query().all().await?.iter().map(|it| it.reserved).sum();
        let mut after = None;
        loop {
            let page = self.stores.index.scan("", after.as_deref(), PAGE_KEYS).await?;
            for (key, _) in &page.entries {
                report.indexed.insert(key.parse()?);
            }
            after = page.entries.last().map(|(key, _)| key.clone());
            if !page.has_more {
                break;
            }
        }
        for (order, count) in sales::counts(&self.scope).await? {
            report.sales.insert(order.parse()?, count);
        }
        Ok(report)
    }

    async fn saga(&self, order: u64) -> Result<Option<(u64, String)>, WorkError> {
        match self.runs.find(&order.to_string()).await {
            Ok(saga) => Ok(Some((order, saga.status().await?.state.to_string()))),
            Err(WorkError::Refused(why)) if why.kind == RefusalKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }
}
