//! The grant that each of Purlin's own methods and service numbers needs.
//!
//! The crates above this one define them. One table keeps the grants reviewable, and a name or
//! number that is missing here needs `vote` for Raft, and otherwise `operations`.

use super::Action;
use crate::ServiceId;

/// One of Purlin's own services, as a policy names it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum BuiltIn {
    /// Publish and subscribe.
    Topics,
    /// Replicated data, flags, names and caches.
    Data,
    /// Commands and reads of Raft groups, and so keys, locks and jobs.
    Coordination,
    /// Programs and all other supervised children, which share one set of replicated records.
    Programs,
    /// The replicated tokens of the HTTP API, and requests relayed on behalf of a token.
    Tokens,
    /// Process listings, review records, forgetting a member and other administration.
    Operations,
}

impl BuiltIn {
    /// All services.
    pub const ALL: &[Self] = &[
        Self::Topics,
        Self::Data,
        Self::Coordination,
        Self::Programs,
        Self::Tokens,
        Self::Operations,
    ];

    /// The service's name in a policy file.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Topics => "topics",
            Self::Data => "data",
            Self::Coordination => "coordination",
            Self::Programs => "programs",
            Self::Tokens => "tokens",
            Self::Operations => "operations",
        }
    }
}

/// The type of the process that controls a program.
pub(super) const PROGRAM_KIND: &str = "exec";

/// The first number of an application's own service.
pub(super) const APPLICATION_SERVICE_MIN: u8 = 16;

/// Returns `None` for an application's method.
pub(super) fn of_method(name: &str) -> Option<Action<'static>> {
    Some(match name.split_once('.')? {
        (
            "raft",
            "propose" | "turn" | "read_index" | "question" | "room" | "supported" | "identify"
            | "speak" | "manage",
        )
        | ("purlin", "work.state" | "events.state") => Action::Use(BuiltIn::Coordination),
        // Only a leader delivers the messages of a state machine.
        ("raft", _) | ("purlin", "mail") => Action::Vote,
        ("supervisor", _) | ("purlin", "exec.log" | "exec.runs") => Action::Use(BuiltIn::Programs),
        ("cache", _) | ("dist", "seen") => Action::Use(BuiltIn::Data),
        ("purlin", "access.confirm") => Action::Use(BuiltIn::Tokens),
        // A relayed request states its own permissions, as a token record does.
        ("purlin", "relay.upload" | "relay.start" | "relay.fetch" | "relay.close") => {
            Action::Use(BuiltIn::Tokens)
        }
        // Read-only measurements, which detectors, alarms and reviews collect from every member.
        (
            "purlin",
            "health.row" | "activity" | "ping" | "echo" | "links" | "alarms" | "groups" | "voters"
            | "will_drain" | "guard.snapshots" | "guard.rates" | "review.facts",
        ) => Action::Join,
        ("purlin", _) | ("cluster", "forget") => Action::Use(BuiltIn::Operations),
        _ => return None,
    })
}

/// Returns `None` for an application's service.
pub(super) fn of_service(id: ServiceId) -> Option<Action<'static>> {
    Some(match id.0 {
        // Calls (1) and process messages (4) are checked one by one. Every member needs membership
        // (2) and revocation lists (5).
        1 | 2 | 4 | 5 => Action::Join,
        3 => Action::Use(BuiltIn::Topics),
        8..=12 | 14 => Action::Use(BuiltIn::Data),
        13 => Action::Use(BuiltIn::Programs),
        15 => Action::Use(BuiltIn::Tokens),
        APPLICATION_SERVICE_MIN.. => return None,
        _ => Action::Use(BuiltIn::Operations),
    })
}
