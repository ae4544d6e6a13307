//! Converts topics and messages between Phoenix and Purlin. Pure.

use percent_encoding::percent_decode_str;
use purlin_pubsub::{Message, Publication};

use crate::{Term, TermError};

const JSON: &str = "application/json";
const TERM: &str = "application/x-erlang-binary";
/// Names the BEAM node of a message, and keeps the message from crossing back.
const ORIGIN: &str = "beam-node";
/// Names the event of a `Phoenix.Socket.Broadcast`, which channels and LiveViews receive.
const EVENT: &str = "phoenix-event";
const BROADCAST: &str = "Elixir.Phoenix.Socket.Broadcast";
/// The topics of `Phoenix.Tracker`, which ends on a message that it does not know.
const TRACKER: &str = "phx_presence:";

/// Replaces `:` with `/`, and percent-encodes what a topic cannot hold.
pub(super) fn purlin_topic(phoenix: &str) -> Option<String> {
    let mut topic = String::with_capacity(phoenix.len());
    for character in phoenix.chars() {
        if character == ':' {
            topic.push('/');
        } else if "%/*".contains(character) || character.is_whitespace() || character.is_control() {
            topic.extend(
                character
                    .encode_utf8(&mut [0; 4])
                    .bytes()
                    .map(percent_encoding::percent_encode_byte),
            );
        } else {
            topic.push(character);
        }
    }
    (!phoenix.starts_with(TRACKER)).then_some(topic)
}

fn phoenix_topic(purlin: &str) -> Option<String> {
    let topic = percent_decode_str(&purlin.replace('/', ":")).decode_utf8_lossy().into_owned();
    (!topic.starts_with(TRACKER)).then_some(topic)
}

pub(super) fn from_phoenix(
    message: &Term,
    from: &str,
    as_term: bool,
) -> Result<Publication, TermError> {
    let is_broadcast = message.field("__struct__").and_then(Term::as_atom) == Some(BROADCAST);
    let event = message.field("event").and_then(Term::as_text).zip(message.field("payload"));
    let event = event.filter(|_| is_broadcast);
    let publication = match event.map_or(message, |(_, payload)| payload) {
        Term::Binary(bytes) => Publication::new(bytes.clone()),
        payload if as_term => Publication::new(payload.to_bytes()?).content_type(TERM),
        payload => Publication::new(payload.to_json().to_string()).content_type(JSON),
    };
    Ok(event
        .iter()
        .fold(publication.header(ORIGIN, from), |it, (event, _)| it.header(EVENT, event)))
}

/// Returns the message for Phoenix's adapter, or `None` if it must not cross.
pub(super) fn to_phoenix(message: &Message, allows_terms: bool) -> Result<Option<Term>, TermError> {
    let is_own = message.headers().get(ORIGIN).is_none();
    let Some(topic) = is_own.then(|| phoenix_topic(message.topic().as_str())).flatten() else {
        return Ok(None);
    };
    let content_type =
        message.content_type().unwrap_or_default().split(';').next().unwrap_or_default().trim();
    let payload = if content_type.eq_ignore_ascii_case(JSON) {
        Term::parse_json(message.payload())?
    } else if allows_terms && content_type.eq_ignore_ascii_case(TERM) {
        // A term can hold new atoms, so this needs the operator's consent.
        Term::from_bytes(message.payload())?
    } else {
        Term::Binary(message.payload().clone())
    };
    let topic = Term::text(&topic);
    let (payload, dispatcher) = match message.headers().get(EVENT) {
        None => (payload, super::SCOPE),
        Some(event) => {
            let values = [Term::atom(BROADCAST), topic.clone(), Term::text(event), payload];
            let fields =
                ["__struct__", "topic", "event", "payload"].map(Term::atom).into_iter().zip(values);
            (Term::Map(fields.collect()), "Elixir.Phoenix.Channel.Server")
        }
    };
    Ok(Some(Term::tuple([Term::atom("forward_to_local"), topic, payload, Term::atom(dispatcher)])))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_phoenix_topic_returns_unchanged() {
        for (phoenix, purlin) in [("room:1", "room/1"), ("a/b *%:é", "a%2Fb%20%2A%25/é")] {
            assert_eq!(purlin_topic(phoenix).unwrap(), purlin);
            assert_eq!(phoenix_topic(purlin).unwrap(), phoenix);
        }
    }

    #[test]
    fn the_topics_of_a_tracker_never_cross() {
        assert_eq!(purlin_topic("phx_presence:Elixir.P_shard0"), None);
        for purlin in ["phx_presence/x", "phx_presence:x", "%70hx_presence%3Ax"] {
            assert_eq!(phoenix_topic(purlin), None);
        }
    }
}
