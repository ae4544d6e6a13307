//! A cache. It can lose any entry, so use `Cache::get_or_load` with the store that has the data.

use std::time::Duration;

use purlin::{
    Node,
    cache::{Cache, CacheConfig},
};

use crate::{DataSet, Error, Result};

pub struct Store(Cache<String>);

impl DataSet for Store {
    const NAME: &str = "__NAME__";

    async fn open(node: &Node) -> Result<Self> {
        // README.md has the budget for your data.
        let config = CacheConfig::__CACHE__().ttl(Duration::from_secs(600)).bytes_max(64 << 20);
        node.cache(Self::NAME, config).map(Self).map_err(Error::not_done)
    }

    async fn write(&self, key: String, value: String) -> Result<String> {
        self.0.put(&key, &value).await.map_err(|it| Error::new(it.outcome(), it))?;
        Ok(key)
    }

    async fn read(&self, key: String) -> Result<Option<String>> {
        self.0.get(key).await.map_err(Error::not_done)
    }
}
