//! The replicated queue of unconfirmed effects.

use std::collections::BTreeMap;

use bytes::Bytes;
use minicbor::{Decode, Encode};
use purlin_core::NodeName;

use crate::{
    erased::Issued,
    machine::{Destination, Effect, EffectKey},
};

/// Maximum number of effects in the outbox.
pub const OUTBOX_COUNT_MAX: usize = 10_000;
/// Maximum total size of the effects in the outbox, in bytes.
pub const OUTBOX_BYTES_MAX: usize = 16 * 1024 * 1024;

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub(super) enum Waiting {
    #[n(0)]
    ToNode {
        #[cbor(n(0), with = "crate::hosted::names")]
        node: NodeName,
        #[cbor(n(1), with = "purlin_services::cbor_bytes")]
        body: Bytes,
    },
    #[n(1)]
    ToTopic {
        #[n(0)]
        topic: String,
        #[cbor(n(1), with = "purlin_services::cbor_bytes")]
        body: Bytes,
    },
    #[n(2)]
    Append {
        #[cbor(n(0), with = "purlin_services::cbor_bytes")]
        command: Bytes,
    },
}

impl Waiting {
    pub(super) fn send(to: Destination, body: Bytes) -> Self {
        match to {
            Destination::Node(node) => Self::ToNode { node, body },
            Destination::Topic(topic) => Self::ToTopic { topic, body },
        }
    }

    fn bytes(&self) -> usize {
        match self {
            Self::ToNode { body, .. } | Self::ToTopic { body, .. } => body.len(),
            Self::Append { command } => command.len(),
        }
    }

    fn effect(&self) -> Effect {
        match self {
            Self::ToNode { node, body } => {
                Effect::Send { to: Destination::Node(node.clone()), body: body.clone() }
            }
            Self::ToTopic { topic, body } => {
                Effect::Send { to: Destination::Topic(topic.clone()), body: body.clone() }
            }
            Self::Append { .. } => Effect::Append,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Outbox {
    waiting: BTreeMap<EffectKey, Waiting>,
    bytes: usize,
}

impl Outbox {
    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn put(&mut self, key: EffectKey, waiting: Waiting) -> Issued {
        let issued = Issued { key, effect: waiting.effect() };
        self.bytes += waiting.bytes();
        self.waiting.insert(key, waiting);
        issued
    }

    /// Removes the messages up to `through`. Commands stay until they are applied.
    pub(super) fn ran(&mut self, through: EffectKey) {
        let gone: Vec<EffectKey> = self
            .waiting
            .range(..=through)
            .filter(|(_, waiting)| !matches!(waiting, Waiting::Append { .. }))
            .map(|(key, _)| *key)
            .collect();
        for key in gone {
            self.remove(&key);
        }
    }

    /// Takes out the command under `key`; `None` when it was applied already.
    pub(super) fn take_command(&mut self, key: &EffectKey) -> Option<Bytes> {
        match self.waiting.get(key) {
            Some(Waiting::Append { command }) => {
                let command = command.clone();
                self.remove(key);
                Some(command)
            }
            Some(Waiting::ToNode { .. } | Waiting::ToTopic { .. }) | None => None,
        }
    }

    fn remove(&mut self, key: &EffectKey) {
        if let Some(waiting) = self.waiting.remove(key) {
            self.bytes -= waiting.bytes();
        }
    }

    pub(super) fn after(&self, after: Option<EffectKey>, most: usize) -> Vec<Issued> {
        let from = after.map_or(std::ops::Bound::Unbounded, std::ops::Bound::Excluded);
        let behind = self.waiting.range((from, std::ops::Bound::Unbounded));
        behind.take(most).map(|(key, what)| Issued { key: *key, effect: what.effect() }).collect()
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (EffectKey, Waiting)> {
        self.waiting.iter().map(|(key, waiting)| (*key, waiting.clone()))
    }
}
