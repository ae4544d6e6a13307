//! Method names and the options of a call.

use std::{fmt, marker::PhantomData, time::Duration};

use purlin_core::TraceContext;

use super::wire::MethodId;
use crate::channel::{ChannelId, PartitionKey};

/// A named operation with its request and reply types.
///
/// Two releases of a program may have different types for it. Fields and variants are matched by name, and a value that would
/// change is refused. The guide's page "Change a type" lists what each edit does.
pub struct Method<Q, R> {
    name: &'static str,
    id: MethodId,
    is_internal: bool,
    types: PhantomData<fn(Q) -> R>,
}

impl<Q, R> Method<Q, R> {
    /// The method called `name`, by convention `area.verb`.
    #[must_use]
    pub const fn new(name: &'static str) -> Self {
        Self { name, id: MethodId::of(name), is_internal: false, types: PhantomData }
    }

    /// A method of Purlin's own crates. Its values are read by position, so a release may only append fields.
    #[doc(hidden)]
    #[must_use]
    pub const fn internal(name: &'static str) -> Self {
        Self { is_internal: true, ..Self::new(name) }
    }

    /// Returns the names of the types, unless they are not checked.
    #[inline]
    pub(super) fn types(self) -> Option<&'static str> {
        (!self.is_internal).then(std::any::type_name::<(Q, R)>)
    }

    /// The method's name.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        self.name
    }

    /// The method's identifier on the wire.
    #[must_use]
    pub const fn id(&self) -> MethodId {
        self.id
    }
}

impl<Q, R> Clone for Method<Q, R> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<Q, R> Copy for Method<Q, R> {}

impl<Q, R> fmt::Debug for Method<Q, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

/// Options for a call. A plain [`Duration`] converts to the default options with that timeout.
#[derive(Debug, Clone, Copy)]
pub struct CallOptions {
    /// How long to wait for the reply, connecting included. Default 5 s.
    pub within: Duration,
    /// The trace context, which is sent with the request.
    pub trace: Option<TraceContext>,
    /// Calls with equal keys arrive in order.
    pub key: PartitionKey,
    /// The channel that carries the call. Large requests belong on [`ChannelId::BULK`].
    pub channel: ChannelId,
}

impl Default for CallOptions {
    fn default() -> Self {
        Self {
            within: Duration::from_secs(5),
            trace: None,
            key: PartitionKey::ZERO,
            channel: ChannelId::RPC,
        }
    }
}

impl From<Duration> for CallOptions {
    fn from(within: Duration) -> Self {
        Self { within, ..Self::default() }
    }
}
