//! Benchmarks of texts and maps beside Loro and yrs: a local edit, and the merge of a remote one.
//!
//! All three replay the edits of [`session`] on one thread, without a network. Purlin's replica is
//! the store of a node, without its log and watchers. It holds a clone of the latest state, as
//! readers do in a node, and builds a delta for each edit. Both favour the baselines.

mod session;

use bytes::Bytes;
use purlin_core::{Hlc, Incarnation, NodeId, NodeName, WallTime, hlc::NodeTag};
use purlin_replica::store::{Store, Update};
use purlin_replica::{StampedValue, cell::Cell, slot::Slot, wire::Message};

use self::session::{Content, Edit, Fallible, Replica};
use crate::case::{Case, Comparison, Unit, contender, rate};
use crate::deployment::Deployment;
use crate::failure::Failure;
use crate::peers::documents;
use crate::worker::{Arguments, Role, Worker};

/// The subprocess roles of the text and map benchmarks.
pub(crate) const ROLES: &[(&str, Role)] = &[("document-replica", replica)];

macro_rules! comparison {
    ($object:literal, $work:literal, $about:literal) => {{
        const UNIT: Unit = Unit::PerSecond(concat!($work, "s"), 1);
        const COMPARISON: Comparison = Comparison {
            name: concat!($object, "-", $work),
            about: $about,
            contenders: &[
                contender("ours", |harness| {
                    harness.role("document-replica", &[$object, $work]).map(Deployment::with_driver)
                }),
                contender("loro", |harness| documents::start(harness, "loro", $object, $work)),
                contender("yrs", |harness| documents::start(harness, "yrs", $object, $work)),
            ],
            rows: &[
                rate(concat!($object, "-", $work, "-loro"), UNIT, &["loro"], 1.0),
                rate(concat!($object, "-", $work, "-yrs"), UNIT, &["yrs"], 1.0),
            ],
        };
        Case::Comparison(COMPARISON)
    }};
}

pub(crate) fn cases() -> Vec<Case> {
    vec![
        comparison!("text", "edit", "one of 10,000 keystrokes is committed to a text"),
        comparison!("text", "merge", "one of 10,000 remote keystrokes is decoded and merged"),
        comparison!("map", "edit", "one of 10,000 puts is committed to a map of 1,000 keys"),
        comparison!("map", "merge", "one of 10,000 remote puts is decoded and merged"),
    ]
}

/// Arguments: the object and the work, as for [`session::prepare`].
fn replica(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    let round = session::prepare::<Document>(arguments.text(0)?, arguments.text(1)?);
    let mut round = round.map_err(Failure::role("preparing the edits"))?;
    worker.ready("");
    while let Some(edits) = worker.next_round() {
        worker.done(round(edits).map_err(Failure::role("editing"))?);
    }
    Ok(())
}

struct Document {
    store: Store,
    clock: Hlc,
    /// The key of the text or the map. A session edits only one of them.
    slot: Slot,
    /// The state that readers hold.
    shown: Option<Cell>,
}

impl Document {
    fn change(&mut self, edit: &Edit) -> Fallible<Update> {
        let update = match edit {
            Edit::Insert { at, text } => self.store.splice_text(&self.slot, *at..*at, text)?,
            Edit::Delete { at } => self.store.splice_text(&self.slot, *at..at + 1, "")?,
            Edit::Put { key, value } => {
                let [key, value] = [key, value].map(|it| Bytes::copy_from_slice(it.as_bytes()));
                let at = self.clock.now(WallTime::from_millis(1))?;
                let written = StampedValue { at, expires: None, value };
                Some(self.store.put_field(self.slot.clone(), key, written)?)
            }
        };
        self.shown = self.store.get(&self.slot).cloned();
        Ok(update.ok_or("the edit changed nothing")?)
    }
}

impl Replica for Document {
    fn new(number: u64) -> Fallible<Self> {
        let id = NodeId::new(NodeName::parse(&format!("n{number}"))?, Incarnation(1));
        let (store, clock) = (Store::new(NodeTag::of(&id)), Hlc::new(&id));
        Ok(Self { store, clock, slot: Slot::new("document")?, shown: None })
    }

    fn edit(&mut self, edit: &Edit) -> Fallible<()> {
        self.change(edit).map(drop)
    }

    fn edit_and_encode(&mut self, edit: &Edit) -> Fallible<Vec<u8>> {
        Ok(Message::Updates { upto: 1, update: self.change(edit)?, by: 0, whole: true }.encode())
    }

    fn merge(&mut self, change: &[u8]) -> Fallible<()> {
        let Message::Updates { update, .. } = Message::decode(change)? else {
            return Err("the message has no update".into());
        };
        self.shown = self.store.join(&update).pop().and_then(|changed| changed.now);
        Ok(())
    }

    fn content(&self) -> Content {
        let string = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
        let fields = self.shown.iter().flat_map(Cell::fields);
        Content {
            text: self.shown.iter().filter_map(Cell::text).map(ToString::to_string).collect(),
            map: fields.map(|(key, written)| (string(key), string(&written.value))).collect(),
        }
    }
}
