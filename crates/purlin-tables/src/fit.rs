//! Compares a row type with the rows at both ends of its table, when the table is opened.

use crate::{
    Codec as _, Entry, Json, Row, Table, TableError, row::version_of, store::Freshness,
    value::Object,
};

/// The rows at each end in which an upgrade of an indexed field is noticed.
const SAMPLE_ROWS: usize = 100;

impl<R: Row> Table<R> {
    /// Refuses a key of another type, which would find no row. Warns of an index that would miss rows.
    pub(crate) async fn check_fit(&self) -> Result<(), TableError> {
        let has_risk = !R::UPGRADES.is_empty() && R::INDEXES.len() + R::UNIQUE.len() > 0;
        let ends = self.with_type::<Json>().ends(if has_risk { SAMPLE_ROWS } else { 1 }).await?;
        let name = self.name();
        // Keys of one type are adjacent, so some rows with another type of key do not refuse the others.
        if let [Some(first), Some(_)] = ends.each_ref().map(|it| other_key::<R>(it.first()?)) {
            return Err(TableError::Invalid(format!(
                "the table {name} has {first}: a key cannot change its type, so copy the rows to a new table"
            )));
        }
        if let Some(field) = ends.iter().flatten().find_map(changed_index::<R>) {
            tracing::warn!(
                "an upgrade changes the indexed field {field} of the table {name}, so queries miss rows: call \
                 `upgrade_rows` once no older code runs"
            );
        }
        Ok(())
    }
}

impl Table<Json> {
    #[purlin_macros::compiled_once]
    async fn ends(&self, rows: usize) -> Result<[Vec<Entry<Json>>; 2], TableError> {
        let mut ends = [Vec::new(), Vec::new()];
        for (end, query) in ends.iter_mut().zip([self.query(), self.query().backward()]) {
            let query = query.limit(rows);
            let select = query.first_page(false)?;
            let page = query.fetch(select.clone(), Freshness::Monotonic).await?;
            *end = query.decode(&select, page)?.rows;
        }
        Ok(ends)
    }
}

/// Describes a part of the row's key that has another type in `R`.
fn other_key<R: Row>(entry: &Entry<Json>) -> Option<String> {
    let row = Object::parse(entry.row.as_str().as_bytes()).ok()?;
    R::KEY.iter().find_map(|field| {
        let stored = row.get(field).ok()??;
        let (own, expected) = (std::any::type_name::<R>(), R::other_type(field, stored)?);
        Some(format!("the key {stored:.60}, and {own}.{field} expects {expected}"))
    })
}

/// Returns an indexed field whose stored value differs after the upgrade of the row.
fn changed_index<R: Row>(entry: &Entry<Json>) -> Option<&'static str> {
    let stored = (entry.version < version_of::<R>()).then(|| entry.row.as_str().as_bytes())?;
    let upgraded = R::decode_row(entry.version, stored).ok()?.encode_row().ok()?;
    let (stored, upgraded) = (Object::parse(stored).ok()?, Object::parse(&upgraded).ok()?);
    let mut fields = R::INDEXES.iter().chain(R::UNIQUE).copied().flatten().copied();
    // The build of an index rewrites the rows that lack its field.
    fields.find(|it| stored.get(it) != Ok(None) && stored.get(it) != upgraded.get(it))
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};

    use super::*;

    #[derive(crate::Row, Serialize, Deserialize)]
    #[row(crate = crate, upgrade = [lower_case])]
    struct User {
        #[row(key)]
        id: u8,
        #[row(index)]
        city: String,
    }

    fn lower_case(old: User) -> User {
        User { city: old.city.to_lowercase(), ..old }
    }

    #[test]
    fn only_an_outdated_row_whose_indexed_value_changes_is_noticed() {
        let changed = |version, city: &str| {
            let row = Json::parse(format!(r#"{{"id":1,"city":"{city}"}}"#)).unwrap();
            changed_index::<User>(&Entry { row, revision: 1, version, ttl: None })
        };
        assert_eq!(changed(1, "Bern"), Some("city"));
        assert_eq!([changed(1, "bern"), changed(2, "Bern")], [None, None]);
    }
}
