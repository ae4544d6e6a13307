//! Replicated sets. A write adds an element, and an addition wins over a concurrent removal.
//! A read returns one element on each line. After 1,000 elements, it ends with an empty line and a notice.

use purlin::{Node, replica::ReplicaSet};

use crate::{DataSet, Error, Result};

const ELEMENTS_SHOWN: usize = 1_000;

pub struct Store(ReplicaSet);

impl DataSet for Store {
    const NAME: &str = "__NAME__";

    async fn open(node: &Node) -> Result<Self> {
        Ok(Self(node.crdt().clone()))
    }

    async fn write(&self, key: String, value: String) -> Result<String> {
        if value.is_empty() || value.contains(['\n', '\r']) {
            return Err(Error::invalid("an element is one line of text, without a line break"));
        }
        let name = format!("{}/{key}", Self::NAME);
        self.0
            .set(name)
            .and_then(|set| set.insert(value))
            .map_err(|it| Error::new(it.outcome(), it))?;
        Ok(key)
    }

    async fn read(&self, key: String) -> Result<Option<String>> {
        let name = format!("{}/{key}", Self::NAME);
        let set = self.0.set(name).map_err(Error::not_done)?;
        // To read the next page, pass the last element instead of `None`.
        let elements = set.elements(None, ELEMENTS_SHOWN + 1);
        let mut lines: Vec<_> = elements.iter().map(|it| String::from_utf8_lossy(it)).collect();
        if let Some(extra) = lines.get_mut(ELEMENTS_SHOWN) {
            *extra = format!("\nonly the first {ELEMENTS_SHOWN} elements are shown").into();
        }
        Ok((!lines.is_empty()).then(|| lines.join("\n")))
    }
}
