//! Replicated counters, sets, maps and registers.
//!
//! Each request uses the replica of one node, so it also works during a partition. After the client
//! changes nodes, a read may briefly miss an earlier write. The first write sets the type of a name,
//! and a request for another type fails with the code `wrong_kind`.

use bytes::Bytes;
use purlin_api::state;
use purlin_endpoint::{Endpoint, content::Empty};
use serde::Deserialize;

use crate::{Client, Error, Request, payload};

impl Client {
    /// Returns the counter `name`. Concurrent additions all count.
    #[must_use]
    pub fn counter(&self, name: &str) -> Counter {
        Counter(Named::new(self, name))
    }

    /// Returns the set `name`. An insertion wins over a concurrent removal.
    #[must_use]
    pub fn set(&self, name: &str) -> Set {
        Set(Named::new(self, name))
    }

    /// Returns the map `name`. Of two concurrent writes to a key, the later one wins.
    #[must_use]
    pub fn map(&self, name: &str) -> Map {
        Map(Named::new(self, name))
    }

    /// Returns the register `name`. Of two concurrent writes, the later one wins.
    #[must_use]
    pub fn register(&self, name: &str) -> Register {
        Register(Named::new(self, name))
    }

    /// Sends a removal, and returns whether anything existed.
    pub(crate) async fn remove(&self, request: Request) -> Result<bool, Error> {
        Ok(self.json::<state::RemovedReport>(request).await?.removed)
    }
}

/// The name of a value.
#[derive(Debug, Clone)]
struct Named {
    client: Client,
    name: String,
}

impl Named {
    fn new(client: &Client, name: &str) -> Self {
        Self { client: client.clone(), name: name.to_owned() }
    }

    async fn get(&self, endpoint: impl Endpoint<Body = Empty>) -> Result<Option<Bytes>, Error> {
        Ok(self.client.find(Request::to(endpoint, ())).await?.map(|response| response.body))
    }

    async fn put(&self, request: Request) -> Result<(), Error> {
        #[derive(Deserialize)]
        struct AnyObject {}
        self.client.json(request).await.map(|AnyObject {}| ())
    }

    async fn remove(&self, endpoint: impl Endpoint<Body = Empty>) -> Result<bool, Error> {
        self.client.remove(Request::to(endpoint, ())).await
    }
}

/// A replicated counter.
#[derive(Debug, Clone)]
pub struct Counter(Named);

#[derive(Deserialize)]
struct Count {
    value: i128,
}

impl Counter {
    /// Returns the sum of the additions that the node has received. An unused counter is 0.
    pub async fn get(&self) -> Result<i128, Error> {
        Ok(self
            .0
            .client
            .json::<Count>(Request::to(state::GetCounter::new(&self.0.name), ()))
            .await?
            .value)
    }

    /// Adds `by`, and returns the new sum. Repeating it after an unknown outcome may add twice.
    pub async fn add(&self, by: i64) -> Result<i128, Error> {
        let body = state::CounterRequest { by: Some(by), reset: false };
        let request = Request::to(state::AddToCounter::new(&self.0.name), &body);
        Ok(self.0.client.json::<Count>(request).await?.value)
    }

    /// Removes the additions that the node has received. Returns whether the counter existed.
    pub async fn clear(&self) -> Result<bool, Error> {
        self.0.remove(state::RemoveCounter::new(&self.0.name)).await
    }
}

/// A replicated set of texts.
#[derive(Debug, Clone)]
pub struct Set(Named);

impl Set {
    /// Adds an element.
    pub async fn insert(&self, element: &str) -> Result<(), Error> {
        self.0.put(Request::to(state::InsertElement::new(&self.0.name, element), ())).await
    }

    /// Returns whether the set contains `element`.
    pub async fn contains(&self, element: &str) -> Result<bool, Error> {
        Ok(self.0.get(state::GetElement::new(&self.0.name, element)).await?.is_some())
    }

    /// Removes an element. Returns whether it was present.
    pub async fn remove(&self, element: &str) -> Result<bool, Error> {
        self.0.remove(state::RemoveElement::new(&self.0.name, element)).await
    }

    /// Reads one page of the elements, in order. Pass a page's `next` as `after`.
    pub async fn list(&self, after: Option<&str>) -> Result<SetPage, Error> {
        self.0.client.json(Request::to(state::GetSet::new(&self.0.name).after(after), ())).await
    }

    /// Removes the elements that the node has received. Returns whether the set existed.
    pub async fn clear(&self) -> Result<bool, Error> {
        self.0.remove(state::RemoveSet::new(&self.0.name)).await
    }
}

/// A page of a [`Set`].
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct SetPage {
    /// The elements that are UTF-8.
    pub elements: Vec<String>,
    /// The other elements, in base64.
    #[serde(default)]
    pub elements_base64: Vec<String>,
    /// The cursor of the next page, or `None` on the last page.
    pub next: Option<String>,
}

/// A replicated map from texts to bytes.
#[derive(Debug, Clone)]
pub struct Map(Named);

impl Map {
    /// Reads the value of a key.
    pub async fn get(&self, key: &str) -> Result<Option<Bytes>, Error> {
        self.0.get(state::GetField::new(&self.0.name, key)).await
    }

    /// Writes a value of at most 1 MiB.
    pub async fn put(&self, key: &str, value: impl Into<Bytes>) -> Result<(), Error> {
        self.0.put(Request::to(state::PutField::new(&self.0.name, key), value)).await
    }

    /// Removes a key. Returns whether it was present.
    pub async fn remove(&self, key: &str) -> Result<bool, Error> {
        self.0.remove(state::RemoveField::new(&self.0.name, key)).await
    }

    /// Reads one page of the entries, in key order. Pass a page's `next` as `after`.
    pub async fn list(&self, after: Option<&str>) -> Result<MapPage, Error> {
        self.0.client.json(Request::to(state::GetMap::new(&self.0.name).after(after), ())).await
    }

    /// Removes the entries that the node has received. Returns whether the map existed.
    pub async fn clear(&self) -> Result<bool, Error> {
        self.0.remove(state::RemoveMap::new(&self.0.name)).await
    }
}

/// A page of a [`Map`].
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct MapPage {
    /// The entries.
    pub entries: Vec<MapEntry>,
    /// The cursor of the next page, or `None` on the last page.
    pub next: Option<String>,
}

/// An entry of a [`Map`].
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct MapEntry {
    /// The key, if it is UTF-8.
    pub key: Option<String>,
    /// The key in base64, if it is not UTF-8.
    pub key_base64: Option<String>,
    /// The value.
    #[serde(flatten, deserialize_with = "payload::required")]
    pub value: Bytes,
}

/// A replicated value.
#[derive(Debug, Clone)]
pub struct Register(Named);

impl Register {
    /// Reads the value.
    pub async fn get(&self) -> Result<Option<Bytes>, Error> {
        self.0.get(state::GetRegister::new(&self.0.name)).await
    }

    /// Writes a value of at most 1 MiB.
    pub async fn put(&self, value: impl Into<Bytes>) -> Result<(), Error> {
        self.0.put(Request::to(state::PutRegister::new(&self.0.name), value)).await
    }

    /// Removes the value. Returns whether there was one.
    pub async fn clear(&self) -> Result<bool, Error> {
        self.0.remove(state::RemoveRegister::new(&self.0.name)).await
    }
}
