//! Keeps those parts of a long output that the step's undo reads.

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
};

use purlin_programs::once::Tail;
use purlin_work::engine::Json;

use crate::{
    action::{self, Failure},
    json,
};

const BYTES_MAX: usize = 16 << 20;
/// The name by which an undo refers to the result of its step, as in `{result.id}`.
pub(crate) const RESULT: &str = "result";

/// The whole output of one try. By default nothing is needed, and nothing is kept.
#[derive(Debug, Default)]
pub(crate) struct LongOutput {
    /// The paths of the undo's placeholders, such as `result.charge.id`.
    needed: Vec<String>,
    /// `None` beyond the limit.
    bytes: Mutex<Option<Vec<u8>>>,
}

impl LongOutput {
    pub(crate) fn new(needed: Vec<String>) -> Self {
        Self { bytes: Mutex::new((!needed.is_empty()).then(Vec::new)), needed }
    }

    /// Returns whether it has kept `chunk`.
    pub(crate) fn push(&self, chunk: &[u8]) -> bool {
        let mut bytes = self.bytes.lock().unwrap_or_else(PoisonError::into_inner);
        bytes.take_if(|it| it.len() + chunk.len() > BYTES_MAX);
        bytes.as_mut().map(|it| it.extend_from_slice(chunk)).is_some()
    }

    /// Returns the result of a try that has succeeded.
    ///
    /// Without what the undo needs, the outcome counts as unknown. The step is then repeated, and no later step runs.
    pub(crate) fn result(&self, tail: &Tail, is_complete: bool) -> Result<Json, Failure> {
        let short = action::result(tail, is_complete);
        if self.needed.is_empty() || (tail.dropped == 0 && is_complete) {
            return Ok(short);
        }
        let bytes = self.bytes.lock().unwrap_or_else(PoisonError::into_inner).take();
        let Some(bytes) = bytes.filter(|_| is_complete) else {
            return Err(Failure::Unknown(format!(
                "it has succeeded, but its output broke off or exceeds {} MiB, and its undo needs {{{}}}",
                BYTES_MAX >> 20,
                self.needed[0]
            )));
        };
        let whole = json::from_text(
            String::from_utf8_lossy(&bytes).trim_start_matches('\u{feff}').trim_end(),
        );
        let paths = self.needed.iter().map(|it| it.strip_prefix(RESULT)?.strip_prefix('.'));
        Ok(match paths.collect::<Option<Vec<_>>>() {
            Some(paths) => {
                copy_paths(&whole, &paths, json::fields(short.as_str()).unwrap_or_default()).into()
            }
            None => whole.into(),
        })
    }
}

/// Returns an object with `others` and the values at `paths`. An index of a list becomes the name of a field.
fn copy_paths(from: &str, paths: &[&str], others: BTreeMap<String, &str>) -> String {
    let mut fields =
        BTreeMap::from_iter(others.into_iter().map(|(name, it)| (name, it.to_owned())));
    for name in paths.iter().filter_map(|it| it.split('.').next()) {
        let Some(value) = json::lookup(from, name) else { continue };
        let inner =
            Vec::from_iter(paths.iter().filter_map(|it| it.strip_prefix(name)?.strip_prefix('.')));
        let copy = match paths.contains(&name) {
            true => value.to_owned(),
            false => copy_paths(value, &inner, BTreeMap::new()),
        };
        fields.insert(name.to_owned(), copy);
    }
    let fields = fields.iter().map(|(name, value)| format!("{}:{value}", json::quoted(name)));
    format!("{{{}}}", Vec::from_iter(fields).join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn result(needed: &[&str], text: &str, is_complete: bool) -> Result<Json, Failure> {
        let (long, mut tail) =
            (LongOutput::new(needed.iter().map(|it| (*it).to_owned()).collect()), Tail::default());
        long.push(text.as_bytes());
        tail.push(text.as_bytes());
        long.result(&tail, is_complete)
    }

    #[test]
    fn a_long_result_keeps_the_values_that_its_undo_reads() {
        let text = format!(
            r#"{{"id":1.10,"lines":[{{}},{{"sku":"a","n":2}}],"log":"{}"}}"#,
            "x".repeat(90_000)
        );
        let kept =
            result(&["result.id", "result.lines.1.sku", "result.none"], &text, true).unwrap();
        let values =
            ["id", "lines.1.sku", "truncated", "log"].map(|it| json::lookup(kept.as_str(), it));
        assert_eq!(values, [Some("1.10"), Some(r#""a""#), Some("true"), None]);
        assert_eq!(result(&["result"], &text, true).unwrap().as_str(), text);
    }

    #[test]
    fn an_output_that_cannot_be_read_whole_is_unknown_only_if_the_undo_reads_it() {
        for (text, is_complete) in
            [("{\"id\":".to_owned(), false), ("1".repeat(BYTES_MAX + 1), true)]
        {
            assert!(matches!(result(&["result.id"], &text, is_complete), Err(Failure::Unknown(_))));
            assert!(result(&[], &text, is_complete).unwrap().as_str().contains("truncated"));
        }
    }
}
