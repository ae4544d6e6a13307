//! The member policy: which nodes may join, and what each may ask of this node.
//!
//! Without a policy, every node with a certificate of the authority may do everything. With one,
//! everything that it does not grant is denied. The receiving node decides, by the name in the
//! sender's certificate. Roles and labels play no part, because each node chooses its own.
//!
//! ```
//! use purlin_net::policy::{Action, MemberPolicy};
//!
//! let policy = MemberPolicy::parse(r#"
//!     [[grant]]
//!     members = ["web-*"]
//!     methods = ["orders.place"]
//! "#)?;
//! let web = "web-1".parse()?;
//! assert!(policy.allows(&web, Action::Method("orders.place")));
//! assert!(!policy.allows(&web, Action::Method("orders.refund")));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod authorizer;
mod built_in;
mod file;
#[cfg(test)]
mod tests;

use std::fmt;

use purlin_core::NodeName;

pub use self::{
    authorizer::{Authorizer, Denial},
    built_in::BuiltIn,
};
use crate::ServiceId;

/// An operation that needs a grant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Action<'a> {
    /// Connect and be a member. Any grant that lists the node allows it.
    Join,
    /// Become a voter or leader of a Raft group, or change its members.
    Vote,
    /// Use one of Purlin's own services.
    Use(BuiltIn),
    /// Call or cast to the method with this name.
    Method(&'a str),
    /// Call or cast to a process.
    Process {
        /// The name with which the process was spawned.
        name: Option<&'a str>,
        /// The name of the process's type.
        kind: &'a str,
    },
    /// Send messages to the [`Service`](crate::Service) with this number.
    Send(ServiceId),
}

impl Action<'_> {
    /// Replaces a method, process or service number of Purlin's own by the grant that it needs.
    fn resolve(self) -> Self {
        match self {
            Self::Method(name) => built_in::of_method(name).unwrap_or(self),
            Self::Send(id) => built_in::of_service(id).unwrap_or(self),
            Self::Process { kind: built_in::PROGRAM_KIND, .. } => Self::Use(BuiltIn::Programs),
            Self::Join | Self::Vote | Self::Use(_) | Self::Process { .. } => self,
        }
    }
}

/// A checked policy. No I/O.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberPolicy {
    grants: Vec<Grant>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Grant {
    members: Patterns,
    vote: bool,
    services: Vec<BuiltIn>,
    methods: Patterns,
    processes: Patterns,
    process_types: Patterns,
    service_ids: Vec<u8>,
}

/// Exact names, and prefixes that end in `*`.
#[derive(Clone, PartialEq, Eq)]
struct Patterns(Vec<String>);

impl fmt::Debug for Patterns {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl MemberPolicy {
    /// Whether any grant allows `member` to do `action`.
    #[must_use]
    pub fn allows(&self, member: &NodeName, action: Action<'_>) -> bool {
        let action = action.resolve();
        self.grants
            .iter()
            .any(|grant| grant.members.matches(member.as_str()) && grant.allows(action))
    }

    /// A hash of the grants, to compare the policies of two nodes. Comments and layout do not
    /// affect it.
    #[must_use]
    pub fn digest(&self) -> String {
        let digest = ring::digest::digest(&ring::digest::SHA256, self.canonical().as_bytes());
        purlin_core::text::hex(&digest.as_ref()[..6])
    }

    fn canonical(&self) -> String {
        let line = |grant: &Grant| {
            let Grant { members, vote, services, methods, processes, process_types, service_ids } =
                grant;
            let services: Vec<_> = services.iter().map(|service| service.as_str()).collect();
            format!(
                "{:?}\n",
                (members, vote, services, methods, processes, process_types, service_ids)
            )
        };
        self.grants.iter().map(line).collect()
    }

    /// Whether `member` may use each of [`BuiltIn::ALL`].
    pub(crate) fn services_of(&self, member: &NodeName) -> Vec<bool> {
        BuiltIn::ALL.iter().map(|service| self.allows(member, Action::Use(*service))).collect()
    }
}

impl Grant {
    fn allows(&self, action: Action<'_>) -> bool {
        match action {
            Action::Join => true,
            Action::Vote => self.vote,
            Action::Use(BuiltIn::Coordination) if self.vote => true,
            Action::Use(service) => self.services.contains(&service),
            Action::Method(name) => self.methods.matches(name),
            // Only `*` matches the empty name of an unnamed process.
            Action::Process { name, kind } => {
                self.processes.matches(name.unwrap_or_default()) || self.process_types.matches(kind)
            }
            Action::Send(id) => self.service_ids.contains(&id.0),
        }
    }
}

impl Patterns {
    fn matches(&self, name: &str) -> bool {
        self.0.iter().any(|pattern| match pattern.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix),
            None => pattern == name,
        })
    }
}
