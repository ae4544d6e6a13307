//! The records by which sinks and projections know what they have written to a table. A restore of the table outdates them.

use serde::Deserialize;

use crate::{Json, Table, TableError, Tables, Transaction, limits::TTL_MAX, transaction::FENCES};

/// The table of markers in each group that has a sink. For Purlin's own crates.
pub const MARKERS: &str = "_pipeline_writes";
/// The table of the positions of projections in each group that has one. For Purlin's own crates.
pub const CHECKPOINTS: &str = "_checkpoints";
const PAGE_ROWS: usize = 1_000;

#[derive(Deserialize)]
struct Marker {
    id: String,
    /// Set if the id does not begin with the table's name and a slash.
    table: Option<String>,
}

/// Deletes the markers of `restored`, which are tables of one group and tag. Their rows return to an earlier state, so the
/// sinks must write the later messages again.
pub(super) async fn delete(tables: &Tables, restored: &[Table<Json>]) -> Result<(), TableError> {
    let Some(first) = restored.first() else { return Ok(()) };
    let Some(markers) = &first.find_beside(MARKERS).await? else { return Ok(()) };
    let stale_id = |row: &Json| {
        let Marker { id, table } = serde_json::from_str(row.as_str()).ok()?;
        let has = |name: &str| {
            table.as_deref() == Some(name)
                || id.strip_prefix(name).is_some_and(|it| it.starts_with('/'))
        };
        restored.iter().any(|it| has(it.name())).then(|| Json::from_value(&id))
    };
    let mut query = markers.query().limit(PAGE_ROWS);
    loop {
        let page = query.page().await?;
        let ids = page.rows.iter().filter_map(|it| stale_id(&it.row));
        let ids = &ids.collect::<Result<Vec<_>, _>>()?;
        if !ids.is_empty() {
            let delete = |tx: Transaction| async move {
                ids.iter().try_for_each(|it| tx.delete(markers, it))
            };
            tables.transact(delete).await?;
        }
        let Some(next) = page.next else { return Ok(()) };
        query = markers.query().limit(PAGE_ROWS).after(&next);
    }
}

/// Whether `row` would lower a fencing token or a marker. Both protect later rows, which a restore may keep.
pub(super) async fn is_outdated(
    tx: &Transaction,
    table: &Table<Json>,
    row: &Json,
) -> Result<bool, TableError> {
    let fields = [(FENCES, "token"), (MARKERS, "position")];
    let Some((_, field)) = fields.into_iter().find(|it| table.schema.is_beside(it.0)) else {
        return Ok(false);
    };
    let number = |row: &Json| {
        serde_json::from_str::<serde_json::Value>(row.as_str()).ok()?.get(field)?.as_u64()
    };
    Ok(tx.get(table, &table.key_of(row)?).await?.as_ref().and_then(number) > number(row))
}

/// Refuses `row` if it would replace another dead letter of a pipeline. Two clusters give their letters the same ids.
pub(super) async fn check_letter(
    tx: &Transaction,
    table: &Table<Json>,
    row: &Json,
) -> Result<(), TableError> {
    let (id, content) = match table.name() {
        "purlin.pipeline-letters" => ("id", "fingerprint"),
        "purlin.pipeline-chunks" => ("letter", "base64"),
        _ => return Ok(()),
    };
    let Some(own) = tx.get(table, &table.key_of(row)?).await? else { return Ok(()) };
    let [own, saved] = [&own, row]
        .map(|it| serde_json::from_str::<serde_json::Value>(it.as_str()).unwrap_or_default());
    if own[content] == saved[content] {
        return Ok(());
    }
    let (pipeline, id) = (&own["pipeline"], &own[id]);
    // An abandoned restore can leave chunks without their letter.
    let Some(letters) = table.find_beside("pipeline-letters").await? else { return Ok(()) };
    match tx.get(&letters, &Json::from_value(&serde_json::json!([pipeline, id]))?).await? {
        Some(_) => Err(TableError::Duplicate(format!(
            "the pipeline {pipeline} has a different dead letter {id}: replay or delete its letters"
        ))),
        None => Ok(()),
    }
}

/// Makes the projections that own one of `restored` rebuild it. Its rows may be of two moments, which no checkpoint describes.
pub(super) async fn outdate_checkpoints(
    restored: &[Table<Json>],
    is_merged: bool,
) -> Result<(), TableError> {
    let Some(first) = restored.first() else { return Ok(()) };
    let Some(checkpoints) = first.find_beside(CHECKPOINTS).await? else { return Ok(()) };
    if !is_merged && restored.iter().any(|it| it.name() == checkpoints.name()) {
        return Ok(());
    }
    for table in
        restored.iter().filter(|it| !it.name().rsplit('.').take(1).any(|it| it.starts_with('_')))
    {
        let row = Json::from_value(&serde_json::json!({ "name": table.restored_key() }))?;
        // The comparison at the end of a restore leaves out the rows that expire.
        checkpoints.put(&row).ttl(TTL_MAX).await?;
    }
    Ok(())
}

impl Table<Json> {
    /// Returns the key of the row in [`CHECKPOINTS`] which says that a restore has changed this table.
    #[doc(hidden)]
    #[must_use]
    pub fn restored_key(&self) -> String {
        format!("/restored/{}", self.name())
    }
}
