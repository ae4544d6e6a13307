//! Replicated counters, sets, maps and registers.
//!
//! Each request uses the replica of one node, so it also works during a partition. After the client
//! changes nodes, a read may briefly miss an earlier write. The first write sets the type of a name,
//! and a request for another type fails with the code `wrong_kind`.

use bytes::Bytes;
use serde::Deserialize;
use serde_json::json;

use crate::{Client, Error, Method, Request, payload, segment};

impl Client {
    /// Returns the counter `name`. Concurrent additions all count.
    #[must_use]
    pub fn counter(&self, name: &str) -> Counter {
        Counter(Named::new(self, "counters", name))
    }

    /// Returns the set `name`. An insertion wins over a concurrent removal.
    #[must_use]
    pub fn set(&self, name: &str) -> Set {
        Set(Named::new(self, "sets", name))
    }

    /// Returns the map `name`. Of two concurrent writes to a key, the later one wins.
    #[must_use]
    pub fn map(&self, name: &str) -> Map {
        Map(Named::new(self, "maps", name))
    }

    /// Returns the register `name`. Of two concurrent writes, the later one wins.
    #[must_use]
    pub fn register(&self, name: &str) -> Register {
        Register(Named::new(self, "registers", name))
    }

    /// Sends `DELETE`, and returns whether anything existed at `path`.
    pub(crate) async fn remove(&self, path: String) -> Result<bool, Error> {
        #[derive(Deserialize)]
        struct Removed {
            removed: bool,
        }
        Ok(self.json::<Removed>(Request::new(Method::DELETE, path)).await?.removed)
    }
}

/// The path of a value, or of one element or key of it.
#[derive(Debug, Clone)]
struct Named {
    client: Client,
    path: String,
}

impl Named {
    fn new(client: &Client, collection: &str, name: &str) -> Self {
        Self { client: client.clone(), path: format!("/v1/{collection}/{}", segment(name)) }
    }

    fn part(&self, name: &str) -> Self {
        Self { client: self.client.clone(), path: format!("{}/{}", self.path, segment(name)) }
    }

    async fn get(&self) -> Result<Option<Bytes>, Error> {
        Ok(self.client.find(Request::get(&self.path)).await?.map(|response| response.body))
    }

    async fn put(&self, value: Bytes) -> Result<(), Error> {
        #[derive(Deserialize)]
        struct AnyObject {}
        let request = Request::new(Method::PUT, &self.path).body(value);
        self.client.json(request).await.map(|AnyObject {}| ())
    }

    async fn remove(&self) -> Result<bool, Error> {
        self.client.remove(self.path.clone()).await
    }

    fn page(&self, after: Option<&str>) -> Request {
        Request::get(&self.path).query_if("after", after)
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
        Ok(self.0.client.json::<Count>(Request::get(&self.0.path)).await?.value)
    }

    /// Adds `by`, and returns the new sum. Repeating it after an unknown outcome may add twice.
    pub async fn add(&self, by: i64) -> Result<i128, Error> {
        let request = Request::new(Method::POST, &self.0.path).json(&json!({ "by": by }));
        Ok(self.0.client.json::<Count>(request).await?.value)
    }

    /// Removes the additions that the node has received. Returns whether the counter existed.
    pub async fn clear(&self) -> Result<bool, Error> {
        self.0.remove().await
    }
}

/// A replicated set of texts.
#[derive(Debug, Clone)]
pub struct Set(Named);

impl Set {
    /// Adds an element.
    pub async fn insert(&self, element: &str) -> Result<(), Error> {
        self.0.part(element).put(Bytes::new()).await
    }

    /// Returns whether the set contains `element`.
    pub async fn contains(&self, element: &str) -> Result<bool, Error> {
        Ok(self.0.part(element).get().await?.is_some())
    }

    /// Removes an element. Returns whether it was present.
    pub async fn remove(&self, element: &str) -> Result<bool, Error> {
        self.0.part(element).remove().await
    }

    /// Reads one page of the elements, in order. Pass a page's `next` as `after`.
    pub async fn list(&self, after: Option<&str>) -> Result<SetPage, Error> {
        self.0.client.json(self.0.page(after)).await
    }

    /// Removes the elements that the node has received. Returns whether the set existed.
    pub async fn clear(&self) -> Result<bool, Error> {
        self.0.remove().await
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
        self.0.part(key).get().await
    }

    /// Writes a value of at most 1 MiB.
    pub async fn put(&self, key: &str, value: impl Into<Bytes>) -> Result<(), Error> {
        self.0.part(key).put(value.into()).await
    }

    /// Removes a key. Returns whether it was present.
    pub async fn remove(&self, key: &str) -> Result<bool, Error> {
        self.0.part(key).remove().await
    }

    /// Reads one page of the entries, in key order. Pass a page's `next` as `after`.
    pub async fn list(&self, after: Option<&str>) -> Result<MapPage, Error> {
        self.0.client.json(self.0.page(after)).await
    }

    /// Removes the entries that the node has received. Returns whether the map existed.
    pub async fn clear(&self) -> Result<bool, Error> {
        self.0.remove().await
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
        self.0.get().await
    }

    /// Writes a value of at most 1 MiB.
    pub async fn put(&self, value: impl Into<Bytes>) -> Result<(), Error> {
        self.0.put(value.into()).await
    }

    /// Removes the value. Returns whether there was one.
    pub async fn clear(&self) -> Result<bool, Error> {
        self.0.remove().await
    }
}
