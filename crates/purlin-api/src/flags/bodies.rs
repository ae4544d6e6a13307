//! The JSON bodies of these endpoints.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Body of `PUT /v1/flags/{name}`: a flag's definition. All fields are optional.
///
/// For the audit trail, pass `who` and `why` as additional fields, or in the headers `Purlin-Who`
/// and `Purlin-Why`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct FlagDefinition {
    /// The flag's purpose, in a sentence.
    pub description: String,
    /// The kill switch. If `true`, the flag is off regardless of the rules. If omitted, the switch
    /// is unchanged.
    pub killed: bool,
    /// The rollout that applies if no rule matches.
    pub otherwise: RolloutDefinition,
    /// The rules, at most 64. The first matching rule decides.
    pub rules: Vec<RuleDefinition>,
}

/// A rule of a flag: the actors that it matches, its time window and its rollout.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct RuleDefinition {
    /// The actors that the rule matches. If `actors` and `groups` are both empty, any actor
    /// matches.
    pub actors: Vec<String>,
    /// The groups that the rule matches. An actor needs to be in only one of them.
    pub groups: Vec<String>,
    /// Attributes that must all have one of the listed values.
    pub attributes: BTreeMap<String, Vec<String>>,
    /// When the rule starts to apply, in Unix milliseconds.
    pub from: Option<u64>,
    /// When the rule stops applying, in Unix milliseconds.
    pub until: Option<u64>,
    /// The rollout that applies if the rule matches.
    pub then: RolloutDefinition,
}

/// The actors for which a feature is on: `"off"`, `"on"`, or a stable share, such as
/// `{"basis_points": 2500}` for a quarter.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum RolloutDefinition {
    /// Off for all actors.
    #[default]
    Off,
    /// On for all actors.
    On,
    /// On for this share of the actors, in hundredths of a percent.
    BasisPoints(u16),
}

/// A flag's definition, summary and last change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct FlagReport {
    /// The flag's name.
    pub name: String,
    /// The hybrid timestamp of the last write to the definition.
    pub version: String,
    /// The flag's purpose, in a sentence.
    pub description: String,
    /// Whether the kill switch is on.
    pub killed: bool,
    /// The rollout that applies if no rule matches.
    pub otherwise: RolloutDefinition,
    /// The rules.
    pub rules: Vec<RuleDefinition>,
    /// A human-readable summary, such as `on for everybody` or `25 % of actors, 2 rules`.
    pub summary: String,
    /// The last change, or `null` if it is no longer retained.
    pub last_change: Option<AuditReport>,
    /// In `GET /v1/flags/{name}` with the token: its changes, the newest first, at most 100.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub audit: Option<Vec<AuditReport>>,
    /// In `GET /v1/flags/{name}` without the token: why there is no `audit`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub audit_note: Option<String>,
}

/// One change of a flag.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AuditReport {
    /// The time of the change, in Unix milliseconds.
    pub at_ms: u64,
    /// The author of the change.
    pub who: String,
    /// The reason that the author gave.
    pub why: String,
    /// The node on which the change was made.
    pub node: String,
    /// A human-readable description, such as `set to 25 % of actors`, `killed`, `brought back` or
    /// `removed`.
    pub what: String,
    /// The new definition, if the change set one.
    pub definition: Option<FlagDefinition>,
}

/// `GET /v1/flags`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct FlagsReport {
    /// The flags of this page, by name, without their audit trails.
    pub flags: Vec<FlagReport>,
    /// The cursor to pass as `after` for the next page. `null` on the last page.
    pub next: Option<String>,
}

/// Body of `POST /v1/flags/{name}/kill`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct KillRequest {
    /// `true` turns the kill switch on, and `false` turns it off.
    pub killed: bool,
    /// The author of the change. Default: the header `Purlin-Who`, then `anonymous`.
    #[serde(default)]
    pub who: Option<String>,
    /// The reason for the change. Default: the header `Purlin-Why`.
    #[serde(default)]
    pub why: Option<String>,
}

/// Body of `POST /v1/flags/{name}/evaluate`: the actor to evaluate the flag for. All fields are
/// optional.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct AskerRequest {
    /// The actor, such as a user's id. Without one, percentage rollouts evaluate to off.
    pub actor: Option<String>,
    /// The actor's groups.
    pub groups: Vec<String>,
    /// The actor's attributes.
    pub attributes: BTreeMap<String, String>,
}

/// Response to `POST /v1/flags/{name}/evaluate`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EvaluationReport {
    /// Whether the feature is on for the actor.
    pub on: bool,
    /// What decided the result: `unknown` (no such flag), `killed`, `rule` or `otherwise`.
    #[cfg_attr(feature = "openapi", schema(example = "rule"))]
    pub because: String,
    /// With `rule`: the index of the matching rule, from 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rule: Option<u64>,
    /// A human-readable explanation of the result.
    pub explanation: String,
}

/// The data of `flags` in `GET /v1/live`: flags changed; read them again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct FlagsChanged {
    /// How many changes of flags this node has seen since it started.
    pub changes: u64,
}
