//! Replays editing sessions on Loro or yrs, for `bench/src/peers/documents.rs`.
//!
//! Arguments: the library, the object and the work. `bench/src/deployment.rs` describes the line
//! protocol.

#[path = "../../src/documents/session.rs"]
mod session;

use loro::{ExportMode, LoroDoc, LoroMap, LoroText};
use yrs::updates::decoder::Decode as _;
use yrs::{
    Doc, GetString as _, Map as _, MapRef, Text as _, TextRef, Transact as _, TransactionMut,
    Update,
};

use crate::session::{Content, Edit, Fallible, Replica};

fn main() -> Fallible<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let mut round = match &arguments[..] {
        [library, object, work] if library == "loro" => session::prepare::<Loro>(object, work)?,
        [library, object, work] if library == "yrs" => session::prepare::<Yrs>(object, work)?,
        _ => return Err("usage: bench-documents loro|yrs text|map edit|merge".into()),
    };
    println!("ready ");
    for line in std::io::stdin().lines() {
        println!("done {}", round(line?.trim_start_matches("round ").parse()?)?);
    }
    Ok(())
}

struct Loro {
    doc: LoroDoc,
    text: LoroText,
    map: LoroMap,
}

impl Replica for Loro {
    fn new(number: u64) -> Fallible<Self> {
        let doc = LoroDoc::new();
        doc.set_peer_id(number)?;
        Ok(Self { text: doc.get_text("text"), map: doc.get_map("map"), doc })
    }

    fn edit(&mut self, edit: &Edit) -> Fallible<()> {
        match edit {
            Edit::Insert { at, text } => self.text.insert(*at, text)?,
            Edit::Delete { at } => self.text.delete(*at, 1)?,
            Edit::Put { key, value } => self.map.insert(key, value.as_str())?,
        }
        self.doc.commit();
        Ok(())
    }

    fn edit_and_encode(&mut self, edit: &Edit) -> Fallible<Vec<u8>> {
        let before = self.doc.oplog_vv();
        self.edit(edit)?;
        Ok(self.doc.export(ExportMode::updates(&before))?)
    }

    fn merge(&mut self, change: &[u8]) -> Fallible<()> {
        self.doc.import(change)?;
        Ok(())
    }

    fn content(&self) -> Content {
        let mut content = Content { text: self.text.to_string(), ..Content::default() };
        self.map.for_each(|key, value| {
            let value = value.as_value().and_then(|value| value.as_string());
            content.map.extend(value.map(|value| (key.to_owned(), value.to_string())));
        });
        content
    }
}

struct Yrs {
    doc: Doc,
    text: TextRef,
    map: MapRef,
}

impl Yrs {
    /// Applies `edit` in a transaction, which commits when it is dropped.
    fn change(&self, edit: &Edit) -> TransactionMut<'_> {
        let mut transaction = self.doc.transact_mut();
        match edit {
            Edit::Insert { at, text } => self.text.insert(&mut transaction, *at as u32, text),
            Edit::Delete { at } => self.text.remove_range(&mut transaction, *at as u32, 1),
            Edit::Put { key, value } => {
                self.map.insert(&mut transaction, key.as_str(), value.as_str());
            }
        }
        transaction
    }
}

impl Replica for Yrs {
    fn new(number: u64) -> Fallible<Self> {
        let doc = Doc::with_client_id(number);
        Ok(Self { text: doc.get_or_insert_text("text"), map: doc.get_or_insert_map("map"), doc })
    }

    fn edit(&mut self, edit: &Edit) -> Fallible<()> {
        drop(self.change(edit));
        Ok(())
    }

    fn edit_and_encode(&mut self, edit: &Edit) -> Fallible<Vec<u8>> {
        Ok(self.change(edit).encode_update_v1())
    }

    fn merge(&mut self, change: &[u8]) -> Fallible<()> {
        Ok(self.doc.transact_mut().apply_update(Update::decode_v1(change)?)?)
    }

    fn content(&self) -> Content {
        let transaction = self.doc.transact();
        let entries = self.map.iter(&transaction);
        Content {
            text: self.text.get_string(&transaction),
            map: entries.map(|(key, value)| (key.into(), value.to_string(&transaction))).collect(),
        }
    }
}
