//! What a node provides to its capabilities.

use std::{
    any::{Any, TypeId},
    fmt,
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::join_all;
#[cfg(feature = "cluster")]
use purlin_cluster::{Cluster, MembersRpc, Remote};
use purlin_core::{Clock, Hlc, NodeId, Rng};
#[cfg(feature = "cluster")]
use purlin_net::Transport;
use purlin_process::Processes;
use tokio::time::timeout;

use crate::{
    Alarm, Capability, DataDir, Objection,
    config::Settings,
    node::{Shared, Slot, Stage},
    restoring::exempt,
};

/// Longer than an election, which a service may have to wait for.
const OBJECTION_WITHIN: Duration = Duration::from_secs(5);
/// Shorter than the second for which a member waits for the alarms of another.
const ALARMS_WITHIN: Duration = Duration::from_millis(700);

/// A node as its capabilities see it. A `LocalNode` is a host without a cluster.
///
/// The host owns its services, so a service must not own the host. Clone the parts that it needs, or
/// give its tasks a [`WeakHost`].
///
/// Take time, randomness, files and the network from the host. The simulator can then replay the
/// capability from a seed.
pub struct Host(pub(crate) Arc<Shared>);

/// A reference to a [`Host`] that does not keep the node alive.
#[derive(Debug, Clone)]
pub struct WeakHost(Weak<Shared>);

/// The node lacks something that a capability needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Missing {
    /// The node is a `LocalNode`, or has not joined yet.
    #[error("this node has no cluster")]
    Cluster,
    /// The node was started without a data dir.
    #[error("this node has no data dir")]
    DataDir,
    /// The capability with this name is not registered, or starts later.
    #[error("the capability {0} has not started: register it, and name it in AFTER")]
    Capability(&'static str),
}

impl Host {
    /// Returns the node's name and incarnation.
    #[must_use]
    pub fn id(&self) -> &NodeId {
        self.processes().node()
    }

    /// Returns the clock that all components of the node use.
    #[must_use]
    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.0.clock
    }

    /// Returns the node's hybrid logical clock.
    #[must_use]
    pub fn hlc(&self) -> &Arc<Hlc> {
        &self.0.hlc
    }

    /// Returns a new random number generator, seeded from the node's.
    #[must_use]
    pub fn fork_rng(&self) -> Rng {
        self.0.rng.lock().fork()
    }

    /// Returns the node's processes.
    #[must_use]
    pub fn processes(&self) -> &Processes {
        &self.0.processes
    }

    /// Returns the data dir. Keep a capability's files in a subdirectory with its name.
    ///
    /// # Errors
    /// [`Missing::DataDir`].
    pub fn data_dir(&self) -> Result<&Arc<DataDir>, Missing> {
        self.0.data.as_ref().ok_or(Missing::DataDir)
    }

    /// Returns the settings in effect.
    #[must_use]
    pub fn settings(&self) -> Arc<Settings> {
        Arc::clone(&self.0.settings.lock())
    }

    /// Calls `apply` now, and after each change of a [live](crate::config::KeySpec::live) key.
    /// `apply` must not block or call this method.
    pub fn follow(&self, apply: impl Fn(&Settings) + Send + 'static) {
        let mut followers = self.0.followers.lock();
        apply(&self.settings());
        followers.push(Box::new(apply));
    }

    /// Returns the service of the capability `C`. Starts it if its start was deferred.
    ///
    /// # Errors
    /// [`Missing::Capability`].
    pub fn get<C: Capability>(&self) -> Result<&C::Service, Missing> {
        let service =
            self.slot::<C>().and_then(|slot| slot.service().or_else(|| self.start_deferred(slot)));
        service.and_then(|it| (it as &dyn Any).downcast_ref()).ok_or(Missing::Capability(C::NAME))
    }

    /// Returns the service of the capability `C` if it has started. Does not start it.
    #[must_use]
    pub fn started<C: Capability>(&self) -> Option<&C::Service> {
        (self.slot::<C>()?.service()? as &dyn Any).downcast_ref()
    }

    /// Returns a reference for tasks and handlers.
    #[must_use]
    pub fn downgrade(&self) -> WeakHost {
        WeakHost(Arc::downgrade(&self.0))
    }

    /// Returns a future that resolves when a stop is requested or the node is dropped.
    ///
    /// # Cancel safety
    /// Cancel safe: waiting has no side effects.
    pub fn stop_requested(&self) -> impl Future<Output = ()> + Send + use<> {
        self.reached(Stage::StopRequested)
    }

    /// Returns the alarms of this node's services.
    #[purlin_macros::compiled_once]
    pub async fn alarms(&self) -> Vec<Alarm> {
        let each = self.services().map(|(name, service)| async move {
            timeout(ALARMS_WITHIN, exempt(service.alarms(self))).await.unwrap_or_else(|_| {
                let text = format!("{name} did not report its alarms within {ALARMS_WITHIN:?}");
                vec![Alarm::warning("unresponsive", text)]
            })
        });
        let deleted =
            timeout(ALARMS_WITHIN, async { self.data_dir().ok()?.deletion_alarm().await });
        let (alarms, deleted) =
            futures_util::future::join(join_all(each.collect::<Vec<_>>()), deleted).await;
        let hang = self.data_dir().ok().and_then(|data| data.hang_alarm());
        alarms
            .into_iter()
            .flatten()
            .chain(deleted.ok().flatten())
            .chain(hang)
            .chain(self.restoring().alarm())
            .collect()
    }

    /// Returns the objections of this node's services to a drain. Call it before a drain that your
    /// own program begins.
    #[purlin_macros::compiled_once]
    pub async fn objections(&self) -> Vec<Objection> {
        let each = self.services().map(|(name, service)| async move {
            timeout(OBJECTION_WITHIN, exempt(service.may_drain(self))).await.unwrap_or_else(|_| {
                let text = format!("{name} did not allow the drain within {OBJECTION_WITHIN:?}");
                Err(Objection::new("unresponsive", text))
            })
        });
        join_all(each.collect::<Vec<_>>()).await.into_iter().filter_map(Result::err).collect()
    }

    fn slot<C: Capability>(&self) -> Option<&Slot> {
        self.0.slots.iter().find(|slot| slot.type_id == TypeId::of::<C>())
    }
}

#[cfg(feature = "cluster")]
impl Host {
    /// Returns the membership.
    ///
    /// # Errors
    /// [`Missing::Cluster`].
    pub fn cluster(&self) -> Result<&Cluster, Missing> {
        self.rpc().map(MembersRpc::cluster)
    }

    /// Returns the named calls between members.
    ///
    /// # Errors
    /// [`Missing::Cluster`].
    pub fn rpc(&self) -> Result<&MembersRpc, Missing> {
        self.0.joined.get().map(|joined| &joined.rpc).ok_or(Missing::Cluster)
    }

    /// Returns the processes of other members.
    ///
    /// # Errors
    /// [`Missing::Cluster`].
    pub fn remote(&self) -> Result<&Remote, Missing> {
        self.0.joined.get().map(|joined| &joined.remote).ok_or(Missing::Cluster)
    }

    /// Returns the transport. A cluster node has it in [`Capability::prepare`] already.
    ///
    /// # Errors
    /// [`Missing::Cluster`].
    pub fn transport(&self) -> Result<&Transport, Missing> {
        self.0.transport.get().ok_or(Missing::Cluster)
    }
}

impl WeakHost {
    /// Returns the host unless the node was dropped. Do not keep the result while waiting for long.
    #[must_use]
    pub fn upgrade(&self) -> Option<Host> {
        self.0.upgrade().map(Host)
    }
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "host {}", self.id())
    }
}
