//! The rules that read [`Facts`](crate::facts::Facts). `checks.txt` states what each one looks for.
//!
//! A rule reports only what the syntax shows. If it needs a fact from another file, it names that *trait* of
//! the project, and the review drops the finding unless some file has the trait.

mod calls;
mod clocks;
mod delivery;
mod membership;
mod ownership;
mod purlin;
mod questions;
mod retries;

use crate::{
    Confidence,
    facts::{Expr, Kind},
    languages::Language,
};

/// A check's id, the kind of item that the rule reads, and the rule.
pub(crate) type Rule = (&'static str, Kind, for<'a> fn(Expr<'a>) -> Option<Hit<'a>>);

pub(crate) const RULES: [&[Rule]; 8] = [
    calls::RULES,
    clocks::RULES,
    delivery::RULES,
    membership::RULES,
    ownership::RULES,
    purlin::RULES,
    questions::RULES,
    retries::RULES,
];

/// What a rule has found.
#[derive(Debug)]
pub(crate) struct Hit<'a> {
    pub(crate) at: Expr<'a>,
    pub(crate) confidence: Confidence,
    pub(crate) text: String,
    /// The finding holds if this is empty, or if the project has one of these traits.
    pub(crate) needs: Vec<String>,
}

impl<'a> Expr<'a> {
    /// A finding that follows from the syntax.
    fn certain(self, text: impl Into<String>) -> Option<Hit<'a>> {
        Some(Hit { at: self, confidence: Confidence::High, text: text.into(), needs: Vec::new() })
    }

    /// A finding that also relies on names, or on what the file omits.
    fn likely(self, text: impl Into<String>) -> Option<Hit<'a>> {
        self.certain(text).map(|hit| Hit { confidence: Confidence::Medium, ..hit })
    }

    /// The call's name, as the file's language writes it.
    fn callee(self) -> String {
        match self.facts.language {
            Language::Elixir
                if self.name().starts_with(char::is_lowercase) && self.name().contains('.') =>
            {
                format!(":{}", self.name())
            }
            Language::Elixir => self.name().to_owned(),
            Language::Erlang => self.name().replace('.', ":"),
            Language::Rust => self.name().trim_start_matches('.').replace('.', "::"),
        }
    }
}

/// Ends a rule unless `condition` holds.
fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}

/// Returns the trait that `item` gives its project.
pub(crate) fn trait_of(item: Expr<'_>) -> Option<String> {
    match item.kind() {
        Kind::Function => membership::trait_of(item),
        Kind::Call => clocks::trait_of(item),
        _ => None,
    }
}
