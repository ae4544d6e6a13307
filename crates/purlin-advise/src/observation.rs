//! What a running cluster reports about itself, as the input of the decision trees.

use crate::{
    facts::Facts,
    report::{Input, Report, Source},
    value::{Unit, Value},
    walk::Walk,
};

/// The cargo features whose use a node reports.
pub(crate) const CAPABILITIES: [&str; 9] =
    ["pubsub", "names", "supervisor", "programs", "coordination", "data", "flags", "cache", "work"];

/// The size of a running cluster, and the capabilities that it uses.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Observation {
    /// The number of members that have not left.
    pub nodes: u64,
    /// The number of members whose state is unknown.
    pub unanswered: u64,
    /// The number of distinct regions.
    pub regions: u64,
    /// The longest round trip between two members, in microseconds.
    pub round_trip_us: Option<u64>,
    /// The number of voters of the Raft group `main`, or 0 without Raft.
    pub voters: u64,
    /// The longest uptime of a member, in minutes. Earlier requests were not counted.
    pub uptime_minutes: u64,
    /// The cargo features whose capabilities hold data or have served requests on any member.
    pub used: Vec<String>,
}

impl Observation {
    /// Finds the level that the cluster uses, and what it could do without.
    #[must_use]
    pub fn advise(&self) -> Report {
        let mut facts = self.facts();
        let measured =
            |(id, value): &(&'static str, Value)| Input::new(None, id, value, Source::Measured);
        let inputs = facts.0.iter().map(measured).collect();
        facts.set("mode", Value::word("live"));
        Walk::run(facts, Vec::new(), inputs)
    }

    pub(crate) fn facts(&self) -> Facts {
        let counts = [
            ("nodes", self.nodes),
            ("unanswered", self.unanswered),
            ("regions", self.regions.max(1)),
            ("voters", self.voters),
            ("uptime-minutes", self.uptime_minutes),
        ];
        let mut facts = Facts(counts.map(|(id, count)| (id, Value::count(count))).into());
        let (used, unused) =
            CAPABILITIES.into_iter().partition(|name| self.used.iter().any(|used| used == name));
        facts.set("used", Value::Words(used));
        if self.unanswered == 0 {
            facts.set("unused", Value::Words(unused));
        }
        if let Some(micros) = self.round_trip_us {
            facts.set("round-trip", Value::Number(micros, Unit::Micros));
        }
        facts
    }
}
