//! The encoding of a text on the wire and on disk.

use std::sync::OnceLock;

use purlin_core::Dot;
use serde::{Deserialize, Serialize, ser::SerializeSeq as _};

use super::{
    TextStore,
    bunch::{Bunch, Run, RunKey, window_of},
};
use crate::{context::WINDOW, tree::TreeMap};

/// The highest window whose dot counters fit in 64 bits.
const WINDOW_MAX: u64 = u64::MAX / WINDOW;

impl<R: Ord + Serialize> Serialize for TextStore<R> {
    fn serialize<S: serde::Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        (Pairs(&self.bunches), Pairs(&self.runs)).serialize(output)
    }
}

/// Serialises a map as a sequence of pairs, so that keys may have any type.
struct Pairs<'a, K, V>(&'a TreeMap<K, V>);

impl<K: Ord + Serialize, V: Serialize> Serialize for Pairs<'_, K, V> {
    fn serialize<S: serde::Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        let mut pairs = output.serialize_seq(Some(self.0.len()))?;
        self.0.iter().try_for_each(|pair| pairs.serialize_element(&pair))?;
        pairs.end()
    }
}

impl<'de, R: Ord + Clone + Deserialize<'de>> Deserialize<'de> for TextStore<R> {
    /// Rejects unsorted, duplicate or inconsistent entries, so that equal texts have one
    /// representation.
    fn deserialize<D: serde::Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        type Raw<R> = (Vec<(Dot<R>, Bunch<R>)>, Vec<(RunKey<R>, Run)>);
        let (bunches, runs) = Raw::<R>::deserialize(input)?;
        let bad = |what: &str| Err(serde::de::Error::custom(what));
        if !bunches.is_sorted_by(|a, b| a.0 < b.0) || !runs.is_sorted_by(|a, b| a.0 < b.0) {
            return bad("duplicate or unsorted runs in a text");
        }
        if runs.iter().any(|((_, window), run)| *window > WINDOW_MAX || !run.is_well_formed()) {
            return bad("a text run has different numbers of characters and dots");
        }
        let mut windows: Vec<_> = runs.iter().map(|(key, _)| (window_of(key), ())).collect();
        windows.sort_unstable();
        let children = bunches.iter().filter_map(|(dot, bunch)| Some((bunch.child_key(dot)?, ())));
        let mut children: Vec<_> = children.collect();
        children.sort_unstable();
        Ok(Self {
            children: TreeMap::from_sorted(children),
            bunches: TreeMap::from_sorted(bunches),
            runs: TreeMap::from_sorted(runs),
            windows: TreeMap::from_sorted(windows),
            order: OnceLock::new(),
        })
    }
}

impl Serialize for Run {
    fn serialize<S: serde::Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        (self.mask, &*self.chars).serialize(output)
    }
}

impl<'de> Deserialize<'de> for Run {
    fn deserialize<D: serde::Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let (mask, chars) = <(u64, String)>::deserialize(input)?;
        Ok(Self { mask, chars: chars.into() })
    }
}
