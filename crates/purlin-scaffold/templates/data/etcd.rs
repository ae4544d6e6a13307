//! Keys in etcd, at ETCD_URL. They are linearizable.

use purlin::{
    Node,
    etcd::{Etcd, EtcdConfig},
    services::kv::KvStore as _,
};

use crate::{DataSet, Error, Result};

pub struct Store(Etcd);

impl DataSet for Store {
    const NAME: &str = "__NAME__";

    async fn open(_: &Node) -> Result<Self> {
        let urls = crate::setting("ETCD_URL", "http://127.0.0.1:2379");
        Etcd::new(EtcdConfig::at(urls.split(','))).map(Self).map_err(Error::not_done)
    }

    async fn write(&self, key: String, value: String) -> Result<String> {
        let name = format!("{}/{key}", Self::NAME);
        // To change a value that was read, use `txn` with a condition on its version.
        self.0.put(&name, value).await.map_err(|it| Error::new(it.outcome(), it))?;
        Ok(key)
    }

    async fn read(&self, key: String) -> Result<Option<String>> {
        let name = format!("{}/{key}", Self::NAME);
        let entry = self.0.get(&name).await.map_err(Error::not_done)?.entry;
        Ok(entry.map(|it| String::from_utf8_lossy(&it.value).into_owned()))
    }
}
