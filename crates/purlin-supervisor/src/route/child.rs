//! The typed address of a child.

use std::{
    fmt,
    marker::PhantomData,
    sync::{Arc, Weak, atomic::AtomicU64},
    time::Duration,
};

use parking_lot::Mutex;
use purlin_process::{
    Address, CALL_WITHIN, CallError, CastError, Handle, Pid, ProcessId, RemoteMessage, RemoteRef,
    RemoteServer, RemoteTarget, Server,
};

use super::{Location, Route};
use crate::{
    record::Spec,
    shell::{Service, Shell},
};

/// The address of a supervised child, which stays valid when the child moves.
///
/// Cheap to clone. With `#[purlin::server]`, build the server's handle from [`Child::address`].
///
/// # Guarantees
/// Healthy: as [`RemoteRef`]. While the child moves, restarts or wakes: messages wait until it runs
/// or their deadline passes, up to 64 MiB per supervisor. Calls that the old process had not begun
/// are resent to the new one. Calls that it had begun have an unknown outcome. Casts queued at an
/// exiting process are lost. Partitioned: routing follows this side's records. One caller's
/// messages arrive in order, except across a move.
pub struct Child<S: Server> {
    route: Arc<Route>,
    server: PhantomData<fn() -> S>,
}

impl<S: Server> Clone for Child<S> {
    fn clone(&self) -> Self {
        Self { route: Arc::clone(&self.route), server: PhantomData }
    }
}

impl<S: Server> fmt::Debug for Child<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}({}/{})", S::KIND, self.route.shell.name, self.route.id)
    }
}

impl<S: RemoteServer> Child<S> {
    pub(crate) fn new(
        service: Arc<Service>,
        shell: Arc<Shell>,
        id: Arc<str>,
        actor: Option<Arc<Spec>>,
    ) -> Self {
        let placeholder_pid = Pid { node: service.me.clone(), process: ProcessId(0) };
        let route = Arc::new_cyclic(|weak| Route {
            weak: Weak::clone(weak),
            service,
            shell,
            id,
            actor,
            placeholder_pid,
            cached_pid: Mutex::new(None),
            refusal: Mutex::new(None),
            calls: Mutex::default(),
            next: AtomicU64::new(1),
        });
        Self { route, server: PhantomData }
    }

    /// Returns the child's id.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.route.id
    }

    /// Returns the child's current pid, from local state.
    #[must_use]
    pub fn pid(&self) -> Option<Pid> {
        match self.route.find() {
            Location::At(pid) => Some(pid),
            Location::Wait | Location::Activate | Location::NotFound => None,
        }
    }

    /// Returns a generic address that follows the child. Its [`pid`](Address::pid) is a
    /// placeholder, because the child's process can change.
    #[must_use]
    pub fn address(&self) -> Address<S> {
        let target: Arc<dyn RemoteTarget> = Arc::clone(&self.route) as Arc<dyn RemoteTarget>;
        Address::Remote(RemoteRef::new(target))
    }

    /// Sends `message` and waits for its reply, 5 s at most; see [`Child::call_within`].
    ///
    /// # Errors
    /// See [`Child::call_within`].
    pub async fn call<M: RemoteMessage>(&self, message: M) -> Result<M::Reply, CallError>
    where
        S: Handle<M>,
    {
        self.call_within(message, CALL_WITHIN).await
    }

    /// Sends `message` and waits up to `within` for the reply, including any wait for the child to
    /// start.
    ///
    /// # Errors
    /// Every [`CallError`] reports whether the child may have acted. [`CallError::NoProcess`], with
    /// the id, if there is no such child. [`CallError::NotRunning`], with the reason, if the child
    /// is quarantined or will not restart before the deadline. [`CallError::Draining`] if this node
    /// has left.
    ///
    /// # Cancel safety
    /// Dropping the future abandons the reply, not the work: treat it as unknown.
    pub async fn call_within<M: RemoteMessage>(
        &self,
        message: M,
        within: Duration,
    ) -> Result<M::Reply, CallError>
    where
        S: Handle<M>,
    {
        self.address().call_within(message, within).await
    }

    /// Sends `message` without waiting for it to be handled.
    ///
    /// # Errors
    /// [`CastError`]; nothing was sent then.
    ///
    /// # Cancel safety
    /// Dropping the future before it is done sends nothing.
    pub async fn cast<M: RemoteMessage>(&self, message: M) -> Result<(), CastError>
    where
        S: Handle<M>,
    {
        self.address().cast(message).await
    }
}
