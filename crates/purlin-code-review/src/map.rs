//! Recognises the parts of a distributed system that a project uses, from `parts.txt`.

use std::{collections::BTreeMap, sync::LazyLock};

use crate::{
    Map, Part, Place,
    facts::{Expr, Kind},
};

pub(crate) const PLACES_MAX: usize = 3;

#[derive(Debug)]
struct Known {
    area: &'static str,
    name: &'static str,
    level: u8,
    partition: &'static str,
    signs: &'static str,
}

static KNOWN: LazyLock<Vec<Known>> = LazyLock::new(|| {
    let parse = |line: &'static str| {
        let [area, name, level, signs, partition] =
            line.split(" | ").collect::<Vec<_>>().try_into().ok()?;
        Some(Known { area, name, level: level.parse().ok()?, partition, signs })
    };
    include_str!("../parts.txt").lines().filter_map(parse).collect()
});

static SIGNS: LazyLock<BTreeMap<&str, usize>> = LazyLock::new(|| {
    KNOWN
        .iter()
        .enumerate()
        .flat_map(|(index, it)| it.signs.split(' ').map(move |sign| (sign, index)))
        .collect()
});

/// Returns the number of the part that `item` uses.
pub(crate) fn part_of(item: Expr<'_>) -> Option<usize> {
    let first = || item.child(0).filter(|it| it.kind() == Kind::Atom).map(Expr::name);
    let name = match item.kind() {
        Kind::Call if item.name().starts_with('.') => {
            let index = SIGNS.get(item.name()).copied();
            return index.filter(|_| {
                item.child(0).is_some_and(|it| it.name() == "node")
                    && item.facts.source.contains("purlin")
            });
        }
        Kind::Call | Kind::Use if item.name().contains('.') || item.kind() == Kind::Use => {
            item.name()
        }
        Kind::Atom if item.name().starts_with(char::is_uppercase) && !item.is_rust() => item.name(),
        Kind::Pair if item.name() == "name" => {
            return SIGNS.get(item.child(0)?.of(Kind::Tuple)?.child(0)?.name()).copied();
        }
        // A dependency in `mix.exs`.
        Kind::Tuple if item.scope().name() == "deps" => {
            return SIGNS.get(&*format!(":{}", first()?)).copied();
        }
        _ => return None,
    };
    let ends = name.match_indices('.').map(|(at, _)| at).chain([name.len()]);
    ends.rev().find_map(|end| SIGNS.get(&name[..end])).copied()
}

/// `uses` has the number of uses of each part, and its first places.
pub(crate) fn map(uses: BTreeMap<usize, (usize, Vec<Place>)>) -> Map {
    let level = uses.keys().map(|index| KNOWN[*index].level).max().unwrap_or(0);
    let part = |(index, (uses, places)): (usize, _)| {
        let Known { area, name, level, partition, .. } = KNOWN[index];
        Part { area, name, level, partition, uses, places }
    };
    Map { level, parts: uses.into_iter().map(part).collect() }
}
