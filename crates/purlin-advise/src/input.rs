//! The spelling of typed words, and the error for invalid input.

use purlin_core::text::{Nearness, nearest};

/// An invalid answer, key or rule id. The text says what is accepted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InputError(pub(crate) String);

/// Folds letter case and word separators.
pub(crate) fn normalize(word: &str) -> String {
    word.trim().to_lowercase().replace(['_', ' '], "-")
}

/// Returns the end of an error message that names the most similar known word, if any is similar.
pub(crate) fn suggestion(word: &str, known: &mut dyn Iterator<Item = &str>) -> String {
    nearest(word, known, Nearness::Similarity(0.8))
        .map_or_else(String::new, |nearest| format!("; did you mean {nearest}?"))
}
