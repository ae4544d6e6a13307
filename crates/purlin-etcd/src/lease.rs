//! Keys that exist while their writer renews a lease.

use std::time::Duration;

use bytes::Bytes;
use purlin_services::{
    error::{RequestError, ServiceError},
    kv::{KvError, KvStore as _, Operation, Txn},
};

use crate::{
    Etcd,
    connection::RetryPolicy,
    wire::{LeaseRequest, LeaseResponse},
};

impl Etcd {
    /// Writes `key` with a new lease of at least `ttl`, and returns the lease's ID. etcd deletes the
    /// key unless [`Etcd::renew_lease`] is called in time. For exclusive ownership, use a lock.
    ///
    /// # Errors
    /// [`KvError`]. If the outcome is unknown, the lease expires on its own.
    pub async fn put_with_lease(
        &self,
        key: &str,
        value: Bytes,
        ttl: Duration,
    ) -> Result<u64, KvError> {
        let (lease, _) = self.grant(ttl).await.map_err(RequestError::from)?;
        let put = Operation::Put { key: key.to_owned(), value, ttl_ms: None, lease: Some(lease) };
        self.txn(Txn { then: vec![put], ..Txn::default() }).await?;
        Ok(lease)
    }

    /// Restarts the time to live of the lease `id`. Returns `false` if the lease has ended.
    ///
    /// # Errors
    /// [`ServiceError`] if no member responds. Safe to retry.
    pub async fn renew_lease(&self, id: u64) -> Result<bool, ServiceError> {
        let (method, retry) = ("/etcdserverpb.Lease/LeaseKeepAlive", RetryPolicy::Idempotent);
        let LeaseResponse { ttl, .. } =
            self.connections.call(method, LeaseRequest { id }, retry, self.within).await?;
        Ok(ttl > 0)
    }
}
