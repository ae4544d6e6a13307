//! Judges the facts of an Erlang cluster. Pure.

use std::collections::{BTreeMap, BTreeSet};

use purlin_review::Outcome;

use super::{
    Reading,
    facts::{Facts, Read},
};

const CLOCKS_APART_MS: i128 = 500;
const MAILBOX_FAILS: u64 = 100_000;
const LINES_MAX: usize = 20;

/// The evidence of one check.
#[derive(Debug, Default)]
pub(super) struct Verdict(Vec<(Outcome, String)>);

/// Returns the verdicts in the order of the catalogue.
pub(super) fn judge(Reading { nodes, silent }: &Reading) -> Vec<Verdict> {
    let silent =
        silent.iter().map(|(node, why)| (Outcome::Issues, format!("{node} was not read: {why}")));
    let mut mesh = Verdict(silent.collect());
    for node in nodes {
        let others = nodes.iter().map(|it| &*it.name).filter(|it| *it != node.name);
        let missing: Vec<_> =
            others.filter(|other| !node.listed.iter().any(|it| it == other)).collect();
        if !missing.is_empty() {
            mesh.0.push((
                Outcome::Fail,
                format!("{} is not connected to {}", node.name, missing.join(", ")),
            ));
        }
    }
    let mailboxes = check(
        nodes,
        |it| &it.mailboxes,
        |read| {
            let all = read.iter().flat_map(|(node, long)| long.iter().map(move |it| (node, it)));
            let line = |(node, (length, process)): (_, &(u64, String))| {
                let outcome =
                    if *length >= MAILBOX_FAILS { Outcome::Fail } else { Outcome::Issues };
                (outcome, format!("{process} on {node} has {length} messages"))
            };
            all.map(line).collect()
        },
    );
    let tls = check(
        nodes,
        |it| &it.has_tls,
        |read| {
            let plain = read.iter().filter(|(_, has_tls)| !**has_tls);
            plain.map(|(node, _)| (Outcome::Issues, format!("{node} uses plain text"))).collect()
        },
    );
    let (global, mnesia) =
        (check(nodes, |it| &it.global, global), check(nodes, |it| &it.mnesia, mnesia));
    vec![mesh, global, mnesia, check(nodes, |it| &it.clock, clocks), mailboxes, tls]
}

impl Verdict {
    pub(super) fn needs_confirmation(&self) -> bool {
        self.0.iter().any(|(outcome, _)| *outcome == Outcome::Fail)
    }

    /// Keeps a failure only if the earlier reading had it too. The length of a mailbox may differ.
    pub(super) fn confirmed(mut self, earlier: &Self) -> Self {
        let subject = |line: &'_ str| line.split(" has ").next().map(str::to_owned);
        let seen: BTreeSet<_> = earlier.0.iter().map(|(_, line)| subject(line)).collect();
        self.0.retain(|(outcome, line)| *outcome != Outcome::Fail || seen.contains(&subject(line)));
        self
    }

    pub(super) fn conclude(mut self) -> (Outcome, Vec<String>) {
        self.0.sort_by_key(|it| std::cmp::Reverse(it.0));
        let (outcome, more) = (
            self.0.first().map_or(Outcome::Pass, |it| it.0),
            self.0.len().saturating_sub(LINES_MAX),
        );
        let lines = self.0.into_iter().take(LINES_MAX).map(|(_, line)| line);
        (outcome, lines.chain((more > 0).then(|| format!("and {more} more"))).collect())
    }
}

/// Applies `rule` to the nodes whose `fact` was read, and names the others.
fn check<T>(
    nodes: &[Facts],
    fact: impl Fn(&Facts) -> &Read<T>,
    rule: impl Fn(&[(&str, &T)]) -> Vec<(Outcome, String)>,
) -> Verdict {
    let read: Vec<_> =
        nodes.iter().filter_map(|it| Some((&*it.name, fact(it).as_ref().ok()?))).collect();
    let unread = nodes
        .iter()
        .filter_map(|it| Some(format!("{} was not read: {}", it.name, fact(it).as_ref().err()?)));
    Verdict(rule(&read).into_iter().chain(unread.map(|line| (Outcome::Skipped, line))).collect())
}

fn global(tables: &[(&str, &BTreeMap<String, String>)]) -> Vec<(Outcome, String)> {
    let names: BTreeSet<_> = tables.iter().flat_map(|(_, table)| table.keys()).collect();
    let difference = |name: &String| {
        let mut views = BTreeMap::<_, Vec<_>>::new();
        for (node, table) in tables {
            views.entry(table.get(name).map_or("missing", String::as_str)).or_default().push(*node);
        }
        let views: Vec<_> = views
            .iter()
            .map(|(process, nodes)| format!("{process} on {}", nodes.join(", ")))
            .collect();
        (views.len() > 1).then(|| (Outcome::Fail, format!("{name} is {}", views.join("; "))))
    };
    names.into_iter().filter_map(difference).collect()
}

fn mnesia(nodes: &[(&str, &Option<[Vec<String>; 2]>)]) -> Vec<(Outcome, String)> {
    let running: BTreeMap<_, _> =
        nodes.iter().filter_map(|(node, lists)| Some((*node, lists.as_ref()?))).collect();
    let mut lines = Vec::new();
    for (node, [all, joined]) in &running {
        lines.extend(all.iter().filter(|it| !joined.contains(it)).map(|other| {
            if running.contains_key(&**other) {
                (Outcome::Fail, format!("Mnesia runs on {other}, but {node} counts it as stopped"))
            } else {
                (Outcome::Issues, format!("Mnesia on {node} does not reach its copy on {other}"))
            }
        }));
    }
    if running.is_empty() {
        vec![(Outcome::Skipped, "Mnesia does not run".to_owned())]
    } else {
        lines
    }
}

fn clocks(offsets: &[(&str, &(i128, i128))]) -> Vec<(Outcome, String)> {
    let Some((slowest, (_, at_most))) = offsets.iter().min_by_key(|(_, offset)| offset.1) else {
        return Vec::new();
    };
    let ahead = offsets.iter().map(|(node, (at_least, _))| (node, at_least - at_most));
    let line = |(node, ms)| (Outcome::Issues, format!("{node} is {ms} ms ahead of {slowest}"));
    ahead.filter(|(_, ms)| *ms > CLOCKS_APART_MS).map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_round_trip_is_no_clock_offset() {
        assert_eq!(clocks(&[("a", &(-1, 0)), ("b", &(-900, 900))]), []);
        let found = clocks(&[("a", &(-1, 0)), ("b", &(700, 702))]);
        assert_eq!(found, [(Outcome::Issues, "b is 700 ms ahead of a".to_owned())]);
    }

    #[test]
    fn a_passing_difference_is_no_failure() {
        let verdict = |lines: &[&str]| {
            Verdict(lines.iter().map(|it| (Outcome::Fail, (*it).to_owned())).collect())
        };
        let earlier = verdict(&[":a is missing on x", ":p on x has 200000 messages"]);
        let later = verdict(&[":b is missing on x", ":p on x has 300000 messages"]);
        assert_eq!(later.confirmed(&earlier).conclude().1, [":p on x has 300000 messages"]);
    }
}
