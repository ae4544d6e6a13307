//! Checks of names and sizes.

use super::Result;
use crate::{
    JournalEntry, KindSpec, NewJob,
    RefusalKind::Invalid,
    StartRate,
    limits::{
        BATCH_KIND, JOBS_PER_COMMAND_MAX, JSON_BYTES_MAX, KEY_BYTES_MAX, METADATA_BYTES_MAX,
        NAME_BYTES_MAX, PRIORITY_MAX, TAGS_MAX, TEXT_BYTES_MAX,
    },
};

impl NewJob {
    /// Checks everything that does not depend on the engine's state.
    ///
    /// # Errors
    /// Names the first field that is empty, too large or out of range.
    pub fn validate(&self) -> Result<()> {
        kind_name(&self.kind)?;
        options(self.queue.as_deref(), self.priority, self.tries, self.timeout_ms)?;
        json("arguments", &self.args)?;
        size("metadata", self.metadata.as_deref().unwrap_or(""), METADATA_BYTES_MAX)?;
        size("tenant", self.tenant.as_deref().unwrap_or(""), KEY_BYTES_MAX)?;
        if let Some(unique) = &self.unique {
            size("unique key", &unique.key, KEY_BYTES_MAX)?;
        }
        count("dependencies", self.depends_on.len(), JOBS_PER_COMMAND_MAX)?;
        count("tags", self.tags.len(), TAGS_MAX)?;
        self.tags.iter().try_for_each(|tag| name("tag", tag))
    }
}

pub(super) fn kind(spec: &KindSpec) -> Result<()> {
    kind_name(&spec.name)?;
    options(spec.queue.as_deref(), spec.priority, spec.tries, spec.timeout_ms)?;
    size("options", &spec.options, METADATA_BYTES_MAX)?;
    rate(spec.rate)
}

fn kind_name(kind: &str) -> Result<()> {
    if kind == BATCH_KIND {
        return Err(Invalid.with(format!("kind {kind:?} is reserved: choose another name")));
    }
    name("kind", kind)
}

fn options(
    queue: Option<&str>,
    priority: Option<u8>,
    tries: Option<u32>,
    timeout_ms: Option<u64>,
) -> Result<()> {
    queue.map_or(Ok(()), |queue| name("queue", queue))?;
    range("priority", priority.unwrap_or(0).into(), 0, PRIORITY_MAX.into())?;
    range("tries", tries.unwrap_or(1).into(), 1, u32::MAX.into())?;
    range("timeout in milliseconds", timeout_ms.unwrap_or(1), 1, u32::MAX.into())
}

pub(super) fn entry(entry: &JournalEntry) -> Result<()> {
    size("step name", &entry.name, NAME_BYTES_MAX)?;
    size("undo name", entry.undo.as_deref().unwrap_or(""), NAME_BYTES_MAX)?;
    size("step key", &entry.key, KEY_BYTES_MAX)?;
    json("step input", entry.input.as_deref().unwrap_or(""))?;
    json("step result", entry.output.as_deref().unwrap_or(""))
}

pub(super) fn rate(rate: Option<StartRate>) -> Result<()> {
    if rate.is_some_and(|rate| rate.count == 0 || rate.per_ms == 0) {
        return Err(Invalid.with(
            "the count and period of a rate must be above zero: to stop jobs, pause their queue",
        ));
    }
    Ok(())
}

pub(super) fn name(what: &str, text: &str) -> Result<()> {
    size(what, text, NAME_BYTES_MAX)?;
    if text.is_empty() || text.contains(char::is_control) {
        return Err(Invalid
            .with(format!("{what} {text:?} must not be empty or contain control characters")));
    }
    Ok(())
}

pub(super) fn json(what: &str, text: &str) -> Result<()> {
    size(what, text, JSON_BYTES_MAX).map_err(|refusal| {
        Invalid.with(format!("{refusal}: store large data elsewhere and pass a reference"))
    })
}

pub(super) fn size(what: &str, text: &str, max: usize) -> Result<()> {
    if text.len() > max {
        return Err(Invalid.with(format!("{} bytes of {what} exceed limit {max}", text.len())));
    }
    Ok(())
}

pub(super) fn count(what: &str, count: usize, max: usize) -> Result<()> {
    if count > max {
        return Err(Invalid.with(format!("{count} {what} exceed limit {max}")));
    }
    Ok(())
}

pub(super) fn range(what: &str, value: u64, min: u64, max: u64) -> Result<()> {
    if value < min || value > max {
        return Err(Invalid.with(format!("{what} must be from {min} to {max}, not {value}")));
    }
    Ok(())
}

pub(super) fn truncate(text: String) -> String {
    if text.len() <= TEXT_BYTES_MAX {
        return text;
    }
    format!("{}...", &text[..text.floor_char_boundary(TEXT_BYTES_MAX - 3)])
}
