//! Feature flag definitions, evaluated locally with the same result on every node.
//!
//! A percentage rollout that draws a random number per call turns the feature on and off for the
//! same user. Here the hash of the flag name and the actor decides. An actor keeps the feature as
//! the percentage grows, and two flags at 10 % select different actors. Rules are evaluated in
//! order and the first match decides. The kill switch overrides all rules.
//!
//! # Source
//! rollout (Elixir) for the idea of flags on replicated registers; Google's "Overlapping
//! Experiment Infrastructure" (Tang et al. 2010) for hashing flag and actor together.

use std::collections::{BTreeMap, BTreeSet};

use purlin_core::WallTime;
use purlin_ring::key_hash;
use serde::{Deserialize, Serialize};

#[doc(hidden)]
#[allow(deprecated, reason = "re-exports former names")]
pub use crate::deprecated::{Asker, Because};

/// The most rules a flag may have.
pub const RULES_MAX: usize = 64;
/// The most actors, groups or values one condition may list.
pub const LIST_MAX: usize = 1_000;
/// The most bytes of a flag's name, an actor, a group or an attribute.
pub const TEXT_BYTES_MAX: usize = 256;
/// The number of basis points (hundredths of a percent) that includes all actors.
pub const BASIS_POINTS: u16 = 10_000;

/// The definition of a feature flag.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Flag {
    /// The flag's purpose, in one sentence.
    pub description: String,
    /// The kill switch. While it is on, the flag is off for all actors, regardless of the rules.
    pub killed: bool,
    /// The rollout that applies when no rule matches.
    pub otherwise: Rollout,
    /// The rules, evaluated in order. The first match decides.
    pub rules: Vec<Rule>,
}

/// A targeting rule: which actors it matches, when it is active, and the rollout that it applies.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Rule {
    /// The actors that the rule matches by name. If all lists are empty, it matches every actor.
    pub actors: BTreeSet<String>,
    /// The groups that the rule matches. Membership in any one of them is enough.
    pub groups: BTreeSet<String>,
    /// Attributes that must all have one of the listed values.
    pub attributes: BTreeMap<String, BTreeSet<String>>,
    /// When the rule becomes active, in milliseconds since 1970.
    pub from: Option<WallTime>,
    /// When the rule stops being active, in milliseconds since 1970.
    pub until: Option<WallTime>,
    /// The rollout that applies when the rule matches.
    pub then: Rollout,
}

/// The actors for which a feature is on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Rollout {
    /// Off for all actors.
    #[default]
    Off,
    /// On for all actors.
    On,
    /// On for a stable subset of the actors, sized in hundredths of a percent.
    BasisPoints(u16),
}

/// The subject for which a flag is evaluated.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct EvaluationContext {
    /// The actor, such as a user's id. Without an actor to hash, percentage rollouts evaluate to
    /// off.
    pub actor: Option<String>,
    /// The groups that the actor belongs to.
    pub groups: BTreeSet<String>,
    /// Other attributes of the actor that rules can match.
    pub attributes: BTreeMap<String, String>,
}

/// The result of evaluating a flag, with the reason for logging and debugging.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Evaluation {
    /// Whether the feature is on for the context.
    pub on: bool,
    /// The reason for the result.
    pub because: EvaluationReason,
}

/// The reason for an evaluation result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EvaluationReason {
    /// There is no flag of that name.
    Unknown,
    /// The kill switch is on.
    Killed,
    /// The rule at this zero-based index matched.
    Rule(usize),
    /// No rule matched.
    Otherwise,
}

/// Why a flag was refused. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FlagError {
    /// A list or text is too long.
    #[error("flag field {field} has length {len}, more than the limit {max}")]
    TooLong {
        /// The field.
        field: &'static str,
        /// Its length.
        len: usize,
        /// The limit.
        max: usize,
    },
    /// A percentage exceeds 100 %.
    #[error("{0} basis points exceed limit {BASIS_POINTS} (100 %)")]
    BasisPoints(u16),
    /// The name is empty, is too long, begins with `audit/`, or contains characters other than
    /// letters, digits, `-`, `_`, `.` and `/`.
    #[error(
        "invalid flag name {0:?}: use 1 to {TEXT_BYTES_MAX} letters, digits, `-`, `_`, `.` or `/`, not starting with `audit/`"
    )]
    Name(String),
}

impl Flag {
    /// Checks the bounds of every field.
    ///
    /// # Errors
    /// [`FlagError`] names the field and the bound.
    pub fn check(&self, name: &str) -> Result<(), FlagError> {
        let allowed = |c: char| c.is_ascii_alphanumeric() || "-_./".contains(c);
        // Histories are kept under `audit/`.
        let reserved = name.starts_with("audit/");
        if name.is_empty() || name.len() > TEXT_BYTES_MAX || !name.chars().all(allowed) || reserved
        {
            return Err(FlagError::Name(name.chars().take(80).collect()));
        }
        let within = |field, len, max| {
            if len > max { Err(FlagError::TooLong { field, len, max }) } else { Ok(()) }
        };
        within("description", self.description.len(), 4 * TEXT_BYTES_MAX)?;
        within("rules", self.rules.len(), RULES_MAX)?;
        for rollout in self.rules.iter().map(|rule| rule.then).chain([self.otherwise]) {
            if let Rollout::BasisPoints(points) = rollout
                && points > BASIS_POINTS
            {
                return Err(FlagError::BasisPoints(points));
            }
        }
        for rule in &self.rules {
            within("actors", rule.actors.len(), LIST_MAX)?;
            within("groups", rule.groups.len(), LIST_MAX)?;
            within("attributes", rule.attributes.len(), LIST_MAX)?;
            for values in rule.attributes.values() {
                within("attribute values", values.len(), LIST_MAX)?;
            }
            let keys = rule.attributes.keys();
            let values = rule.attributes.values().flatten();
            let texts = rule.actors.iter().chain(&rule.groups).chain(keys).chain(values);
            texts.map(String::len).try_for_each(|len| within("text", len, TEXT_BYTES_MAX))?;
        }
        Ok(())
    }

    /// Whether the feature `name` is on for `context` at `now`.
    ///
    /// The result depends only on the flag, the context and the time. Costs one hash and one pass
    /// over the rules.
    #[must_use]
    pub fn evaluate(&self, name: &str, context: &EvaluationContext, now: WallTime) -> Evaluation {
        if self.killed {
            return Evaluation { on: false, because: EvaluationReason::Killed };
        }
        let rule = self.rules.iter().position(|rule| rule.matches(context, now));
        let (rollout, because) = match rule {
            Some(at) => (self.rules[at].then, EvaluationReason::Rule(at)),
            None => (self.otherwise, EvaluationReason::Otherwise),
        };
        Evaluation { on: rollout.includes(name, context), because }
    }
}

impl Rule {
    fn matches(&self, context: &EvaluationContext, now: WallTime) -> bool {
        let in_time =
            self.from.is_none_or(|from| from <= now) && self.until.is_none_or(|until| now < until);
        let matches_all = self.actors.is_empty() && self.groups.is_empty();
        let listed = context.actor.as_ref().is_some_and(|actor| self.actors.contains(actor))
            || !self.groups.is_disjoint(&context.groups);
        let fits = self.attributes.iter().all(|(name, values)| {
            context.attributes.get(name).is_some_and(|value| values.contains(value))
        });
        in_time && (matches_all || listed) && fits
    }
}

impl Rollout {
    fn includes(self, flag: &str, context: &EvaluationContext) -> bool {
        match self {
            Self::Off => false,
            Self::On => true,
            Self::BasisPoints(points) => {
                context.actor.as_ref().is_some_and(|actor| bucket(flag, actor) < points)
            }
        }
    }
}

/// Returns the rollout bucket of `actor` for `flag`, from 0 up to [`BASIS_POINTS`].
fn bucket(flag: &str, actor: &str) -> u16 {
    let mut text = Vec::with_capacity(flag.len() + actor.len() + 1);
    text.extend_from_slice(flag.as_bytes());
    text.push(0);
    text.extend_from_slice(actor.as_bytes());
    // Scale the upper 32 bits to the range instead of taking a modulo, to spread actors evenly.
    let upper = key_hash(&text).0 >> 32;
    u16::try_from((upper * u64::from(BASIS_POINTS)) >> 32).expect("a bucket is below BASIS_POINTS")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn actor(name: &str) -> EvaluationContext {
        EvaluationContext { actor: Some(name.to_owned()), ..EvaluationContext::default() }
    }

    fn share(points: u16) -> Flag {
        Flag { otherwise: Rollout::BasisPoints(points), ..Flag::default() }
    }

    const NOW: WallTime = WallTime::from_millis(1_000);

    #[test]
    fn each_percentage_rollout_selects_an_independent_share_of_actors() {
        let on = |flag: &str| -> BTreeSet<u32> {
            (0..20_000)
                .filter(|n| share(1_000).evaluate(flag, &actor(&n.to_string()), NOW).on)
                .collect()
        };
        let (one, two) = (on("one"), on("two"));
        assert!((1_800..2_200).contains(&one.len()), "{}", one.len());
        let both = one.intersection(&two).count();
        assert!((120..280).contains(&both), "independent flags share a hundredth: {both}");
    }

    #[test]
    fn the_kill_switch_overrides_every_rule() {
        let rule = Rule { then: Rollout::On, ..Rule::default() };
        let flag =
            Flag { killed: true, rules: vec![rule], otherwise: Rollout::On, ..Flag::default() };
        let evaluation = flag.evaluate("f", &actor("a"), NOW);
        assert_eq!(evaluation, Evaluation { on: false, because: EvaluationReason::Killed });
    }

    #[test]
    fn the_first_active_matching_rule_decides() {
        let staff = Rule {
            groups: BTreeSet::from(["staff".to_owned()]),
            until: Some(WallTime::from_millis(2_000)),
            then: Rollout::On,
            ..Rule::default()
        };
        let flag =
            Flag { rules: vec![staff, Rule::default()], otherwise: Rollout::On, ..Flag::default() };
        let context =
            EvaluationContext { groups: BTreeSet::from(["staff".to_owned()]), ..actor("a") };
        assert_eq!(flag.evaluate("f", &context, NOW).because, EvaluationReason::Rule(0));
        assert!(flag.evaluate("f", &context, NOW).on);
        let later = flag.evaluate("f", &context, WallTime::from_millis(2_000));
        assert_eq!(later, Evaluation { on: false, because: EvaluationReason::Rule(1) });
    }

    #[test]
    fn without_an_actor_a_percentage_is_off() {
        assert!(!share(BASIS_POINTS).evaluate("f", &EvaluationContext::default(), NOW).on);
        assert!(share(BASIS_POINTS).evaluate("f", &actor("a"), NOW).on);
    }

    #[test]
    fn errors_state_the_exceeded_limit() {
        assert_eq!(
            share(10_001).check("f").unwrap_err().to_string(),
            "10001 basis points exceed limit 10000 (100 %)"
        );
        assert!(matches!(Flag::default().check("a b"), Err(FlagError::Name(_))));
        let flag = Flag { rules: vec![Rule::default(); RULES_MAX + 1], ..Flag::default() };
        assert!(matches!(flag.check("f"), Err(FlagError::TooLong { field: "rules", .. })));
    }

    proptest! {
        #[test]
        fn an_actor_keeps_the_feature_while_the_percentage_grows(name in "[a-z]{1,8}", low in 0..10_000_u16, more in 0..10_000_u16) {
            let high = (low + more).min(BASIS_POINTS);
            if share(low).evaluate("f", &actor(&name), NOW).on {
                prop_assert!(share(high).evaluate("f", &actor(&name), NOW).on);
            }
        }
    }
}
