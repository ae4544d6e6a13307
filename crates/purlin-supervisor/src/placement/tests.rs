use proptest::{
    prelude::{
        Just, ProptestConfig, any, prop_assert, prop_assert_eq, prop_assert_ne, prop_oneof,
        proptest,
    },
    strategy::Strategy as _,
};

use super::*;

fn node(name: &str) -> NodeId {
    format!("{name}@1").parse().unwrap()
}

fn nodes(count: usize) -> Vec<Candidate> {
    (1..=count).map(|n| Candidate::new(node(&format!("n{n}")))).collect()
}

fn zoned(zones: &[&str]) -> Vec<Candidate> {
    let mut nodes = nodes(zones.len());
    for (node, zone) in nodes.iter_mut().zip(zones) {
        node.zone = Some((*zone).to_owned());
    }
    nodes
}

fn placer(strategy: Strategy, candidates: Vec<Candidate>) -> Placer {
    let mut placer = Placer::new(strategy);
    placer.set_candidates(candidates).unwrap();
    placer
}

fn ring(load_bound_percent: u32) -> Strategy {
    Strategy::Ring { load_bound_percent }
}

fn apart(tag: &str) -> Constraints {
    Constraints { apart: Some(tag.to_owned()), ..Constraints::default() }
}

fn role(role: &str) -> Constraints {
    Constraints { roles: BTreeSet::from([role.to_owned()]), ..Constraints::default() }
}

/// Children as a supervisor would keep them.
#[derive(Clone, Default)]
struct Children(BTreeMap<String, (Constraints, NodeId, bool)>);

impl Children {
    /// Places `count` children with `constraints`, one by one.
    fn start(
        &mut self,
        placer: &mut Placer,
        prefix: &str,
        count: usize,
        constraints: &Constraints,
    ) {
        for n in 0..count {
            let id = format!("{prefix}-{n}");
            let node = placer.place(&id, constraints, |other| self.where_is(other)).unwrap();
            placer.add(&node, constraints);
            self.0.insert(id, (constraints.clone(), node, false));
        }
    }

    fn where_is(&self, id: &str) -> Option<NodeId> {
        self.0.get(id).map(|(_, node, _)| node.clone())
    }

    fn moves(&self, placer: &Placer, slack_percent: u32, limit: usize) -> Vec<Move> {
        let placed = self.0.iter().map(|(id, (constraints, node, stays))| PlacedChild {
            id,
            wish: constraints,
            node,
            stays: *stays,
        });
        placer.moves(placed, slack_percent, limit)
    }

    fn make(&mut self, moves: &[Move]) {
        for step in moves {
            let child = self.0.get_mut(&step.id).unwrap();
            assert_eq!(child.1, step.from, "{step:?}");
            child.1 = step.to.clone();
        }
    }

    fn on(&self, node: &NodeId) -> usize {
        self.0.values().filter(|(_, other, _)| other == node).count()
    }
}

#[test]
fn a_join_moves_only_the_share_of_the_new_node() {
    for strategy in [ring(25), Strategy::Rendezvous, Strategy::LeastLoaded] {
        let mut placer = placer(strategy, nodes(4));
        let mut children = Children::default();
        children.start(&mut placer, "room", 100_000, &Constraints::default());
        placer.set_candidates(nodes(5)).unwrap();

        let moves = children.moves(&placer, SLACK_PERCENT_DEFAULT, usize::MAX);

        assert!((15_000..=25_000).contains(&moves.len()), "{strategy:?} {}", moves.len());
        assert!(moves.iter().all(|step| step.why == MoveReason::Load));
        let to_new = moves.iter().filter(|step| step.to == node("n5")).count();
        assert!(to_new * 100 >= moves.len() * 95, "{strategy:?} {to_new} of {}", moves.len());
        children.make(&moves);
        let fullest = (1..=5).map(|n| children.on(&node(&format!("n{n}")))).max().unwrap();
        assert!(fullest <= 22_500, "{strategy:?} {fullest}");
        assert_eq!(children.moves(&placer, SLACK_PERCENT_DEFAULT, usize::MAX), []);
    }
}

#[test]
fn children_that_hash_to_the_new_node_move_first() {
    let mut placer = placer(ring(25), nodes(4));
    let mut children = Children::default();
    children.start(&mut placer, "room", 1_000, &Constraints::default());
    placer.set_candidates(nodes(5)).unwrap();
    for step in children.moves(&placer, 10, 50) {
        assert_eq!(
            placer.home(&step.id, &Constraints::default()),
            placer.find(&node("n5")),
            "{step:?}"
        );
    }
}

#[test]
fn losing_a_node_moves_only_its_children() {
    let mut placer = placer(ring(25), nodes(3));
    let mut children = Children::default();
    children.start(&mut placer, "room", 999, &Constraints::default());
    placer.set_candidates(nodes(2)).unwrap();
    let lost = children.on(&node("n3"));

    let moves = children.moves(&placer, 25, usize::MAX);

    assert_eq!(moves.iter().filter(|step| step.why == MoveReason::Gone).count(), lost);
    assert!(moves.iter().all(|step| step.from == node("n3")), "{moves:?}");
    children.make(&moves);
    assert!(children.on(&node("n1")) <= 625 && children.on(&node("n2")) <= 625);
}

#[test]
fn a_new_incarnation_counts_as_another_node() {
    let mut placer = placer(ring(25), nodes(1));
    let mut children = Children::default();
    children.start(&mut placer, "room", 3, &Constraints::default());
    let restarted: NodeId = "n1@2".parse().unwrap();
    placer.set_candidates(vec![nodes(1).remove(0), Candidate::new(restarted.clone())]).unwrap();

    let moves = children.moves(&placer, 10, usize::MAX);

    assert!(
        moves.iter().all(|step| step.why == MoveReason::Gone && step.to == restarted),
        "{moves:?}"
    );
    assert_eq!(moves.len(), 3);
}

#[test]
fn a_returning_node_keeps_its_child_count() {
    let mut placer = placer(Strategy::LeastLoaded, nodes(2));
    for _ in 0..2 {
        placer.add(&node("n1"), &apart("a"));
    }
    placer.set_candidates(nodes(2).split_off(1)).unwrap();
    placer.remove(&node("n1"), &apart("a"));
    placer.set_candidates(nodes(2)).unwrap();
    assert_eq!(placer.candidates().map(|(_, count)| count).collect::<Vec<_>>(), [1, 0]);
    placer.remove(&node("n1"), &apart("a"));
    placer.remove(&node("n1"), &apart("a"));
    assert!(placer.candidates().all(|(_, count)| count == 0));
}

#[test]
fn the_error_distinguishes_no_node_from_no_eligible_node() {
    let none = placer(ring(25), vec![]);
    assert_eq!(none.place("a", &Constraints::default(), |_| None), Err(Unplaceable::NoNode));
    let some = placer(ring(25), zoned(&["a", "b"]));
    let mut constraints = role("gpu");
    constraints.zone = Some("a".to_owned());
    assert_eq!(
        some.place("a", &constraints, |_| None).unwrap_err().to_string(),
        "none of the 2 nodes that accept children has role=gpu zone=a"
    );
}

#[test]
fn a_node_of_weight_zero_holds_no_children() {
    let mut nodes = nodes(2);
    nodes[0].weight = 0;
    let placer = placer(ring(25), nodes);
    assert_eq!(placer.place("a", &Constraints::default(), |_| None).unwrap(), node("n2"));
    let constraints = Constraints::default();
    let child = PlacedChild { id: "a", wish: &constraints, node: &node("n1"), stays: true };
    let moves = placer.moves([child], 10, 10);
    assert_eq!((moves.len(), moves[0].why), (1, MoveReason::Gone));
}

#[test]
fn pinned_children_do_not_unbalance_the_other_nodes() {
    let mut candidates = nodes(5);
    for candidate in &mut candidates[..2] {
        candidate.roles.insert("gpu".to_owned());
    }
    let mut placer = placer(ring(25), candidates);
    let mut children = Children::default();
    children.start(&mut placer, "gpu", 300, &role("gpu"));
    children.start(&mut placer, "web", 300, &Constraints::default());

    let moves = children.moves(&placer, 10, usize::MAX);

    let gpus = [node("n1"), node("n2")];
    assert!(moves.iter().all(|step| step.id.starts_with("web") || gpus.contains(&step.to)));
    children.make(&moves);
    // The two GPU nodes hold the 300 pinned children, and the other nodes share the rest.
    for n in ["n3", "n4", "n5"] {
        assert!((90..=110).contains(&children.on(&node(n))), "{}", children.on(&node(n)));
    }
}

#[test]
fn a_movable_child_leaves_a_node_that_violates_its_constraints() {
    let mut candidates = nodes(3);
    candidates[2].roles.insert("gpu".to_owned());
    let placer = placer(ring(25), candidates);
    let (gpu, on) = (role("gpu"), node("n1"));
    let child = |id, stays| PlacedChild { id, wish: &gpu, node: &on, stays };
    let moves = placer.moves([child("a", false), child("b", true)], 10, 10);
    assert_eq!(
        moves,
        [Move { id: "a".to_owned(), from: on.clone(), to: node("n3"), why: MoveReason::Unfit }]
    );
}

#[test]
fn a_child_follows_its_affinity_target() {
    let mut placer = placer(Strategy::LeastLoaded, nodes(4));
    let mut children = Children::default();
    children.start(&mut placer, "db", 1, &Constraints::default());
    let near = Constraints { with: Some("db-0".to_owned()), ..Constraints::default() };
    children.start(&mut placer, "cache", 5, &near);
    let home = children.where_is("db-0").unwrap();
    assert_eq!(children.on(&home), 6);
    assert_eq!(children.moves(&placer, 10, usize::MAX), [], "affinity overrides load");

    let former_candidates =
        placer.candidates().map(|(c, _)| c.node.clone()).find(|n| *n != home).unwrap();
    children.0.get_mut("db-0").unwrap().1 = former_candidates.clone();
    let moves = children.moves(&placer, 10, usize::MAX);
    assert_eq!(moves.len(), 5);
    assert!(
        moves.iter().all(|step| step.why == MoveReason::With && step.to == former_candidates),
        "{moves:?}"
    );
}

#[test]
fn children_with_mutual_affinity_do_not_swap_nodes() {
    let placer = placer(ring(25), nodes(2));
    let with = |id: &str| Constraints { with: Some(id.to_owned()), ..Constraints::default() };
    let mut children = Children::default();
    children.0.insert("a".to_owned(), (with("b"), node("n1"), false));
    children.0.insert("b".to_owned(), (with("a"), node("n2"), false));
    let moves = children.moves(&placer, 10, 10);
    assert_eq!(moves.len(), 1);
    children.make(&moves);
    assert_eq!(children.moves(&placer, 10, 10), []);
}

#[test]
fn a_burst_of_starts_is_spread_despite_unchanged_costs() {
    let mut candidates = nodes(3);
    for (candidate, cost) in candidates.iter_mut().zip([900, 500, 520]) {
        candidate.cost = Some(cost);
    }
    let mut placer = placer(Strategy::LeastLoaded, candidates.clone());
    for candidate in &candidates {
        for _ in 0..100 {
            placer.add(&candidate.node, &Constraints::default());
        }
    }
    placer.set_candidates(candidates).unwrap();
    let mut children = Children::default();
    children.start(&mut placer, "job", 100, &Constraints::default());
    let taken = ["n1", "n2", "n3"].map(|n| children.on(&node(n)));
    assert_eq!(taken[0], 0, "{taken:?}");
    assert!(taken[1].abs_diff(taken[2]) <= 6, "{taken:?}");
}

#[test]
fn child_counts_are_used_while_a_cost_is_unknown() {
    let mut candidates = nodes(2);
    candidates[0].cost = Some(1_000_000);
    let mut placer = placer(Strategy::LeastLoaded, candidates);
    placer.add(&node("n2"), &Constraints::default());
    assert_eq!(placer.place("a", &Constraints::default(), |_| None).unwrap(), node("n1"));
}

#[test]
fn a_plan_ends_at_its_limit() {
    let mut placer = placer(ring(25), nodes(4));
    let mut children = Children::default();
    children.start(&mut placer, "room", 1_000, &Constraints::default());
    placer.set_candidates(nodes(5)).unwrap();
    assert_eq!(children.moves(&placer, 10, 7).len(), 7);
    assert_eq!(children.moves(&placer, 10, 0).len(), 0);
}

#[test]
fn oversized_constraints_are_refused_with_the_field_name() {
    let many = (0..33).map(|n| format!("r{n}")).collect();
    let constraints = Constraints { roles: many, ..Constraints::default() };
    assert_eq!(
        constraints.check().unwrap_err().to_string(),
        "placement constraints have 33 roles, limit 32"
    );
    let constraints = apart(&"x".repeat(256));
    assert_eq!(
        constraints.check().unwrap_err().to_string(),
        "placement constraint apart of 256 bytes exceeds limit 255"
    );
    let constraints = Constraints {
        labels: BTreeMap::from([("k".into(), "v".repeat(999))]),
        ..Constraints::default()
    };
    assert_eq!(
        constraints.check().unwrap_err().to_string(),
        "placement constraint labels of 999 bytes exceeds limit 255"
    );
    assert_eq!(role("gpu").check(), Ok(()));
}

#[test]
fn too_many_candidates_leave_the_previous_ones_in_effect() {
    let mut placer = placer(ring(25), nodes(2));
    let error = placer.set_candidates(nodes(CANDIDATES_MAX + 1)).unwrap_err();
    assert_eq!(error.to_string(), "32769 candidates exceed limit 32768");
    assert_eq!(placer.candidates().count(), 2);
}

fn strategies() -> impl proptest::strategy::Strategy<Value = Strategy> {
    prop_oneof![
        (0..100_u32).prop_map(|load_bound_percent| Strategy::Ring { load_bound_percent }),
        Just(Strategy::Rendezvous),
        Just(Strategy::LeastLoaded),
    ]
}

/// Generates up to seven nodes with random zones, weights and roles.
fn clusters() -> impl proptest::strategy::Strategy<Value = Vec<Candidate>> {
    proptest::collection::vec((0..4_usize, 1..4_u32, any::<bool>()), 1..8).prop_map(|drawn| {
        let mut candidates = nodes(drawn.len());
        for (candidate, (zone, weight, gpu)) in candidates.iter_mut().zip(drawn) {
            candidate.zone = (zone > 0).then(|| format!("z{zone}"));
            candidate.weight = weight;
            candidate.roles = gpu.then(|| "gpu".to_owned()).into_iter().collect();
        }
        candidates
    })
}

fn constraint_sets() -> impl proptest::strategy::Strategy<Value = Constraints> {
    (any::<bool>(), 0..4_usize, 0..4_usize, proptest::option::of(0..20_usize)).prop_map(
        |(gpu, zone, tag, with)| Constraints {
            roles: gpu.then(|| "gpu".to_owned()).into_iter().collect(),
            zone: (zone > 2).then(|| "z1".to_owned()),
            apart: (tag > 1).then(|| format!("t{tag}")),
            with: with.map(|n| format!("c-{n}")),
            ..Constraints::default()
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn no_node_is_given_more_than_its_bound(
        weights in proptest::collection::vec(1..6_u32, 1..9),
        percent in 0..60_u32,
        count in 1..400_usize,
    ) {
        let mut candidates = nodes(weights.len());
        for (candidate, weight) in candidates.iter_mut().zip(&weights) {
            candidate.weight = *weight;
        }
        let mut placer = placer(ring(percent), candidates.clone());
        let mut children = Children::default();
        children.start(&mut placer, "c", count, &Constraints::default());
        let all: u32 = weights.iter().sum();
        for candidate in candidates {
            let share = f64::from(candidate.weight) / f64::from(all) * count as f64;
            let bound = (share * f64::from(100 + percent) / 100.0).ceil();
            let on = children.on(&candidate.node);
            prop_assert!(on as f64 <= bound, "{on} > {bound}");
        }
    }

    #[test]
    fn the_least_loaded_strategy_keeps_loads_within_a_child(
        weights in proptest::collection::vec(1..6_u32, 1..9),
        count in 1..200_usize,
    ) {
        let mut candidates = nodes(weights.len());
        for (candidate, weight) in candidates.iter_mut().zip(&weights) {
            candidate.weight = *weight;
        }
        let mut placer = placer(Strategy::LeastLoaded, candidates.clone());
        let mut children = Children::default();
        children.start(&mut placer, "c", count, &Constraints::default());
        for a in &candidates {
            for b in &candidates {
                let (on_a, on_b) = (children.on(&a.node) as f64, children.on(&b.node) as f64);
                prop_assert!(on_a / f64::from(a.weight) <= (on_b + 1.0) / f64::from(b.weight) + 1e-9);
            }
        }
    }

    #[test]
    fn a_child_is_placed_only_where_its_constraints_hold(
        strategy in strategies(),
        before in clusters(),
        after in clusters(),
        constraint_sets in proptest::collection::vec(constraint_sets(), 0..40),
    ) {
        let mut placer = placer(strategy, before.clone());
        let mut children = Children::default();
        for (n, constraints) in constraint_sets.iter().enumerate() {
            let id = format!("c-{n}");
            match placer.place(&id, constraints, |other| children.where_is(other)) {
                Ok(node) => {
                    let chosen = before.iter().find(|c| c.node == node).unwrap();
                    prop_assert!(chosen.fits(constraints));
                    placer.add(&node, constraints);
                    children.0.insert(id, (constraints.clone(), node, false));
                }
                Err(_) => prop_assert!(!before.iter().any(|c| c.fits(constraints))),
            }
        }
        placer.set_candidates(after.clone()).unwrap();
        // More rounds than the longest possible affinity chain.
        for _ in 0..50 {
            let moves = children.moves(&placer, 10, usize::MAX);
            let ids: BTreeSet<_> = moves.iter().map(|step| &step.id).collect();
            prop_assert_eq!(ids.len(), moves.len(), "one child moves twice");
            for step in &moves {
                let constraints = &children.0[&step.id].0;
                prop_assert!(after.iter().any(|c| c.node == step.to && c.fits(constraints)), "{:?}", step);
                prop_assert_ne!(&step.to, &step.from);
            }
            children.make(&moves);
        }
        for (constraints, node, _) in children.0.values() {
            let fits = after.iter().any(|c| c.node == *node && c.fits(constraints));
            prop_assert!(fits || !after.iter().any(|c| c.fits(constraints)), "{constraints:?} left on {node}");
        }
    }

    #[test]
    fn anti_affinity_spreads_children_over_failure_domains(
        strategy in strategies(),
        candidates in clusters(),
        copies in 1..12_usize,
        others in 0..50_usize,
    ) {
        let mut placer = placer(strategy, candidates.clone());
        let mut children = Children::default();
        children.start(&mut placer, "other", others, &Constraints::default());
        children.start(&mut placer, "copy", copies, &apart("copies"));
        let mut on: BTreeMap<&NodeId, usize> = BTreeMap::new();
        let mut zones: BTreeMap<&Option<String>, usize> = BTreeMap::new();
        for (_, node, _) in children.0.values().filter(|(constraints, ..)| constraints.apart.is_some()) {
            let candidate = candidates.iter().find(|c| c.node == *node).unwrap();
            *on.entry(&candidate.node).or_default() += 1;
            *zones.entry(&candidate.zone).or_default() += 1;
        }
        let most = on.values().max().copied().unwrap_or(0);
        prop_assert_eq!(most, copies.div_ceil(candidates.len()));
        let named: BTreeSet<_> = candidates.iter().filter_map(|c| c.zone.as_ref()).collect();
        let lone = candidates.iter().filter(|c| c.zone.is_none()).count();
        // Each zone, and each node without a zone, is used once before any is used twice.
        if copies <= named.len() + lone {
            for (zone, count) in zones {
                prop_assert!(zone.is_none() || count == 1, "{zone:?} has {count}");
            }
        }
    }

    #[test]
    fn one_plan_balances_the_load_within_the_slack(
        strategy in strategies(),
        before in clusters(),
        joined in clusters(),
        count in 0..200_usize,
        slack in 0..40_u32,
    ) {
        let mut placer = placer(strategy, before.clone());
        let mut children = Children::default();
        children.start(&mut placer, "c", count, &Constraints::default());
        // Keep the existing nodes unchanged and add new ones.
        let mut after = before;
        after.extend(joined.into_iter().skip(after.len()));
        placer.set_candidates(after.clone()).unwrap();
        let load = |children: &Children| {
            let per = |c: &Candidate| children.on(&c.node) as f64 / f64::from(c.weight);
            after.iter().map(per).fold(0.0, f64::max)
        };
        let fullest = load(&children);
        let moves = children.moves(&placer, slack, usize::MAX);
        children.make(&moves);
        prop_assert!(load(&children) <= fullest);
        prop_assert_eq!(children.moves(&placer, slack, usize::MAX), []);
        for a in &after {
            for b in &after {
                let (on_a, on_b) = (children.on(&a.node) as f64, children.on(&b.node) as f64);
                let bound = (on_b + 1.0) / f64::from(b.weight) * f64::from(100 + slack) / 100.0;
                prop_assert!(on_a / f64::from(a.weight) <= bound + 1e-9, "{on_a} {on_b}");
            }
        }
    }

    #[test]
    fn the_order_in_which_nodes_are_learned_changes_nothing(
        strategy in strategies(),
        candidates in clusters(),
        ids in proptest::collection::vec("[a-z]{1,8}", 1..20),
    ) {
        let one = placer(strategy, candidates.clone());
        let other = placer(strategy, candidates.into_iter().rev().collect());
        for id in ids {
            let constraints = Constraints::default();
            prop_assert_eq!(one.place(&id, &constraints, |_| None), other.place(&id, &constraints, |_| None));
        }
    }
}
