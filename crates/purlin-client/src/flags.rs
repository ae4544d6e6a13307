//! Feature flags. The contacted node evaluates them from its own replica.

use std::collections::BTreeMap;

use purlin_api::flags;
use purlin_endpoint::content::Unchecked;
use serde::{Deserialize, Serialize, de::IgnoredAny};
use serde_json::json;

use crate::{Client, Error, Request};

/// A feature flag.
#[derive(Debug, Clone)]
pub struct Flag {
    client: Client,
    name: String,
}

impl Client {
    /// Returns the flag `name`.
    #[must_use]
    pub fn flag(&self, name: &str) -> Flag {
        Flag { client: self.clone(), name: name.to_owned() }
    }
}

impl Flag {
    /// Decides whether the feature is on for `actor`. A flag that does not exist is off.
    pub async fn evaluate(&self, actor: &Actor) -> Result<Evaluation, Error> {
        let request = Request::to(flags::Evaluate::new(&self.name), Unchecked(actor));
        self.client.json(request).await
    }

    /// Replaces the flag's definition with a rollout and no rules. The audit trail records `who` and
    /// `why`.
    pub async fn roll_out(&self, rollout: Rollout, who: &str, why: &str) -> Result<(), Error> {
        let body = json!({ "otherwise": rollout, "who": who, "why": why });
        let request = Request::to(flags::Put::new(&self.name), Unchecked(body));
        self.client.json(request).await.map(|IgnoredAny| ())
    }

    /// Sets the kill switch, which turns the feature off regardless of the definition.
    pub async fn set_killed(&self, killed: bool, who: &str, why: &str) -> Result<(), Error> {
        let body =
            flags::KillRequest { killed, who: Some(who.to_owned()), why: Some(why.to_owned()) };
        let request = Request::to(flags::Kill::new(&self.name), &body);
        self.client.json(request).await.map(|IgnoredAny| ())
    }
}

/// The user or tenant for which a flag is evaluated. The default has no id, so shares exclude it.
#[derive(Debug, Clone, Default, Serialize)]
#[must_use]
pub struct Actor {
    actor: Option<String>,
    groups: Vec<String>,
    attributes: BTreeMap<String, String>,
}

impl Actor {
    /// Creates an actor with a stable id.
    pub fn new(id: &str) -> Self {
        Self { actor: Some(id.to_owned()), ..Self::default() }
    }

    /// Adds a group of the actor.
    pub fn group(mut self, group: &str) -> Self {
        self.groups.push(group.to_owned());
        self
    }

    /// Sets an attribute of the actor.
    pub fn attribute(mut self, name: &str, value: &str) -> Self {
        self.attributes.insert(name.to_owned(), value.to_owned());
        self
    }
}

/// The actors for which a feature is on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Rollout {
    /// Off for all actors.
    Off,
    /// On for all actors.
    On,
    /// On for a stable share of the actors, in hundredths of a percent.
    BasisPoints(u16),
}

/// The result of an evaluation.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Evaluation {
    /// Whether the feature is on for the actor.
    pub on: bool,
    /// What decided the result: `unknown` (no such flag), `killed`, `rule` or `otherwise`.
    pub because: String,
    /// The reason, for people.
    pub explanation: String,
}
