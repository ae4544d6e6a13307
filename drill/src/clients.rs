//! The customers of the shop. Each request goes to a random member, and is sent once.

use std::{convert::Infallible, time::Duration};

use futures_util::{
    StreamExt as _,
    future::{OptionFuture, join_all},
};
use purlin::core::Rng;
use purlin_client::{Method, Request, api::eventstore::EventFilter, stream::Update};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::{
    checks::number_in,
    drill::Drill,
    record::{Outcome, Ticket, item_of},
    shop::{
        NAME,
        events::ORDER,
        lists::List,
        routes::{Refusal, Reply},
    },
    site::Name,
};

pub(crate) const REPLY_WITHIN: Duration = Duration::from_secs(5);
/// The clients are this many times as busy during [`BUSY_FOR`] after the beginning of a step.
const BUSY_FACTOR: u32 = 5;
const BUSY_FOR: Duration = Duration::from_millis(1_500);
/// The reader connects this long after the writers, as it would after a backoff.
const READER_LATE_BY: Duration = Duration::from_secs(3);
const VISITORS: usize = 16;
/// Two photos fill a page of a backup.
const PHOTO_BYTES: usize = 540 << 10;
/// The archive is cleaned for 3 s, so often that a truncation usually falls between two pages of a backup.
const ALBUMS: u32 = 75;
const ALBUM_EVERY: Duration = Duration::from_millis(40);
/// Each printer takes two processes.
const PRINTERS_MAX: usize = 8;

/// The set of clients that may send requests at present.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Load {
    None,
    /// Only the reader of the event stream.
    Readers,
    Full,
}

#[derive(Debug, Clone, Copy)]
enum Customer {
    Buyer,
    Browser,
    Visitor,
    Cleaner,
    Member,
    Queuer,
    Clerk,
    Lister(List),
}

impl Customer {
    /// The mean time between two requests.
    fn pause(self) -> Duration {
        Duration::from_millis(match self {
            Self::Buyer => 1_000,
            Self::Cleaner => 800,
            Self::Clerk => 1_200,
            Self::Lister(List::Wishes | List::Invoices) => 1_500,
            Self::Lister(_) => 4_000,
            Self::Browser | Self::Queuer => 1_500,
            Self::Visitor | Self::Member => 2_000,
        })
    }
}

impl Drill {
    pub(crate) async fn run_clients(&self, mut rng: Rng, has_archive: bool) -> Infallible {
        use Customer::{Browser, Buyer, Cleaner, Clerk, Lister, Member, Queuer, Visitor};
        let all = [
            Buyer, Buyer, Browser, Visitor, Cleaner, Cleaner, Cleaner, Member, Queuer, Clerk,
            Clerk, Clerk,
        ];
        let all = all.into_iter().chain(self.lists.iter().copied().map(Lister));
        let customers = join_all(all.map(|customer| self.run_customer(customer, rng.fork())));
        let archive = OptionFuture::from(has_archive.then(|| self.keep_archive()));
        tokio::join!(biased; customers, self.read_orders(), archive).1
    }

    /// Keeps streams that span two pages of a backup, and truncates them at night, when the backup runs.
    async fn keep_archive(&self) -> Infallible {
        let album = |number| format!("album-{number}");
        let albums = Vec::from_iter((0..ALBUMS).map(album));
        let send = async |route, input| {
            if let Some(name) = self.running().first().filter(|_| self.load.get() == Load::Full) {
                drop(self.call::<()>(name, route, &input).await);
            }
        };
        loop {
            while self.load.get() != Load::Full {
                sleep(Duration::from_millis(100)).await;
            }
            send("visit", json!([albums, 8])).await;
            for _ in 0..2 {
                send("visit", json!([["photos"], PHOTO_BYTES])).await;
            }
            send("tidy", json!(["photos", 2])).await;
            let twice = [&albums[..], &albums[..]].concat();
            send("visit", json!([twice, 8])).await;
            self.backup_begins.notified().await;
            let clean = async |number| {
                sleep(ALBUM_EVERY * number).await;
                send("tidy", json!([album(number), 1])).await;
            };
            join_all((0..ALBUMS).map(clean)).await;
        }
    }

    async fn run_customer(&self, customer: Customer, mut rng: Rng) -> Infallible {
        loop {
            // The pause is in slices, so that it shrinks as soon as a step begins.
            let mut left = rng.jitter(2 * customer.pause());
            while !left.is_zero() {
                let slice = Duration::from_millis(40);
                sleep(slice).await;
                let is_busy = self.now() < self.step_began.get() + BUSY_FOR;
                left = left.saturating_sub(slice * if is_busy { BUSY_FACTOR } else { 1 });
            }
            let members = self.running();
            if self.load.get() == Load::Full && !members.is_empty() {
                let name = members[rng.below(members.len())];
                Box::pin(self.request(customer, name, &mut rng)).await;
            }
        }
    }

    async fn request(&self, customer: Customer, name: Name, rng: &mut Rng) {
        let visitor = |number| format!("visitor-{number}");
        // No outcome of a visit or a truncation may tear a stream, so theirs are not recorded.
        let send = async |route, input| drop(self.call::<()>(name, route, &input).await);
        match customer {
            Customer::Buyer => self.buy(name).await,
            Customer::Browser => self.look_up(name, rng).await,
            Customer::Member => self.register_or_leave(name, rng).await,
            Customer::Queuer => self.draw_ticket(name).await,
            Customer::Clerk => self.use_price(name, rng).await,
            Customer::Lister(list) => self.add_to(list, name).await,
            Customer::Visitor => {
                let streams = (0..VISITORS).map(visitor);
                send("visit", json!([Vec::from_iter(streams), 8])).await;
            }
            Customer::Cleaner => send("tidy", json!([visitor(rng.below(VISITORS)), 1])).await,
        }
    }

    async fn buy(&self, name: Name) {
        let order = self.record.borrow().orders.len() as u64 + 1;
        self.record.borrow_mut().orders.insert(order, Outcome::Unknown);
        let reply: Reply<()> = self.call(name, "order", &(order, item_of(order))).await;
        self.record.borrow_mut().orders.insert(order, Outcome::of(&reply, self.now()));
    }

    async fn add_to(&self, list: List, name: Name) {
        let count = self.record.borrow().lists.get(&list).map_or(0, |entries| entries.len());
        if list == List::Printers && count >= PRINTERS_MAX {
            return;
        }
        let number = count as u64;
        let note = |outcome| {
            self.record.borrow_mut().lists.entry(list).or_default().insert(number, (outcome, name));
        };
        note(Outcome::Unknown);
        let reply: Reply<()> = self.call(name, "add", &(list, number)).await;
        note(Outcome::of(&reply, self.now()));
    }

    async fn look_up(&self, name: Name, rng: &mut Rng) {
        let order = rng.below(self.record.borrow().orders.len() + 1) as u64;
        if let Ok(Some(item)) = self.call(name, "item", &order).await {
            self.record.borrow_mut().lookups.push((order, item));
        }
    }

    async fn register_or_leave(&self, name: Name, rng: &mut Rng) {
        let count = self.record.borrow().registered.len();
        let earlier = rng.below(count + 1) as u64;
        let may_leave = {
            let record = self.record.borrow();
            matches!(record.registered.get(&earlier), Some(Outcome::Done(_)))
                && !record.forgotten.contains_key(&earlier)
        };
        let (route, customer) =
            if may_leave { ("forget", earlier) } else { ("register", count as u64) };
        let note = |outcome| {
            let mut record = self.record.borrow_mut();
            let outcomes = if may_leave { &mut record.forgotten } else { &mut record.registered };
            outcomes.insert(customer, outcome);
        };
        note(Outcome::Unknown);
        let reply: Reply<()> = self.call(name, route, &customer).await;
        note(Outcome::of(&reply, self.now()));
    }

    async fn draw_ticket(&self, name: Name) {
        let sent = self.now();
        if let Ok(number) = self.call(name, "ticket", &()).await {
            self.record.borrow_mut().tickets.push(Ticket { number, issued: sent..self.now() });
        }
    }

    /// Follows the orders with Purlin's client, which resumes on any node. After a gap it reads all again.
    async fn read_orders(&self) -> Infallible {
        let (scope, mut filter) = (self.client.event_store(NAME), [EventFilter::default()]);
        filter[0].tags.push(ORDER.to_owned());
        let (mut watch, mut after) = (None, 0);
        loop {
            let pause = Duration::from_millis(500);
            // A watch connects only while it is polled, so it also stays away during a restore.
            if self.load.get() == Load::None {
                while self.load.get() == Load::None {
                    sleep(pause).await;
                }
                sleep(READER_LATE_BY).await;
            }
            let Some(open) = &mut watch else {
                sleep(pause).await;
                watch = scope.follow(&filter, after).await.ok();
                continue;
            };
            match timeout(pause, open.next()).await {
                Ok(Some(Ok(Update::Next(event)))) => {
                    self.record.borrow_mut().read.extend(number_in(&event.id, "order"));
                    after = event.position;
                }
                Ok(Some(Ok(Update::Gap))) => (watch, after) = (None, 0),
                Ok(Some(Err(_)) | None) => watch = None,
                Err(_idle) => {}
            }
        }
    }

    /// Calls a route of the shop.
    pub(crate) async fn call<T: DeserializeOwned>(
        &self,
        name: Name,
        route: &str,
        input: &impl Serialize,
    ) -> Reply<T> {
        let request = Request::new(Method::POST, format!("/shop/{route}")).json(input);
        let response = self.at(name).send(request.timeout(REPLY_WITHIN)).await;
        response.and_then(|it| it.json()).map_err(|error| Refusal::new(error.outcome(), error))?
    }
}
