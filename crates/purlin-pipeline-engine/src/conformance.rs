//! Checks that a connector loses no message. For authors of connectors. Needs the feature `testing`.
//!
//! Implement [`System`] for a server that the test has started, and [`SourceSystem`] or [`SinkSystem`] with a
//! client that shares no code with the connector. Then call [`check_source`] or [`check_sink`]. Each
//! [`Case`] runs a pipeline on a new target, and compares the counts at both ends with the ledger.
//!
//! The payload of the message number 7 is `{"mark":"mark-7","number":7}`. A system may change that text, as
//! a table does, if `mark-7` remains in it.
//!
//! A failed check panics. Run the cases of one system one after another, because some kill its server.

mod proxy;
mod sink;
mod source;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::atomic::{AtomicU64, Ordering},
};

pub use self::{proxy::Proxy, sink::check_sink, source::check_source};
use crate::{Message, Sink, Source};

/// The number of messages that a case sends before, during and after its fault.
const PART: u64 = 40;
const ALL: Range<u64> = 0..3 * PART;
const KEYS: u64 = 4;

/// One check. It is left out if the system lacks what it needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Case {
    /// Messages arrive in order, with the parts that the system's abilities name.
    BytesKept,
    /// The server is killed and restarted with messages in flight. Needs [`Ability::Kill`].
    BrokerKilled,
    /// The pipeline stops without a drain, and starts again.
    NodeKilled,
    /// The connections are cut with messages in flight. Needs [`Ability::Cut`].
    ConnectionCut,
    /// The sink does not answer for a time. To check a sink, it needs [`System::proxy`].
    SlowSink,
    /// One message is rejected. To check a sink, it needs [`SinkSystem::poison`].
    Poison,
    /// Unread messages are deleted, and the ledger names them. For sources with [`Ability::Delete`].
    Deleted,
    /// The pipeline is drained with messages in flight, and starts again.
    Drain,
}

impl Case {
    /// All cases.
    pub const ALL: &[Self] = &[
        Self::BytesKept,
        Self::BrokerKilled,
        Self::NodeKilled,
        Self::ConnectionCut,
        Self::SlowSink,
        Self::Poison,
        Self::Deleted,
        Self::Drain,
    ];
}

/// What a system keeps of a message, and which faults a test can cause in it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Ability {
    /// It keeps each byte of a payload that is one line of JSON.
    Text,
    /// It keeps each byte of any payload, also line breaks and invalid UTF-8.
    Binary,
    /// It keeps keys.
    Keys,
    /// It keeps ids.
    Ids,
    /// It keeps headers with lower-case names and ASCII values. It may add others.
    Headers,
    /// Its sink writes a repeated message only once.
    Deduplicates,
    /// [`System::kill`] and [`System::restart`] work.
    Kill,
    /// [`System::cut`] works.
    Cut,
    /// [`SourceSystem::delete`] works.
    Delete,
}

/// A server, or a directory, in which a test creates targets: topics, queues, tables or files.
///
/// Implement the methods as `async fn`. They panic if they fail.
pub trait System {
    /// Returns what it keeps, and which optional methods work.
    fn abilities(&self) -> &[Ability];

    /// Creates an empty target. `target` is unique in this process, and has lower-case letters, digits and `_`.
    fn create(&self, target: &str) -> impl Future<Output = ()>;

    /// Ends the server without a shutdown.
    fn kill(&self) -> impl Future<Output = ()> {
        async { panic!("Ability::Kill needs System::kill") }
    }

    /// Starts the server again with its data and its address, and waits until it is ready.
    fn restart(&self) -> impl Future<Output = ()> {
        async { panic!("Ability::Kill needs System::restart") }
    }

    /// Returns the proxy through which the connector connects. The independent client must not use it.
    fn proxy(&self) -> Option<&Proxy> {
        None
    }

    /// Cuts the connector's connections. By default it uses the proxy.
    fn cut(&self) -> impl Future<Output = ()> {
        async { self.proxy().expect("Ability::Cut needs System::proxy or System::cut").cut() }
    }
}

/// A system from which a connector reads.
pub trait SourceSystem: System {
    /// Returns a source that reads `target` from its first message. Each call is the same consumer.
    ///
    /// A case waits until the messages of a killed reader are delivered again, so configure short timeouts.
    fn source(&self, target: &str) -> impl Source;

    /// Appends `messages` in order with the independent client, and waits until they are durable.
    fn publish(&self, target: &str, messages: &[Message]) -> impl Future<Output = ()>;

    /// Returns the number of messages for which the server has no acknowledgement, read or not. `None` means
    /// that the server does not tell.
    fn unacknowledged(&self, target: &str) -> impl Future<Output = Option<u64>> {
        let _ = target;
        async { None }
    }

    /// Deletes all messages of `target`, as retention does. The target and its consumer remain.
    fn delete(&self, target: &str) -> impl Future<Output = ()> {
        async move { panic!("Ability::Delete needs SourceSystem::delete, for {target}") }
    }
}

/// A system to which a connector writes.
pub trait SinkSystem: System {
    /// Returns a sink that writes to `target`.
    fn sink(&self, target: &str) -> impl Sink;

    /// Reads all messages of `target` with the independent client, those of each key in order. A case calls
    /// it once, at its end.
    fn read_back(&self, target: &str) -> impl Future<Output = Vec<Message>>;

    /// Returns a message that the sink rejects, if there is one. Its payload must not contain `mark-`.
    fn poison(&self) -> Option<Message> {
        None
    }
}

/// A new target, and the messages that a case sends through it.
struct Target<'a, S> {
    system: &'a S,
    name: String,
}

impl<'a, S: System> Target<'a, S> {
    async fn create(system: &'a S, side: &str, case: Case) -> Self {
        static TARGETS: AtomicU64 = AtomicU64::new(0);
        let number = TARGETS.fetch_add(1, Ordering::Relaxed);
        let name = format!("{side}_{case:?}_{number}").to_lowercase();
        system.create(&name).await;
        Self { system, name }
    }

    fn has(&self, ability: Ability) -> bool {
        self.system.abilities().contains(&ability)
    }

    fn message(&self, number: u64) -> Message {
        let mut message = Message::new(format!(r#"{{"mark":"mark-{number}","number":{number}}}"#));
        if self.has(Ability::Keys) {
            message = message.with_key(format!("key-{}", number % KEYS));
        }
        if self.has(Ability::Ids) {
            message = message.with_id(format!("{}-{number}", self.name));
        }
        if self.has(Ability::Headers) {
            message = message.with_header("colour", "red, 1.50").with_header("count", "007");
        }
        message
    }

    /// Returns the messages of [`ALL`], some with payloads that a conversion would change.
    fn awkward_messages(&self) -> Vec<Message> {
        let mut messages = Vec::from_iter(ALL.map(|number| self.message(number)));
        let mut replace = |at: usize, payload: Vec<u8>| {
            messages[at] = messages[at].clone().with_payload(payload);
        };
        if self.has(Ability::Text) || self.has(Ability::Binary) {
            let odd = r#"{ "z":1.10,"mark":"mark-1", "a":18446744073709551617,"b":"é\u00e9\n" }"#;
            replace(1, odd.into());
            replace(2, format!(r#"{{"mark":"mark-2","long":"{}"}}"#, "x".repeat(200_000)).into());
        }
        if self.has(Ability::Binary) {
            replace(3, b"mark-3 \r\n".iter().copied().chain(0..=u8::MAX).collect());
        }
        messages
    }

    #[track_caller]
    fn assert_kept(&self, sent: &[Message], received: &[Message]) {
        let sent = BTreeMap::from_iter(sent.iter().map(|message| (number(message), message)));
        for message in received {
            let (name, number) = (&self.name, number(message));
            let sent = sent[&number];
            if self.has(Ability::Text) || self.has(Ability::Binary) {
                let is_kept = message.payload() == sent.payload();
                assert!(is_kept, "{name}: the payload of message {number} has changed");
            }
            if self.has(Ability::Keys) {
                assert_eq!(message.key(), sent.key(), "{name}: the key of message {number}");
            }
            if self.has(Ability::Ids) {
                assert_eq!(message.id(), sent.id(), "{name}: the id of message {number}");
            }
            for (header, value) in sent.headers() {
                assert_eq!(message.header(header), Some(value), "{name}: the header {header}");
            }
        }
    }

    /// Asserts that the messages of each partition and key arrived first in the order of their numbers.
    #[track_caller]
    fn assert_in_order(&self, received: &[Message]) {
        let (mut seen, mut last) = (BTreeSet::new(), BTreeMap::new());
        for message in received.iter().filter(|message| seen.insert(number(message))) {
            let (name, number) = (&self.name, number(message));
            let key = self.has(Ability::Keys).then_some(number % KEYS);
            let previous = last.insert((message.origin().map(|it| &it.partition), key), number);
            assert!(previous < Some(number), "{name}: message {number} follows {previous:?}");
        }
    }
}

/// Returns the number after `mark-`.
fn number(message: &Message) -> u64 {
    let text = String::from_utf8_lossy(message.payload());
    let digits = text.split_once("mark-").and_then(|(_, rest)| {
        rest.split(|letter: char| !letter.is_ascii_digit()).next()?.parse().ok()
    });
    digits.unwrap_or_else(|| panic!("the test did not send the message {text:.200}"))
}

fn numbers(messages: &[Message]) -> BTreeSet<u64> {
    messages.iter().map(number).collect()
}

/// Returns the numbers of the messages before (0), during (1) or after (2) a fault.
fn part(index: u64) -> Range<u64> {
    index * PART..(index + 1) * PART
}
