//! Nested maps of any depth, stored flat with one register per path.

use std::ops::Bound;

use purlin_core::Dot;

use super::{Effect, assign};
use crate::{
    Replica,
    store::{DotFun, DotMap, DotStore, dots_of},
};

/// The store of a nested map. A path starts with the key in the outermost map.
pub type NestedMap<R, K, V> = DotMap<Vec<K>, DotFun<R, V>>;

/// Writes `value` at `path`, replacing the observed values at, above and below it.
pub fn put<R: Replica, K: Ord + Clone, V: Clone>(
    map: &mut NestedMap<R, K, V>,
    dot: Dot<R>,
    path: Vec<K>,
    value: V,
) -> Effect<R, NestedMap<R, K, V>> {
    let displaced = displaced_by(map, &path);
    for (other, _) in displaced.iter() {
        map.remove(other);
    }
    let mut values = map.get(&path).cloned().unwrap_or_default();
    let (register, mut replaced) = assign(&mut values, dot, value);
    map.set(path.clone(), values);
    replaced.join(&dots_of(&displaced));
    let mut written = displaced.emptied();
    written.set(path, register);
    (written, replaced)
}

/// Returns the values at and below `path`.
pub fn subtree<R: Replica, K: Ord + Clone, V: Clone>(
    map: &NestedMap<R, K, V>,
    path: &[K],
) -> NestedMap<R, K, V> {
    descendants(map, Bound::Included(path), path).collect()
}

/// Returns the values above and below `path`, which a write at `path` removes.
pub fn displaced_by<R: Replica, K: Ord + Clone, V: Clone>(
    map: &NestedMap<R, K, V>,
    path: &[K],
) -> NestedMap<R, K, V> {
    let ancestors = (1..path.len()).map(|keys| &path[..keys]);
    let above = ancestors.filter_map(|at| map.get(at).map(|values| (at.to_vec(), values.clone())));
    above.chain(descendants(map, Bound::Excluded(path), path)).collect()
}

fn descendants<K: Ord + Clone, S: Clone>(
    map: &DotMap<Vec<K>, S>,
    from: Bound<&[K]>,
    path: &[K],
) -> impl Iterator<Item = (Vec<K>, S)> {
    // Most paths have nothing below them, and one lookup costs less than a range.
    let has_any = map.first_from(path).is_some_and(|(at, _)| at.starts_with(path));
    let range = has_any.then(|| map.range(from, Bound::Unbounded)).into_iter().flatten();
    let below = range.take_while(move |(at, _)| at.starts_with(path));
    below.map(|(at, values)| (at.clone(), values.clone()))
}
