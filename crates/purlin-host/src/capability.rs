//! What a capability declares before it runs.

use crate::{
    Host, Metric, Reserved, Service,
    config::{KeySpec, Problem, Settings},
};

/// Why a capability did not start. The node then does not start either.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A part of a node that is declared in its own crate. The value holds the arguments that have no
/// configuration key, and [`start`](Self::start) turns it into a [`Service`].
///
/// Only [`RESERVED`](Self::RESERVED) has a default, so any other forgotten declaration is a compile error.
pub trait Capability: Sized + Send + 'static {
    /// The name in messages and backups. It must be unique on a node, and must never change.
    const NAME: &'static str;
    /// The keys that this capability adds to `purlin.toml`.
    const KEYS: &'static [KeySpec];
    /// The metrics that this capability records with the crate `metrics`.
    const METRICS: &'static [Metric];
    /// The names of the methods that it serves to other members, each with the grant that the
    /// member policy requires of a caller.
    const METHODS: &'static [(&'static str, Grant)];
    /// The names of the capabilities that start earlier and stop later, if the node has them.
    /// Otherwise capabilities start in the order of their registration, after Purlin's own.
    const AFTER: &'static [&'static str];
    /// The Raft groups, keys and locks that only this capability may change.
    ///
    /// The default reserves nothing. It exists so that capabilities for release 0.1.2 compile, and
    /// Purlin's own capabilities do not compile with it.
    const RESERVED: &'static [Reserved] = &[Reserved::Undeclared];

    /// The checked values of the keys.
    type Config;
    /// The running capability.
    type Service: Service;

    /// Reads the keys, and adds conflicts between them to `problems`. Performs no I/O.
    ///
    /// The result is not used for a start if there is a problem, so it may contain placeholders.
    fn configure(settings: &Settings, problems: &mut Vec<Problem>) -> Self::Config;

    /// Finds the problems that need I/O, such as an unreadable file, without starting anything.
    /// `Config::check` calls it. A starting node does not, so the start must report them too.
    fn check(settings: &Settings, config: &Self::Config) -> Vec<Problem>;

    /// Runs before the node joins its cluster and before any capability starts. Few capabilities
    /// need it: it lets a node refuse to start before other members see it.
    ///
    /// # Errors
    /// The reason why the node must not start.
    fn prepare(&mut self, _host: &Host, _config: &Self::Config) -> Result<(), BoxError> {
        Ok(())
    }

    /// Starts the capability. It must not wait for other members, because they may start later.
    ///
    /// # Errors
    /// The reason why the node must not start. The services that have started are dropped.
    fn start(
        self,
        host: &Host,
        config: Self::Config,
    ) -> impl Future<Output = Result<Self::Service, BoxError>> + Send;
}

/// What the member policy must grant to the caller of a method. Without a policy, every member may
/// call every method.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Grant {
    /// The method's name, in the list `methods`.
    Method,
    /// Only membership. Use it for read-only measurements.
    Member,
    /// `vote = true`.
    Vote,
    /// The service `topics`.
    Topics,
    /// The service `data`.
    Data,
    /// The service `coordination`.
    Coordination,
    /// The service `programs`.
    Programs,
    /// The service `operations`.
    Operations,
}

#[cfg(feature = "cluster")]
impl Grant {
    pub(crate) fn action(self, method: &'static str) -> purlin_net::policy::Action<'static> {
        use purlin_net::policy::{Action, BuiltIn};
        match self {
            Self::Method => Action::Method(method),
            Self::Member => Action::Join,
            Self::Vote => Action::Vote,
            Self::Topics => Action::Use(BuiltIn::Topics),
            Self::Data => Action::Use(BuiltIn::Data),
            Self::Coordination => Action::Use(BuiltIn::Coordination),
            Self::Programs => Action::Use(BuiltIn::Programs),
            Self::Operations => Action::Use(BuiltIn::Operations),
        }
    }
}
