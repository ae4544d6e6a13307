//! The appends of the transactions of tables.
//!
//! The item of an outbox is a list of events, each with the fields of its body. The data of a subject is already
//! encrypted, so the table's files hold nothing that outlasts [`Scope::forget`]. Only the scope has the key.

use std::{collections::BTreeMap, sync::Arc};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use futures_util::future::BoxFuture;
use purlin_host::Host;
use purlin_tables::{
    Json, OutboxAppend, StoreError, TableError, TablesCapability,
    outbox::{Delivered, Delivery, Destination, OutboxItem, OutboxRow},
};
use serde::{Deserialize, Serialize};

use super::{Append, AppendCommand, Draft};
use crate::{
    EventError, EventStore, Expected, Scope,
    backend::Freshness,
    event::body::{self, Body, FIELDS, Field},
    subjects::UsedKeys,
};

const EVENTS: &str = "events";
const NAMED: [(&str, Field); FIELDS] = [
    ("type", Field::Kind),
    ("stream", Field::Stream),
    ("tags", Field::Tags),
    ("data", Field::Data),
    ("id", Field::Id),
    ("causation", Field::Causation),
    ("correlation", Field::Correlation),
    ("traceparent", Field::Trace),
    ("metadata", Field::Metadata),
    ("subject", Field::Subject),
];
/// Replaces `data` if that is no text.
const BINARY: &str = "data_base64";
/// Identifies the key that has encrypted the data.
const KEY_HASH: &str = "key_hash";

#[derive(Serialize, Deserialize)]
struct Item {
    schema: u32,
    #[serde(flatten)]
    fields: BTreeMap<String, String>,
}

struct Events(EventStore);

pub(crate) fn register(host: &Host, store: &EventStore) {
    if let Ok(tables) = host.get::<TablesCapability>() {
        tables.deliver_to(EVENTS, Arc::new(Events(store.clone())));
    }
}

impl OutboxAppend for Append {
    fn into_item(self) -> OutboxItem {
        OutboxItem::new(format!("{EVENTS}/{}", self.scope.name()), |id| encode(self, id))
    }
}

async fn encode(mut append: Append, row: String) -> Result<Json, TableError> {
    let AppendCommand { expected, unless, .. } = &append.command;
    if unless.is_some() || expected.iter().any(|(_, it)| *it != Expected::Any) {
        let text = "a transaction cannot check the condition of an append: use `Expected::Any`, and keep the rule in a row";
        return Err(TableError::Invalid(text.to_owned()));
    }
    let events = std::mem::take(&mut append.events).into_iter().enumerate();
    append.events.extend(events.map(|(at, event)| match event.text(Field::Id) {
        Some(_) => event,
        None => event.id(format!("{row}-{at}")),
    }));
    let refuse = |error: EventError| match is_refusal(&error) {
        true => TableError::Invalid(format!("cannot append: {error}")),
        // The transaction has written nothing, whatever the outcome of `error` is.
        false => StoreError::Unavailable(format!("cannot prepare the append: {error}")).into(),
    };
    let command = append.prepare().await.map_err(refuse)?;
    let bodies = command.bodies().map_err(refuse)?;
    Json::from_value(&Vec::from_iter(bodies.iter().map(|it| Item::of(it, &command.keys))))
}

fn is_refusal(error: &EventError) -> bool {
    matches!(error, EventError::Invalid(_) | EventError::TooLarge { .. } | EventError::Conflict(_))
}

impl Item {
    fn of(body: &Body<&[u8]>, keys: &UsedKeys) -> Self {
        let present = NAMED.into_iter().filter(|(_, field)| !body.field(*field).is_empty());
        let fields = present.map(|(name, field)| match str::from_utf8(body.field(field)) {
            Ok(text) => (name.to_owned(), text.to_owned()),
            Err(_) => (BINARY.to_owned(), STANDARD.encode(body.field(field))),
        });
        let hash = body.text(Field::Subject).and_then(|it| keys.hash_of(it));
        let hash = hash.map(|it| (KEY_HASH.to_owned(), it.to_owned()));
        Self { schema: body.schema, fields: fields.chain(hash).collect() }
    }

    fn used_key(&self) -> Option<(String, String)> {
        self.fields.get("subject").cloned().zip(self.fields.get(KEY_HASH).cloned())
    }

    fn draft(&self) -> Result<Draft, String> {
        let mut fields =
            NAMED.map(|(name, _)| self.fields.get(name).map_or(&[][..], String::as_bytes));
        let binary = self.fields.get(BINARY).map(|it| STANDARD.decode(it)).transpose();
        let binary = binary.map_err(|why| why.to_string())?;
        fields[Field::Data as usize] = binary.as_deref().unwrap_or(fields[Field::Data as usize]);
        if fields[Field::Id as usize].is_empty() {
            return Err("an event has no id".to_owned());
        }
        Ok(Draft { body: body::encode(self.schema, &fields).into(), ..Draft::default() })
    }
}

/// Stores the events of `rows` in one step. An import skips those that an earlier delivery has stored.
async fn store(scope: &Scope, rows: &[OutboxRow]) -> Result<(), EventError> {
    let invalid = |why: String| EventError::Invalid(format!("invalid events: {why}"));
    let (nonce, recovery) = (scope.random(), Some(scope.last_recovery()));
    let mut command =
        AppendCommand { is_import: true, nonce, recovery, ..AppendCommand::default() };
    for row in rows {
        let items = serde_json::from_str::<Vec<Item>>(row.item.as_str());
        for item in items.map_err(|why| invalid(why.to_string()))? {
            command.events.push(item.draft().map_err(invalid)?);
            command.keys.0.extend(item.used_key());
        }
    }
    command.bodies()?;
    let stored = scope.records(&command.keys.records(), Freshness::Latest).await?;
    let stored = stored.into_iter().flatten().map(|it| (it.key, it.value)).collect();
    if let Some(subject) = command.keys.find_lost(&stored) {
        return Err(EventError::Invalid(format!(
            "scope {} has lost the key that encrypts an event of subject {subject:?}: restore the scope from a backup that has the key, and deliver the row again",
            scope.name()
        )));
    }
    let appended = async { scope.backend().await?.append(command).await }.await;
    scope.count_append(&appended);
    appended.map(drop)
}

impl Destination for Events {
    fn deliver<'a>(&'a self, scope: &'a str, rows: &'a [OutboxRow]) -> BoxFuture<'a, Delivered> {
        Box::pin(async move {
            let mut results = Vec::new();
            let all = async {
                let scope = self.0.scope(scope)?;
                match store(&scope, rows).await {
                    Err(error) if is_refusal(&error) => {}
                    result => return result.map(|()| results = vec![Delivery::Done; rows.len()]),
                }
                for row in rows.chunks(1) {
                    results.push(match store(&scope, row).await {
                        Err(error) if is_refusal(&error) => Delivery::Refused(error.to_string()),
                        result => result.map(|()| Delivery::Done)?,
                    });
                }
                Ok(())
            };
            let stopped = all.await.err().map(|error| error.to_string());
            Delivered { results, stopped }
        })
    }
}
