//! An address of a local or remote process, with the same methods and errors for both.

use std::{fmt, sync::Arc, time::Duration};

use crate::{
    CallError, CastError, DownSink, Handle, MonitorId, Monitored, Pid, ProcessRef, RemoteMessage,
    RemoteRef, Server, Unwatch, call::CALL_WITHIN,
};

/// A reference to a process on this node or on another node.
///
/// Code that uses an address need not change when the process moves to another node, but the
/// guarantees do. See [`RemoteRef`] for the additional failure modes of the network.
pub enum Address<S: Server> {
    /// On this node.
    Local(ProcessRef<S>),
    /// On another node.
    Remote(RemoteRef<S>),
}

impl<S: Server> Clone for Address<S> {
    fn clone(&self) -> Self {
        match self {
            Self::Local(process) => Self::Local(process.clone()),
            Self::Remote(process) => Self::Remote(process.clone()),
        }
    }
}

impl<S: Server> fmt::Debug for Address<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Local(process) => process.fmt(f),
            Self::Remote(process) => process.fmt(f),
        }
    }
}

impl<S: Server> From<ProcessRef<S>> for Address<S> {
    fn from(process: ProcessRef<S>) -> Self {
        Self::Local(process)
    }
}

impl<S: Server> From<RemoteRef<S>> for Address<S> {
    fn from(process: RemoteRef<S>) -> Self {
        Self::Remote(process)
    }
}

impl<S: Server> Address<S> {
    /// Returns the cluster-wide id of the process.
    #[must_use]
    pub fn pid(&self) -> &Pid {
        match self {
            Self::Local(process) => process.pid(),
            Self::Remote(process) => process.pid(),
        }
    }

    /// Returns the local reference if the process is on this node.
    #[must_use]
    pub fn local(&self) -> Option<&ProcessRef<S>> {
        match self {
            Self::Local(process) => Some(process),
            Self::Remote(_) => None,
        }
    }

    /// Sends `message` and waits up to 5 s for the reply.
    ///
    /// # Errors
    /// As [`ProcessRef::call_within`] and [`RemoteRef::call_within`].
    ///
    /// # Cancel safety
    /// Dropping the future abandons the reply. The message may still be handled.
    pub async fn call<M: RemoteMessage>(&self, message: M) -> Result<M::Reply, CallError>
    where
        S: Handle<M>,
    {
        self.call_within(message, CALL_WITHIN).await
    }

    /// Sends `message` and waits up to `within` for the reply.
    ///
    /// # Errors
    /// As [`ProcessRef::call_within`] and [`RemoteRef::call_within`].
    ///
    /// # Cancel safety
    /// Dropping the future abandons the reply. The message may still be handled.
    pub async fn call_within<M: RemoteMessage>(
        &self,
        message: M,
        within: Duration,
    ) -> Result<M::Reply, CallError>
    where
        S: Handle<M>,
    {
        match self {
            Self::Local(process) => process.call_within(message, within).await,
            Self::Remote(process) => process.call_within(message, within).await,
        }
    }

    /// Sends `message` without waiting for it to be handled. May wait for queue capacity.
    ///
    /// # Errors
    /// As [`ProcessRef::cast`] and [`RemoteRef::cast`].
    ///
    /// # Cancel safety
    /// Dropping the future before it is done sends nothing.
    pub async fn cast<M: RemoteMessage>(&self, message: M) -> Result<(), CastError>
    where
        S: Handle<M>,
    {
        match self {
            Self::Local(process) => process.cast(message).await,
            Self::Remote(process) => process.cast(message).await,
        }
    }

    /// Sends `message` if that is possible without waiting.
    ///
    /// # Errors
    /// As [`ProcessRef::try_cast`] and [`RemoteRef::try_cast`].
    pub fn try_cast<M: RemoteMessage>(&self, message: M) -> Result<(), CastError>
    where
        S: Handle<M>,
    {
        match self {
            Self::Local(process) => process.try_cast(message),
            Self::Remote(process) => process.try_cast(&message),
        }
    }
}

impl<S: Server> Monitored for Address<S> {
    fn watch(&self, monitor: MonitorId, sink: Arc<dyn DownSink>) -> Unwatch {
        match self {
            Self::Local(process) => process.watch(monitor, sink),
            Self::Remote(process) => process.watch(monitor, sink),
        }
    }
}
