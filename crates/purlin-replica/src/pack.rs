//! The compact encoding of entries on the wire and on disk.
//!
//! A dot and a timestamp take 16 bytes each, twice what a small value needs. The writes in one
//! message come from few incarnations and have similar counters and times. So each incarnation is
//! listed once, and counters and times are encoded as offsets from the lowest.

use purlin_core::{Dot, HlcTimestamp, WallTime, hlc::NodeTag};
use purlin_crdt::{DotStore, Dots};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};

use crate::{
    cell::{Cell, Parts, StampedValue},
    slot::Slot,
    store::{Entries, Update},
};

const INVALID_COUNTER: &str = "dot counter is outside 1 to 2^64 - 1";

/// The most dots that one update may replace or remove.
const REMOVED_MAX: u64 = 1 << 24;

#[derive(Serialize, Deserialize)]
struct Packed<'a> {
    /// Each incarnation with its lowest counter in this message.
    #[serde(rename = "lives")]
    incarnations: Vec<([u8; 8], u64)>,
    /// The lowest timestamp in this message.
    time: u64,
    #[serde(borrow)]
    entries: Vec<(Raw<'a>, PackedCell<'a>)>,
    /// The replaced or removed dots, as runs: the first dot and the number of dots that follow it.
    #[serde(rename = "gone")]
    removed: Vec<(PackedDot, u64)>,
}

/// An index into `incarnations` and an offset from that incarnation's lowest counter.
type PackedDot = (u32, u64);

#[derive(Serialize, Deserialize)]
enum PackedCell<'a> {
    Nothing,
    /// A single register write whose timestamp and dot have the same incarnation.
    One(PackedDot, #[serde(borrow)] PackedValue<'a>),
    Parts(Box<Parts>),
}

#[derive(Serialize, Deserialize)]
struct PackedValue<'a> {
    /// The offset from the lowest timestamp.
    after: u64,
    expires: Option<WallTime>,
    #[serde(borrow)]
    value: Raw<'a>,
}

/// Bytes borrowed from the message.
struct Raw<'a>(&'a [u8]);

impl Serialize for Raw<'_> {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        output.serialize_bytes(self.0)
    }
}

impl<'de: 'a, 'a> Deserialize<'de> for Raw<'a> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        <&'de [u8]>::deserialize(input).map(Raw)
    }
}

fn time_of(at: HlcTimestamp) -> u64 {
    u64::from_be_bytes(at.to_bytes()[..8].try_into().expect("the slice has 8 bytes"))
}

fn timestamp(time: u64, node: NodeTag) -> HlcTimestamp {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&time.to_be_bytes());
    bytes[8..].copy_from_slice(&node.0.to_be_bytes());
    HlcTimestamp::from_bytes(bytes)
}

/// The incarnation table of a message that is being encoded.
#[derive(Default)]
struct Incarnations(Vec<(NodeTag, u64)>);

impl Incarnations {
    fn register(&mut self, dot: &Dot<NodeTag>) {
        match self.0.iter_mut().find(|(incarnation, _)| *incarnation == dot.node) {
            Some((_, lowest)) => *lowest = dot.counter.min(*lowest),
            None => self.0.push((dot.node, dot.counter)),
        }
    }

    fn pack(&self, dot: &Dot<NodeTag>) -> PackedDot {
        let at = self.0.iter().position(|(incarnation, _)| *incarnation == dot.node);
        let at = at.expect("every dot was registered");
        (
            u32::try_from(at).expect("a message has fewer than 2^32 incarnations"),
            dot.counter - self.0[at].1,
        )
    }
}

fn pack<'a>(entries: &'a Entries, context: Option<&Dots<NodeTag>>) -> Packed<'a> {
    let mut incarnations = Incarnations::default();
    let mut time = u64::MAX;
    let mut held = Vec::new();
    for (_, cell) in entries.iter() {
        if context.is_some() {
            cell.dots(&mut |dot| held.push(*dot));
        }
        if let Some((dot, written)) = cell.as_single_write() {
            incarnations.register(&dot);
            time = time.min(time_of(written.at));
        }
    }
    held.sort_unstable();
    let all = context.into_iter().flat_map(Dots::iter);
    let removed: Dots<NodeTag> = all.filter(|dot| held.binary_search(dot).is_err()).collect();
    for (&node, counter, _) in removed.spans() {
        incarnations.register(&Dot { node, counter });
    }
    let spans = removed
        .spans()
        .map(|(&node, counter, last)| (incarnations.pack(&Dot { node, counter }), last - counter));
    let removed = spans.collect();
    let cell = |cell: &'a Cell| match (cell.as_single_write(), cell.parts()) {
        (Some((dot, written)), _) => {
            let (after, value) = (time_of(written.at) - time, Raw(&written.value));
            let expires = written.expires;
            PackedCell::One(incarnations.pack(&dot), PackedValue { after, expires, value })
        }
        (None, Some(parts)) => PackedCell::Parts(Box::new(parts.clone())),
        (None, None) => PackedCell::Nothing,
    };
    Packed {
        time,
        entries: entries.iter().map(|(slot, held)| (Raw(slot.key()), cell(held))).collect(),
        removed,
        incarnations: incarnations
            .0
            .iter()
            .map(|(incarnation, lowest)| (incarnation.0.to_be_bytes(), *lowest))
            .collect(),
    }
}

impl Packed<'_> {
    fn dot(&self, (incarnation, above): PackedDot) -> Result<Dot<NodeTag>, &'static str> {
        let at = usize::try_from(incarnation).ok().and_then(|at| self.incarnations.get(at));
        let &(incarnation, lowest) = at.ok_or("a dot refers to an unlisted incarnation")?;
        let counter = lowest.checked_add(above).filter(|&counter| counter > 0);
        let counter = counter.ok_or(INVALID_COUNTER)?;
        Ok(Dot { node: NodeTag(u64::from_be_bytes(incarnation)), counter })
    }

    fn entries(&self) -> Result<Entries, String> {
        let mut last: Option<Slot> = None;
        let mut entries = Vec::with_capacity(self.entries.len());
        for (key, cell) in &self.entries {
            let slot = Slot::of(key.0).map_err(|error| error.to_string())?;
            if last.as_ref().is_some_and(|last| *last >= slot) {
                return Err("duplicate or unsorted keys".to_owned());
            }
            last = Some(slot.clone());
            entries.push((slot, self.cell(cell)?));
        }
        Ok(entries.into_iter().collect())
    }

    fn cell(&self, cell: &PackedCell<'_>) -> Result<Cell, &'static str> {
        Ok(match cell {
            PackedCell::Nothing => Cell::default(),
            PackedCell::Parts(parts) => Cell::of((**parts).clone()),
            PackedCell::One(dot, written) => {
                let dot = self.dot(*dot)?;
                let time =
                    self.time.checked_add(written.after).ok_or("timestamp overflows 64 bits")?;
                let at = timestamp(time, dot.node);
                let value = bytes::Bytes::copy_from_slice(written.value.0);
                Cell::one(dot, StampedValue { at, expires: written.expires, value })
            }
        })
    }
}

/// Encodes entries without a causal context.
pub(crate) mod entries {
    use super::{Deserialize, Deserializer, Entries, Packed, Serialize, Serializer, pack};
    use serde::de::Error as _;

    pub(crate) fn serialize<S: Serializer>(it: &Entries, output: S) -> Result<S::Ok, S::Error> {
        pack(it, None).serialize(output)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Entries, D::Error> {
        Packed::deserialize(input)?.entries().map_err(D::Error::custom)
    }
}

pub(crate) fn serialize<S: Serializer>(it: &Update, output: S) -> Result<S::Ok, S::Error> {
    pack(it.store(), Some(it.context())).serialize(output)
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Update, D::Error> {
    let packed = Packed::deserialize(input)?;
    let entries = packed.entries().map_err(D::Error::custom)?;
    let mut context = Dots::default();
    let mut dots = 0_u64;
    for &(dot, more) in &packed.removed {
        let first = packed.dot(dot).map_err(D::Error::custom)?;
        let last =
            first.counter.checked_add(more).ok_or_else(|| D::Error::custom(INVALID_COUNTER))?;
        // A few bytes can encode any number of dots. The limit protects code that iterates over
        // them.
        dots = dots.saturating_add(more);
        if dots > REMOVED_MAX {
            return Err(D::Error::custom(format!("{dots} dots exceed limit {REMOVED_MAX}")));
        }
        context.insert_span(first.node, first.counter, last);
    }
    entries.dots(&mut |dot| context.insert(*dot));
    Ok(Update::new(entries, context))
}
