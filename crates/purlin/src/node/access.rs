//! Feature `data`: the replica set in which the HTTP server keeps its issued tokens.

use std::{
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use purlin_cluster::{MemberCallError, swim::State, view::Selector};
use purlin_core::{NodeName, watch};
use purlin_host::BoxError;
use purlin_net::{
    ServiceId,
    rpc::{CallError, Method},
};
use purlin_replica::{LateWrites, ReplicaConfig, ReplicaSet, ReplicaSets};

use super::{Inner, Node};

const SERVICE: ServiceId = ServiceId(15);

/// Waits until a field of a key is on the member's disk. The reply says whether it is.
const CONFIRM: Method<(String, String), bool> = Method::internal("purlin.access.confirm");
const CONFIRM_WITHIN: Duration = Duration::from_secs(3);
const PROBE_WITHIN: Duration = Duration::from_secs(4);
const POLL_EVERY: Duration = Duration::from_millis(5);

/// Each cell is empty until the server asks for it.
#[derive(Default)]
pub(super) struct Records {
    set: OnceLock<Result<ReplicaSet, String>>,
    alarm: OnceLock<watch::Sender<Option<(String, bool)>>>,
}

impl Node {
    /// Returns the set of issued tokens, and starts it on the first call. For `purlin-server` only.
    ///
    /// # Errors
    /// The reason why the set's directory cannot be read.
    #[doc(hidden)]
    pub fn access_records(&self) -> Result<&ReplicaSet, &str> {
        let started = self.inner.access.set.get_or_init(|| {
            let _runtime = self.inner.runtime.enter();
            start(self).map_err(|error| error.to_string())
        });
        started.as_ref().map_err(String::as_str)
    }

    /// Holds why this node refuses issued tokens, and whether that makes it unready. For
    /// `purlin-server` only.
    #[doc(hidden)]
    #[must_use]
    pub fn access_alarm(&self) -> &watch::Sender<Option<(String, bool)>> {
        self.inner.access.alarm.get_or_init(|| watch::Sender::new(None))
    }

    /// Checks that `member` shares [`Node::access_records`] with this node. For `purlin-server` only.
    ///
    /// # Errors
    /// [`CallError::Rejected`] if the member's policy withholds the records.
    #[doc(hidden)]
    pub async fn probe_access_records(&self, member: &NodeName) -> Result<(), MemberCallError> {
        // An earlier release waits for the empty key until its timeout, and then replies.
        let request = (String::new(), String::new());
        self.rpc().call(member, CONFIRM, &request, PROBE_WITHIN).await.map(drop)
    }

    /// Waits up to 3 s until the other members have `field` of `key` in [`Node::access_records`].
    /// Returns those that did not confirm it. For `purlin-server` only.
    #[doc(hidden)]
    pub async fn confirm_access_record(&self, key: &str, field: &str) -> Vec<NodeName> {
        let request = (key.to_owned(), field.to_owned());
        let replies =
            self.rpc().multi_call(&Selector::all(), CONFIRM, &request, CONFIRM_WITHIN).await;
        let view = self.cluster().view();
        let others = view.members.iter().filter(|it| it.id != view.me);
        let unconfirmed = others.filter(|member| {
            match replies.iter().find(|(id, _)| *id == member.id).map(|(_, reply)| reply) {
                Some(Ok(has_field)) => !has_field,
                // The member serves no API, or runs an earlier release.
                Some(Err(MemberCallError::Call(CallError::NoMethod(_)))) => {
                    member.meta.http_addr.is_some()
                }
                // A member that left has the records on its disk, and may start again.
                None if member.state == State::Left => member.meta.http_addr.is_some(),
                Some(Err(_)) | None => true,
            }
        });
        unconfirmed.map(|member| member.name().clone()).collect()
    }
}

fn start(node: &Node) -> Result<ReplicaSet, BoxError> {
    let config = ReplicaSets::durable(node.host(), ReplicaConfig::new(SERVICE, "access"));
    let set = ReplicaSets::start(node.host(), config, LateWrites::Refused)?;
    set.follow_expecting(node.cluster(), |member| member.meta.http_addr.is_some());
    // The node owns the handler, so a strong reference would be a cycle.
    let inner = Arc::downgrade(&node.inner);
    let served = node.rpc().serve(CONFIRM, move |_, (key, field)| {
        let stored =
            tokio::time::timeout(CONFIRM_WITHIN, wait_until_stored(inner.clone(), key, field));
        async move { Ok(matches!(stored.await, Ok(Some(())))) }
    });
    served.expect("the method's name is reserved, and the set starts once");
    Ok(set)
}

async fn wait_until_stored(inner: Weak<Inner>, key: String, field: String) -> Option<()> {
    let set = inner.upgrade()?.access.set.get()?.clone().ok()?;
    if key.is_empty() {
        return None;
    }
    while set.read(&key).is_none_or(|cell| cell.field(field.as_bytes()).is_none()) {
        tokio::time::sleep(POLL_EVERY).await;
    }
    set.persisted().await.ok()
}
