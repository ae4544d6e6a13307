//! Carries the positions of the source's subscriptions over to the scope.

use std::collections::BTreeSet;

use purlin_api::eventstore::{
    self as api, EventFilter, EventSubscription, EventSubscriptions, SubscriptionDefinition,
};
use purlin_client::Request;
use purlin_command::Failure;
use purlin_core::Fnv1a;
use serde::Serialize;

use crate::commands::Scope;

/// The limit for the name of a subscription.
const NAME_BYTES_MAX: usize = 48;

/// A subscription of the source.
pub(super) struct Checkpoint {
    pub(super) name: String,
    /// The stream or category that it follows.
    pub(super) stream: String,
    pub(super) query: Vec<EventFilter>,
    /// It has handled the events up to this position in the total order.
    pub(super) position: u64,
}

/// A subscription of the source with its counterpart in the scope.
#[derive(Serialize)]
pub(super) struct Carried {
    source_name: String,
    source_stream: String,
    name: String,
    position: u64,
    /// Why the node refused it.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

impl Carried {
    pub(super) fn line(&self) -> String {
        let Self { source_name, source_stream, name, position, error } = self;
        match error {
            None => format!(
                "subscription {source_name} of {source_stream} is {name}, after position {position}"
            ),
            Some(error) => {
                format!("skipped subscription {source_name} of {source_stream}: {error}")
            }
        }
    }
}

/// Creates each subscription, or moves it forward. `head` is the position of the scope's last event.
pub(super) async fn carry(
    scope: Scope<'_>,
    checkpoints: Vec<Checkpoint>,
    head: u64,
) -> Result<Vec<Carried>, Failure> {
    let list = Request::to(api::ListSubscriptions::new(scope.name), ());
    let existing = match scope.client.retry_json::<EventSubscriptions>(list).await {
        Err(failure) if failure.word() == "absent" => Vec::new(),
        listed => listed?.subscriptions,
    };
    let (mut names, mut carried) = (BTreeSet::new(), Vec::new());
    for Checkpoint { name: source_name, stream: source_stream, query, position } in checkpoints {
        let name = unique_name(&source_name, &source_stream, &mut names);
        // The source may have deleted its newest events.
        let wanted = position.min(head);
        let moved =
            advance(scope, &name, existing.iter().find(|it| it.name == name), query, wanted);
        let (position, error) = match moved.await {
            Ok(position) => (position, None),
            Err(Failure::Refused { code, text }) if matches!(&*code, "bad_input" | "too_large") => {
                (wanted, Some(text))
            }
            Err(failure) => return Err(failure),
        };
        carried.push(Carried { source_name, source_stream, name, position, error });
    }
    Ok(carried)
}

/// Returns the new position. A subscription never moves back, because its consumers may already run.
async fn advance(
    scope: Scope<'_>,
    name: &str,
    existing: Option<&EventSubscription>,
    query: Vec<EventFilter>,
    position: u64,
) -> Result<u64, Failure> {
    let request = match existing.and_then(|it| it.lanes.iter().map(|lane| lane.position).min()) {
        Some(reached) if reached >= position => return Ok(reached),
        Some(_) => Request::to(
            api::ChangeSubscription::new(scope.name, name, "seek").position(position),
            (),
        ),
        None => {
            let mut definition = SubscriptionDefinition::default();
            (definition.query, definition.after) = (query, Some(position));
            Request::to(api::PutSubscription::new(scope.name, name), &definition)
        }
    };
    scope.client.retry(request).await.map(|_| position)
}

/// Converts `name` to a valid name that is not in `taken`, and adds it there.
fn unique_name(name: &str, stream: &str, taken: &mut BTreeSet<String>) -> String {
    let convert = |it: char| match it {
        '.' | '_' => it,
        _ if it.is_ascii_alphanumeric() => it.to_ascii_lowercase(),
        _ => '-',
    };
    let valid: String = name.trim_start_matches("Elixir.").chars().map(convert).collect();
    let mut valid = valid.trim_matches(['-', '.', '_']).to_owned();
    if valid.is_empty() || valid.len() > NAME_BYTES_MAX || taken.contains(&valid) {
        let hash = Fnv1a::hash(format!("{stream}\n{name}").as_bytes()) >> 32;
        valid.truncate(NAME_BYTES_MAX - 9);
        valid = format!("{valid}-{hash:08x}").trim_start_matches('-').to_owned();
    }
    taken.insert(valid.clone());
    valid
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn converted_names_are_valid_and_distinct() {
        let (mut taken, long) = (BTreeSet::new(), "N".repeat(60));
        assert_eq!(unique_name("Elixir.Bank.Mailer", "$all", &mut taken), "bank.mailer");
        for name in ["Bank.Mailer", "bank.mailer", "日本", "", &long, &format!("{long}2")] {
            let name = unique_name(name, "$all", &mut taken);
            assert!(name.len() <= NAME_BYTES_MAX && name.as_bytes()[0].is_ascii_alphanumeric());
        }
        assert_eq!(taken.len(), 7);
    }
}
