//! Chooses the index for a query, and reads a page of its rows.

use std::ops::Bound::{Excluded, Included};

use bytes::Bytes;
use purlin_rows::Rows;
use serde::{Deserialize, Serialize};

use super::{
    Header, PREFIX_BYTES, RangeCheck, Schema, State, Time,
    layout::{INDEXES, Index, indexed_row, prefix, rows_prefix},
};
use crate::{
    IndexState,
    error::Rejection,
    limits::{PAGE_BYTES, PAGE_ROWS_MAX, ROW_BYTES_MAX},
    value::{self, Object, successor},
};

/// A query has at most this many ranges. Its other conditions are filters.
const RANGES_MAX: usize = 64;

/// The encoded values from the first bytes, and before the second.
pub(crate) type Interval = (Vec<u8>, Vec<u8>);

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Select {
    pub(crate) table: u32,
    /// At most one for each field.
    pub(crate) conditions: Vec<Condition>,
    /// The fields by which the rows must be sorted.
    pub(crate) by: Vec<String>,
    pub(crate) is_backward: bool,
    pub(crate) limit: usize,
    /// The last key that the previous page has examined. It begins with the prefix of its index.
    pub(crate) after: Option<Bytes>,
    pub(crate) may_scan: bool,
    /// The version of the reader's type. The reader filters the rows that its type would change.
    pub(crate) version: Option<u32>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Condition {
    pub(crate) field: String,
    /// The values that match, in ascending order.
    pub(crate) intervals: Vec<Interval>,
    /// Whether each interval is one value.
    pub(crate) is_equality: bool,
    /// Whether it excludes more than single values.
    pub(crate) narrows: bool,
}

impl Condition {
    /// A missing field counts as null.
    pub(crate) fn matches(&self, json: Option<&str>) -> bool {
        let mut encoded = Vec::new();
        if value::encode(json.unwrap_or("null"), &mut encoded).is_err() {
            return !self.narrows;
        }
        self.intervals.iter().any(|(from, before)| (from..before).contains(&&encoded))
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RawPage {
    pub(crate) rows: Vec<RawRow>,
    pub(crate) next: Option<Bytes>,
    pub(crate) examined: usize,
    /// The prefix and the fields of the index that was used. There are no fields for the key.
    pub(crate) prefix: Bytes,
    pub(crate) fields: Vec<String>,
    pub(crate) revision: u64,
    pub(crate) time: Time,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RawRow {
    /// The row's key in the index that was used, and the length of the part that is the row's own key.
    pub(crate) position: Bytes,
    pub(crate) key_bytes: usize,
    pub(crate) stored: Bytes,
    /// Whether the reader must apply the conditions.
    pub(crate) is_unfiltered: bool,
}

/// One way to run a query: by the key, or by an index.
struct Plan<'a> {
    index: Option<&'a Index>,
    prefix: [u8; PREFIX_BYTES],
    ranges: Vec<Interval>,
    /// The conditions that the ranges do not ensure.
    filters: Vec<&'a Condition>,
    /// Greater for a plan that examines fewer rows. 0 for a scan.
    score: usize,
    has_order: bool,
}

impl<'a> Plan<'a> {
    fn new(select: &'a Select, schema: &'a Schema, index: Option<&'a Index>) -> Self {
        let prefix = index.map_or_else(|| rows_prefix(schema.id), |it| prefix(INDEXES, it.id));
        let own = index.map_or(&[][..], |index| &index.definition.fields);
        let order: Vec<_> = own.iter().chain(&schema.key).collect();
        let mut ranges = vec![(prefix.to_vec(), successor(&prefix))];
        let (mut filters, mut fixed, mut score) = (Vec::from_iter(&select.conditions), 0, 0);
        for field in &order {
            let is_usable = |it: &&Condition| {
                it.field == **field && it.narrows && ranges.len() * it.intervals.len() <= RANGES_MAX
            };
            let Some(condition) = filters.iter().position(is_usable).map(|at| filters.remove(at))
            else {
                break;
            };
            let within = |(start, _): &Interval| {
                let join = |bound: &Vec<u8>| [&start[..], bound].concat();
                Vec::from_iter(condition.intervals.iter().map(|(from, to)| (join(from), join(to))))
            };
            ranges = ranges.iter().flat_map(within).collect();
            score += 1;
            if !condition.is_equality {
                break;
            }
            (fixed, score) = (fixed + 1, score + 1);
        }
        let unique =
            index.map_or(Some(order.len()), |it| it.definition.is_unique.then_some(own.len()));
        score += if unique.is_some_and(|fields| fixed >= fields) { 100 } else { 0 };
        let sorts_from =
            |at: usize| order[at..].iter().copied().take(select.by.len()).eq(&select.by);
        Self { index, prefix, ranges, filters, score, has_order: (0..=fixed).any(sorts_from) }
    }

    fn is_ready(&self) -> bool {
        self.index.is_none_or(|index| index.state == IndexState::Ready)
    }
}

impl Select {
    /// Chooses the best plan, or the one whose keys begin as `pinned` does.
    fn plan<'a>(
        &'a self,
        schema: &'a Schema,
        pinned: Option<&[u8]>,
    ) -> Result<Plan<'a>, Rejection> {
        let indexes = std::iter::once(None).chain(schema.indexes.iter().map(Some));
        let mut plans: Vec<_> = indexes.map(|index| Plan::new(self, schema, index)).collect();
        plans.retain(|plan| plan.has_order);
        if plans.is_empty() {
            let (by, name) = (self.by.join(","), &schema.name);
            return Err(Rejection::Invalid(format!("no index sorts {name} by {by:.300}: add one")));
        }
        plans.retain(|plan| plan.score > 0 || self.may_scan || self.conditions.is_empty());
        if plans.is_empty() {
            return Err(self.needs_scan(schema));
        }
        plans.retain(|plan| pinned.is_none_or(|key| key.starts_with(&plan.prefix)));
        // Of equal plans, the last is the maximum. The key and older indexes are preferred.
        let best = plans.into_iter().rev().max_by_key(|plan| (plan.is_ready(), plan.score));
        match best {
            Some(plan) if plan.is_ready() => Ok(plan),
            Some(Plan { index: Some(index), .. }) => {
                Err(Rejection::IndexNotReady(index.obstacle(schema)))
            }
            _ => Err(Rejection::Invalid(
                "invalid cursor: pass the \"next\" value of the previous page of this query"
                    .to_owned(),
            )),
        }
    }

    fn needs_scan(&self, schema: &Schema) -> Rejection {
        let fields = Vec::from_iter(self.conditions.iter().map(|it| &*it.field)).join(", ");
        let indexes = schema.indexes.iter().map(|index| index.definition.name());
        let known = Vec::from_iter(std::iter::once(schema.key.join(",")).chain(indexes)).join("; ");
        let order = if self.by.is_empty() { "" } else { " in this order" };
        Rejection::NeedsScan(format!(
            "a query on {fields:.300}{order} would scan all of {}, whose key and indexes are {known}: add \
             an index, or allow a scan",
            schema.name
        ))
    }

    pub(super) fn page(&self, rows: &Rows) -> Result<RawPage, Rejection> {
        let (schema, state) = (Schema::read(rows, self.table)?, State::read(rows));
        let plan = self.plan(&schema, self.after.as_deref())?;
        let (mut found, mut examined, mut bytes) = (Vec::new(), 0, 0);
        let (mut last, mut next) = (Vec::new(), None);
        self.visit(rows, &plan, None, |position, key_bytes, stored| {
            if found.len() >= self.limit.max(1) || examined >= PAGE_ROWS_MAX || bytes >= PAGE_BYTES
            {
                next = Some(std::mem::take(&mut last).into());
                return false;
            }
            (examined, bytes) = (examined + 1, bytes + stored.len());
            position.clone_into(&mut last);
            found.extend(self.filter(&plan, stored).map(|is_unfiltered| {
                let both = Bytes::from([position, stored].concat());
                let (position, stored) =
                    (both.slice(..position.len()), both.slice(position.len()..));
                RawRow { position, key_bytes, stored, is_unfiltered }
            }));
            true
        });
        let fields = plan.index.map(|index| index.definition.fields.clone()).unwrap_or_default();
        let (prefix, State { revision, time, .. }) = (Bytes::copy_from_slice(&plan.prefix), state);
        Ok(RawPage { rows: found, next, examined, prefix, fields, revision, time })
    }

    /// Passes the position, the length of the key and the stored row to `visit`, until it returns `false`.
    fn visit(
        &self,
        rows: &Rows,
        plan: &Plan<'_>,
        through: Option<&[u8]>,
        mut visit: impl FnMut(&[u8], usize, &[u8]) -> bool,
    ) {
        let count = plan.ranges.len();
        for at in (0..count).map(|at| if self.is_backward { count - 1 - at } else { at }) {
            let (from, before) = (&plan.ranges[at].0[..], &plan.ranges[at].1[..]);
            let after = self.after.as_deref();
            let entries = if self.is_backward {
                let from = through.map_or(from, |through| through.max(from));
                rows.range_back(Included(from), Excluded(after.map_or(before, |it| it.min(before))))
            } else {
                let from = after.filter(|after| *after >= from).map_or(Included(from), Excluded);
                rows.range(
                    from,
                    through.filter(|it| *it < before).map_or(Excluded(before), Included),
                )
            };
            for (position, value) in entries {
                let continues = if plan.index.is_some() {
                    let key = indexed_row(self.table, &position, &value);
                    rows.get(&key)
                        .is_none_or(|row| visit(&position, key.len() - PREFIX_BYTES, &row))
                } else {
                    visit(&position, position.len() - PREFIX_BYTES, &value)
                };
                if !continues {
                    return;
                }
            }
        }
    }

    /// Returns `None` if the row does not match, and otherwise whether the reader must check that.
    fn filter(&self, plan: &Plan<'_>, stored: &[u8]) -> Option<bool> {
        let (header, json) = Header::split(stored);
        let mut is_unfiltered = self.version > Some(header.version);
        if is_unfiltered || plan.filters.is_empty() {
            return Some(is_unfiltered && !self.conditions.is_empty());
        }
        let row = Object::parse(json).ok()?;
        for condition in &plan.filters {
            match row.get(&condition.field).ok()? {
                None if self.version.is_some() => is_unfiltered = true,
                value if condition.matches(value) => {}
                _ => return None,
            }
        }
        Some(is_unfiltered)
    }
}

impl RangeCheck {
    pub(super) fn holds(&self, rows: &Rows, schema: &Schema) -> bool {
        let Ok(plan) = self.select.plan(schema, Some(&self.prefix)) else { return false };
        if schema.revision <= self.revision {
            return true;
        }
        let (mut count, mut examined, mut bytes, mut holds) = (0, 0, 0, true);
        self.select.visit(rows, &plan, self.through.as_deref(), |_, _, stored| {
            (examined, bytes) = (examined + 1, bytes + stored.len());
            if self.select.filter(&plan, stored).is_some() {
                count += 1;
                holds = Header::split(stored).0.revision <= self.revision;
            }
            // This bounds the work if many rows were inserted that do not match.
            holds &= examined <= 2 * PAGE_ROWS_MAX && bytes <= 2 * (PAGE_BYTES + ROW_BYTES_MAX);
            holds
        });
        holds && count == self.count
    }
}

impl Index {
    /// Says why the index is not ready.
    pub(crate) fn obstacle(&self, schema: &Schema) -> String {
        let index = format!("the index {} of {}", self.definition.name(), schema.name);
        match &self.state {
            IndexState::Waiting(why) => format!("the build of {index} waits: {why}"),
            IndexState::Failed(why) => format!("the build of {index} has failed: {why}"),
            _ => format!("{index} is being built: {} of {} rows", self.built, schema.rows),
        }
    }
}
