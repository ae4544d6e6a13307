//! The services whose start can wait for their first use.

use purlin_host::Capability;

use super::Node;
use crate::Config;

/// A service whose start can wait for its first use; see
/// [`NodeBuilder::services`](super::NodeBuilder::services).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Service {
    /// [`Node::crdt`] and [`Node::ephemeral`].
    #[cfg(feature = "data")]
    Data,
    /// [`Node::flags`].
    #[cfg(feature = "flags")]
    Flags,
    /// [`Node::cache`].
    #[cfg(feature = "cache")]
    Cache,
    /// [`Node::registry`], [`Node::groups`] and [`Node::presence`].
    #[cfg(feature = "names")]
    Names,
    /// [`Node::supervisor`], [`Node::singleton`] and programs.
    #[cfg(feature = "supervisor")]
    Supervisor,
}

const DATA: &[&str] = &["data"];
const FLAGS: &[&str] = &["flags"];
const CACHE: &[&str] = &["cache"];
const NAMES: &[&str] = &["names"];
const SUPERVISOR: &[&str] = &["supervisor", "programs"];

impl Service {
    /// The names of the capabilities that start together as this service.
    fn capabilities(self) -> &'static [&'static str] {
        match self {
            #[cfg(feature = "data")]
            Self::Data => DATA,
            #[cfg(feature = "flags")]
            Self::Flags => FLAGS,
            #[cfg(feature = "cache")]
            Self::Cache => CACHE,
            #[cfg(feature = "names")]
            Self::Names => NAMES,
            #[cfg(feature = "supervisor")]
            Self::Supervisor => SUPERVISOR,
        }
    }
}

/// Lists the services that are not `selected` and whose start cannot fail: an accessor cannot return
/// a disk error.
pub(super) fn deferred(
    selected: Option<&[Service]>,
    config: &Config,
    is_durable: bool,
) -> Vec<&'static [&'static str]> {
    let Some(selected) = selected else { return Vec::new() };
    let runs_programs = config.text_of("exec.enabled").as_deref() == Some("true");
    let mut deferred = vec![CACHE, NAMES];
    if !is_durable {
        deferred.extend([DATA, FLAGS]);
        deferred.extend((!runs_programs).then_some(SUPERVISOR));
    }
    deferred.retain(|names| !selected.iter().any(|service| service.capabilities() == *names));
    deferred
}

impl Node {
    /// Whether `service` has started on this node. Does not start it.
    #[must_use]
    pub fn has_started(&self, service: Service) -> bool {
        self.host().has_started(service.capabilities()[0])
    }

    /// Returns a built-in service, starting it if necessary. Works on any thread.
    #[allow(dead_code, reason = "the accessors depend on features")]
    pub(super) fn built_in<C: Capability>(&self) -> &C::Service {
        self.host().get::<C>().expect("a node has every compiled capability")
    }
}
