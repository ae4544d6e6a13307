//! Queries: conditions as intervals of encoded values, and pages of rows.

mod cursor;

use purlin_core::text::{hex, parse_hex};
use serde::Serialize;

use crate::{
    Codec, Consistency, Entry, Json, Table, TableError,
    definition::{FIELD_BYTES_MAX, owned},
    limits::{CONDITIONS_MAX, INDEXED_BYTES_MAX, PAGE_ROWS_MAX, READ_BYTES_MAX, check_size},
    machine::{Answer, Condition, Interval, Question, RawPage, Select},
    store::Freshness,
    value::{self, Object, successor},
};

/// The rows of a page unless the query has a limit.
const PAGE_ROWS: usize = 100;

/// Selects rows of one table. Run it with [`Query::page`] or [`Query::all`], or in a transaction.
///
/// A row must meet every condition. The key, or the index whose first fields narrow the query most, finds
/// the rows and gives their order. The other conditions filter them. If nothing narrows a query with
/// conditions, it is refused unless it [allows a scan](Query::scan).
///
/// A comparison matches only values of its own type. A missing field counts as null. Fields have the
/// names that serde stores, and one that the Rust type lacks is refused. So is a value of another type than
/// the field has in the Rust type or in the table's declaration.
#[derive(Debug)]
#[must_use = "a query does nothing until `page` or `all` is called"]
pub struct Query<R> {
    pub(crate) table: Table<R>,
    /// The first invalid argument replaces it.
    select: Result<Select, TableError>,
    limit: Option<usize>,
    consistency: Consistency,
}

impl<R> Clone for Query<R> {
    fn clone(&self) -> Self {
        Self { table: self.table.clone(), select: self.select.clone(), ..*self }
    }
}

/// How [`Query::where_text`] compares a field with a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Comparison {
    /// The field equals the value.
    Eq,
    /// The field has any other value, of any type. It never narrows a query.
    Ne,
    /// The field is less than the value.
    Lt,
    /// The field is at most the value.
    Le,
    /// The field is greater than the value.
    Gt,
    /// The field is at least the value.
    Ge,
    /// The field is text that begins with the value.
    Prefix,
}

/// One part of a query's rows, read at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Page<R> {
    /// The rows. With a filter, a page may be empty although later ones are not.
    pub rows: Vec<Entry<R>>,
    /// The cursor for [`Query::after`], unless this is the last page.
    pub next: Option<String>,
    /// The group's revision at that moment. A [watch](Table::watch) from it has every later change.
    pub revision: u64,
}

impl<R: Codec> Table<R> {
    /// Starts a query. Without conditions it lists all rows, in the order of their keys.
    pub fn query(&self) -> Query<R> {
        let select =
            Select { table: self.schema.id, version: R::row_version(), ..Select::default() };
        Query {
            table: self.clone(),
            select: Ok(select),
            limit: None,
            consistency: Consistency::default(),
        }
    }
}

macro_rules! comparisons {
    ($($method:ident $comparison:ident $text:literal)*) => {$(
        #[doc = concat!("Selects the rows whose `field` ", $text, " `value`.")]
        pub fn $method(self, field: &str, value: &(impl Serialize + ?Sized)) -> Self {
            self.compare(field, Comparison::$comparison, Json::from_value(value).map(|it| vec![it]))
        }
    )*};
}

impl<R: Codec> Query<R> {
    comparisons! {
        eq Eq "equals"
        ne Ne "differs from"
        lt Lt "is less than"
        le Le "is at most"
        gt Gt "is greater than"
        ge Ge "is at least"
    }

    /// Selects the rows whose `field` is text that begins with `prefix`.
    pub fn prefix(self, field: &str, prefix: &str) -> Self {
        self.compare(field, Comparison::Prefix, Json::from_value(prefix).map(|it| vec![it]))
    }

    /// Compares `field` with a value that a person has typed. `42` stands for both the number and the text,
    /// and so do `true`, `false` and `null`. `"42"` stands only for the text without the quotes.
    pub fn where_text(self, field: &str, comparison: Comparison, text: &str) -> Self {
        let is_scalar =
            |json: &Json| json.as_str() == text && value::encode(text, &mut Vec::new()).is_ok();
        let values = match Json::parse(text).ok().filter(is_scalar) {
            Some(quoted) if text.starts_with('"') => Ok(vec![quoted]),
            other => {
                let other = other.filter(|_| comparison != Comparison::Prefix);
                Json::from_value(text).map(|text| other.into_iter().chain([text]).collect())
            }
        };
        self.compare(field, comparison, values)
    }

    /// Sorts by `fields`. An index or the key must begin with them, apart from fields with an equality.
    pub fn by(self, fields: &[impl AsRef<str>]) -> Self {
        self.change(|select| Ok(Select { by: owned(fields), ..select }))
    }

    /// Returns the rows in descending order.
    pub fn backward(self) -> Self {
        self.change(|select| Ok(Select { is_backward: true, ..select }))
    }

    /// Allows the query to examine the whole table.
    pub fn scan(self) -> Self {
        self.change(|select| Ok(Select { may_scan: true, ..select }))
    }

    /// Continues after the page whose `next` is `cursor`. The cursor of a query with other conditions or another
    /// order is refused. Only the bounds of a range may differ.
    pub fn after(self, cursor: &str) -> Self {
        let text = "invalid cursor: pass the \"next\" value of the previous page";
        let after = parse_hex(cursor).ok_or_else(|| TableError::Invalid(text.to_owned()));
        self.change(|select| Ok(Select { after: Some(after?.into()), ..select }))
    }

    /// Sets the most rows of a page, and of [`Query::all`]. A page has 100 by default, and at most 2,000.
    pub fn limit(self, rows: usize) -> Self {
        let zero = || TableError::Invalid("the limit must be at least 1".to_owned());
        Self { limit: Some(rows), ..self }
            .change(|select| if rows == 0 { Err(zero()) } else { Ok(select) })
    }

    /// Sets how recent the rows must be. The default is [`Consistency::Linearizable`]. It has no effect in
    /// a transaction, which is always serializable.
    pub fn read(self, consistency: Consistency) -> Self {
        Self { consistency, ..self }
    }

    /// Reads one page.
    ///
    /// # Errors
    /// The query is invalid or needs a scan, a row does not decode, or the group did not answer.
    pub async fn page(&self) -> Result<Page<R>, TableError> {
        let select = self.first_page(false)?;
        self.decode(&select, self.fetch(select.clone(), Freshness::Of(self.consistency)).await?)
    }

    /// Reads all pages, up to 64 MiB. They are read at different moments, so a row that moves in the index
    /// can be missed or repeated. A transaction reads them at one moment.
    ///
    /// # Errors
    /// As [`Query::page`].
    pub async fn all(&self) -> Result<Vec<R>, TableError> {
        self.collect(|select| self.fetch(select, Freshness::Of(self.consistency))).await
    }

    pub(crate) fn first_page(&self, is_for_all: bool) -> Result<Select, TableError> {
        let limit = self.limit.unwrap_or(if is_for_all { PAGE_ROWS_MAX } else { PAGE_ROWS });
        let select = Select { limit, table: self.table.id(), ..self.select.clone()? };
        if select.after.as_ref().is_some_and(|after| !cursor::fits(&select, after)) {
            let text = "invalid cursor: pass the \"next\" value of the previous page of this query";
            return Err(TableError::Invalid(text.to_owned()));
        }
        Ok(select)
    }

    pub(crate) async fn collect<F: Future<Output = Result<RawPage, TableError>>>(
        &self,
        fetch: impl Fn(Select) -> F,
    ) -> Result<Vec<R>, TableError> {
        let (mut select, mut rows, mut bytes) = (self.first_page(true)?, Vec::new(), 0);
        loop {
            let page = fetch(select.clone()).await?;
            bytes += page.rows.iter().map(|row| row.stored.len()).sum::<usize>();
            check_size(
                "the size of the rows in bytes (read them in pages)",
                bytes,
                READ_BYTES_MAX,
            )?;
            select.after.clone_from(&page.next);
            rows.extend(self.decode(&select, page)?.rows.into_iter().map(|entry| entry.row));
            select.limit =
                self.limit.map_or(PAGE_ROWS_MAX, |limit| limit.saturating_sub(rows.len()));
            if select.after.is_none() || select.limit == 0 {
                return Ok(rows);
            }
        }
    }

    pub(crate) async fn fetch(
        &self,
        select: Select,
        age: Freshness,
    ) -> Result<RawPage, TableError> {
        self.table.check_not_restoring()?;
        match Box::pin(self.table.group.ask(&Question::Select(select), age)).await? {
            Answer::Page(page) => Ok(page),
            _ => Err(TableError::unreadable()),
        }
    }

    pub(crate) fn decode(&self, select: &Select, page: RawPage) -> Result<Page<R>, TableError> {
        let mut rows = Vec::with_capacity(page.rows.len());
        for raw in &page.rows {
            let entry = self.table.decode(&raw.stored, page.time)?;
            if !raw.is_unfiltered
                || select.matches(&entry.row.encode_row().map_err(TableError::Undecodable)?)
            {
                rows.push(entry);
            }
        }
        let next = page.next.map(|position| hex(&cursor::new(select, &position)));
        Ok(Page { rows, next, revision: page.revision })
    }

    fn change(self, change: impl FnOnce(Select) -> Result<Select, TableError>) -> Self {
        Self { select: self.select.and_then(change), ..self }
    }

    /// A row matches if its field compares so with any of `values`, or for `Ne` with all.
    fn compare(
        self,
        field: &str,
        comparison: Comparison,
        values: Result<Vec<Json>, TableError>,
    ) -> Self {
        let values = values.and_then(|it| self.check_type(field, &it).map(|()| it));
        self.change(|mut select| {
            check_field::<R>(field)?;
            let new = condition(field, comparison, &values?)?;
            match select.conditions.iter_mut().find(|known| known.field == field) {
                Some(known) => {
                    known.intervals = intersection(&known.intervals, &new.intervals);
                    known.is_equality |= new.is_equality;
                    known.narrows |= new.narrows;
                }
                None => select.conditions.push(new),
            }
            let count = select.conditions.iter().map(|it| it.intervals.len().div_ceil(3)).sum();
            check_size("the number of conditions", count, CONDITIONS_MAX)?;
            Ok(select)
        })
    }

    /// A value of another type would match no row, or every row. `values` are the readings of one value.
    fn check_type(&self, field: &str, values: &[Json]) -> Result<(), TableError> {
        let declared = self.table.types.as_ref().and_then(|types| types.get(field));
        let other_type = |json: &Json| match declared {
            Some(declared) => (!declared.allows(json.as_str())).then(|| declared.to_string()),
            None => R::other_type(field, json.as_str()),
        };
        match values.iter().map(other_type).collect::<Option<Vec<_>>>().as_deref() {
            Some([expected, ..]) => Err(TableError::Invalid(format!(
                "cannot compare the field {field:.130?} with {:.60}: its type is {expected}",
                values[0]
            ))),
            _ => Ok(()),
        }
    }
}

impl Select {
    pub(crate) fn matches(&self, json: &[u8]) -> bool {
        let holds = |row: Object<'_>| {
            self.conditions.iter().all(|it| row.get(&it.field).is_ok_and(|value| it.matches(value)))
        };
        Object::parse(json).is_ok_and(holds)
    }
}

/// Whether `path` is one of `fields`, or lies within one.
pub(crate) fn has_field(fields: &[&str], path: &str) -> bool {
    fields
        .iter()
        .filter_map(|it| path.strip_prefix(it))
        .any(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// A condition on a misspelt field would otherwise match no row, or every row.
fn check_field<R: Codec>(path: &str) -> Result<(), TableError> {
    match R::row_fields().filter(|fields| !has_field(fields, path)) {
        Some(fields) => Err(TableError::Invalid(format!(
            "the rows have no field {path:.130?}: their stored fields are {}",
            fields.join(", ")
        ))),
        None => Ok(()),
    }
}

/// `values` are in ascending order, and have different types.
pub(crate) fn condition(
    field: &str,
    comparison: Comparison,
    values: &[Json],
) -> Result<Condition, TableError> {
    check_size("the size of a field's name", field.len(), FIELD_BYTES_MAX)?;
    let mut bounds = Vec::new();
    for json in values {
        let mut value = Vec::new();
        value::encode(json.as_str(), &mut value)
            .map_err(|why| TableError::Invalid(format!("the value for {field:.130?} {why}")))?;
        check_size("the size of a condition in bytes", value.len(), 8 * INDEXED_BYTES_MAX)?;
        let (first, end) = value::type_bounds(&value);
        value.truncate(value.len() - usize::from(comparison == Comparison::Prefix));
        let next = successor(&value);
        bounds.extend(match comparison {
            Comparison::Eq | Comparison::Ne | Comparison::Prefix => [value, next],
            Comparison::Lt => [vec![first], value],
            Comparison::Le => [vec![first], next],
            Comparison::Gt => [next, vec![end]],
            Comparison::Ge => [value, vec![end]],
        });
    }
    let narrows = comparison != Comparison::Ne;
    if !narrows {
        bounds = [vec![vec![0]], bounds, vec![vec![0xFF]]].concat();
    }
    let intervals = bounds.chunks(2).map(|it| (it[0].clone(), it[1].clone())).collect();
    Ok(Condition {
        field: field.to_owned(),
        intervals,
        is_equality: comparison == Comparison::Eq,
        narrows,
    })
}

fn intersection(left: &[Interval], right: &[Interval]) -> Vec<Interval> {
    let pairs = left.iter().flat_map(|left| right.iter().map(move |right| (left, right)));
    let common = pairs.map(|((a, b), (c, d))| (a.max(c).clone(), b.min(d).clone()));
    common.filter(|(from, before)| from < before).collect()
}
