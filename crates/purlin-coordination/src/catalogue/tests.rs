use std::{collections::BTreeSet, time::Duration};

use purlin_consensus::node::Replica;
use purlin_core::NodeName;

use super::{Autopilot, LocalCopy, Remedy, Survey, Wanted, record::Record};

fn node(number: u64) -> NodeName {
    NodeName::parse(&format!("n{number}")).unwrap()
}

fn nodes(numbers: &[u64]) -> BTreeSet<NodeName> {
    numbers.iter().copied().map(node).collect()
}

/// The log of node `number` in a group of n1, n2 and n3, in which node `k` has log `k`.
fn voter(number: u64, last: u64) -> Replica {
    let voters = vec![(1..=3).map(|it| (node(it), it, true)).collect()];
    Replica {
        log: number,
        is_open: true,
        votes: true,
        last: Some((1, last)),
        voters,
        ..Replica::default()
    }
}

fn leader(number: u64) -> Replica {
    Replica { leads: true, ..voter(number, 9) }
}

fn blank() -> Replica {
    Replica { log: 77, is_open: true, ..Replica::default() }
}

/// A survey in which each listed node reports one replica of the group `g`.
fn survey(replicas: Vec<(u64, Replica)>) -> Survey {
    let mut survey = Survey::default();
    survey.records.insert("g".to_owned(), Record::decode("1 0 0 0 n1=1 n2=2 n3=3").unwrap());
    let reports =
        replicas.into_iter().map(|(number, it)| (node(number), [("g".to_owned(), it)].into()));
    survey.replicas.extend(reports);
    survey
}

fn needs(survey: &Survey, number: u64, stopping: &[u64]) -> Option<String> {
    survey.majorities(&nodes(&[])).iter().find_map(|it| it.needs(&node(number), &nodes(stopping)))
}

#[test]
fn format_1_is_read_and_written_unchanged() {
    let file = "1\n7 raft/catalogue/groups/g 1 ab 2 31 n1=ff n2=1 n4\n7 raft/catalogue/version \n";
    let copy = LocalCopy::parse(file);
    assert_eq!(copy.encode(), file);
    let record = &copy.groups["g"];
    assert_eq!(
        (record.position, record.voters[&node(1)], &record.learners),
        ((2, 31), 255, &nodes(&[4]))
    );
    assert_eq!(record.encode(), "1 ab 2 31 n1=ff n2=1 n4");
    assert_eq!(Record::decode("2 ab 2 31 n1=ff"), None);
    let wanted = Wanted { size: 3, step: [nodes(&[1]), nodes(&[1, 4])] };
    assert_eq!(
        (wanted.encode().as_str(), Wanted::decode("1 3 n1 n1,n4")),
        ("1 3 n1 n1,n4", Some(wanted))
    );
    let on = Autopilot { dead_after: Duration::from_secs(5), groups: ["a/b".to_owned()].into() };
    assert_eq!((on.encode().as_str(), Autopilot::decode("1 5000 a/b")), ("1 5000 a/b", Some(on)));
}

#[test]
fn a_record_of_another_history_is_ignored() {
    let entries = LocalCopy::parse("1\n7 raft/catalogue/groups/g 1 ab 0 0 n1=1\n").entries;
    assert!(LocalCopy::new(entries.clone(), &[0xab, 5]).groups.contains_key("g"));
    assert!(LocalCopy::new(entries, &[5]).groups.is_empty());
}

#[test]
fn a_copy_writes_back_only_what_a_recovery_has_lost() {
    let copy = LocalCopy::parse("1\n5 deleted x\n12 new x\n13 changed x\n14 rewritten x\n");
    let main = "1\n4 changed y\n10 raft/catalogue/recovered 1000\n1002 rewritten y\n";
    let writes = copy.missing_from(&LocalCopy::parse(main));
    let keys = Vec::from_iter(writes.iter().map(|it| (it.key.as_str(), it.if_modified)));
    assert_eq!(keys, [("changed", Some(4)), ("new", Some(0))]);
    assert_eq!(copy.missing_from(&LocalCopy::parse("1\n")), [], "main was never recovered");
}

#[test]
fn only_a_node_that_missed_a_recovery_compares_its_logs_with_the_later_records() {
    let now = LocalCopy::parse(
        "1\n10 raft/catalogue/recovered 1000\n5 raft/catalogue/groups/a 1 0 0 0 n3=7\n\
         1003 raft/catalogue/groups/b 1 0 0 0 n3=8\n",
    );
    assert_eq!(now.written_since_missed_recovery(&LocalCopy::parse("1\n")), ["b"]);
    assert_eq!(now.written_since_missed_recovery(&now), [""; 0]);
    assert_eq!(now.written_since_missed_recovery(&LocalCopy::default()), [""; 0], "a new disk");
}

#[test]
fn a_voter_may_stop_only_if_a_majority_remains() {
    let whole = survey(vec![(1, leader(1)), (2, voter(2, 9)), (3, voter(3, 9))]);
    assert_eq!(whole.majorities(&nodes(&[]))[0].tolerates(&nodes(&[])), Some(1));
    assert_eq!((needs(&whole, 1, &[]), needs(&whole, 4, &[1, 2])), (None, None));
    assert!(needs(&whole, 1, &[3]).unwrap().ends_with("the hold or the drain of n3 has ended"));
    let one_down = survey(vec![(1, leader(1)), (2, voter(2, 9))]);
    assert!(needs(&one_down, 2, &[]).unwrap().contains("1 of 3 voters and needs 2"));
    assert_eq!(needs(&one_down, 3, &[]), None);
}

#[test]
fn a_second_drain_is_refused_during_an_election_too() {
    let electing = survey(vec![(1, voter(1, 9)), (2, voter(2, 9)), (3, blank())]);
    assert!(electing.majorities(&nodes(&[]))[0].is_lost_without(&node(1), &nodes(&[2])));
}

#[test]
fn a_voter_that_misses_the_survey_is_needed_unless_a_majority_replies() {
    assert!(needs(&survey(vec![(1, voter(1, 9))]), 2, &[]).is_some());
    assert!(survey(vec![]).needs_silent(&node(2)).is_some());
    assert_eq!(survey(vec![]).needs_silent(&node(4)), None);
}

#[test]
fn a_voter_with_a_new_disk_does_not_count() {
    let wiped = survey(vec![(1, leader(1)), (2, voter(2, 9)), (3, blank())]);
    assert!(needs(&wiped, 2, &[]).unwrap().contains("bring back n3"));
}

#[test]
fn a_voter_with_a_disk_that_was_replaced_does_not_count() {
    let old =
        survey(vec![(1, leader(1)), (2, voter(2, 9)), (3, Replica { log: 77, ..voter(3, 5) })]);
    assert!(needs(&old, 2, &[]).is_some());
}

#[test]
fn a_voter_that_is_still_starting_does_not_count() {
    let mut starting = survey(vec![(1, leader(1)), (2, voter(2, 9))]);
    starting.without_method.insert(node(3));
    assert!(needs(&starting, 2, &[]).unwrap().contains("bring back n3"));
}

#[test]
fn a_voter_that_is_far_behind_does_not_count() {
    let mut leads = leader(1);
    leads.voters[0][2].2 = false;
    assert!(needs(&survey(vec![(1, leads), (2, voter(2, 9)), (3, voter(3, 1))]), 2, &[]).is_some());
}

#[test]
fn a_failed_link_between_followers_holds_only_the_leader() {
    let missing = |number, other: usize| {
        let mut replica = voter(number, 9);
        replica.voters[0][other - 1].2 = false;
        (number, replica)
    };
    let failed = survey(vec![(1, leader(1)), missing(2, 3), missing(3, 2)]);
    assert_eq!([1, 2, 3].map(|it| needs(&failed, it, &[]).is_some()), [true, false, false]);
    assert_eq!(failed.majorities(&nodes(&[]))[0].tolerates(&nodes(&[])), Some(0));
    let restarted = survey(vec![(1, leader(1)), missing(2, 3), (3, voter(3, 9))]);
    assert_eq!(needs(&restarted, 1, &[]), None);
}

#[test]
fn both_sets_of_a_joint_change_need_a_majority() {
    let mut leads = leader(1);
    leads.voters.push([1, 2, 4].map(|it| (node(it), it, true)).into());
    let changing = survey(vec![(1, leads), (2, voter(2, 9)), (3, voter(3, 9))]);
    assert!(needs(&changing, 2, &[]).unwrap().contains("bring back n4"));
    assert_eq!(needs(&changing, 3, &[]), None);
}

#[test]
fn the_voters_of_a_change_that_has_begun_need_a_majority() {
    let moving = |next: &[u64]| {
        let leads = Replica { next_voters: vec![nodes(next)], ..leader(1) };
        survey(vec![(1, leads), (2, voter(2, 9)), (3, voter(3, 9)), (4, blank()), (5, blank())])
    };
    assert!(needs(&moving(&[4]), 4, &[]).unwrap().contains("is getting the voters n4"));
    assert!(moving(&[1, 2]).majorities(&nodes(&[]))[0].is_lost_without(&node(2), &nodes(&[])));
    assert_eq!(needs(&moving(&[3, 4, 5]), 4, &[]), None);
    assert!(needs(&moving(&[3, 4, 5]), 4, &[5]).is_some());
}

#[test]
fn a_next_voter_with_a_full_disk_does_not_count() {
    let leads = Replica { next_voters: vec![nodes(&[2, 4, 5])], ..leader(1) };
    let full = Replica { votes: false, ..voter(2, 9) };
    let moving = survey(vec![(1, leads), (2, full), (3, voter(3, 9)), (4, blank()), (5, blank())]);
    assert!(needs(&moving, 4, &[]).is_some());
}

#[test]
fn a_silent_node_and_an_unopened_log_may_hide_a_group() {
    let starting = survey(vec![(1, Replica { is_open: false, ..blank() }), (2, blank())]);
    assert_eq!([1, 2, 3].map(|it| starting.may_hide(&node(it), "g")), [true, false, true]);
    assert!(!starting.may_hide(&node(1), "other"));
}

#[test]
fn a_group_without_a_majority_holds_only_the_nodes_with_a_copy() {
    let lost = survey(vec![(1, voter(1, 9)), (2, blank()), (3, blank())]);
    assert!(needs(&lost, 1, &[]).unwrap().contains("has a copy"));
    assert_eq!(needs(&lost, 2, &[]), None);
}

#[test]
fn a_group_that_can_elect_a_leader_is_not_recovered() {
    assert_eq!(survey(vec![(1, voter(1, 9)), (2, voter(2, 9))]).recovery(), []);
}

#[test]
fn a_recovery_ranks_by_epoch_then_term_then_index() {
    let outsider = |epoch, last| Replica { log: 4, epoch, last: Some(last), ..voter(4, 0) };
    let kept = |other| survey(vec![(1, voter(1, 9)), (4, other)]).recovery().remove(0);
    assert_eq!(kept(outsider(0, (1, 8))).remedy, Remedy::Copy(node(1), 9));
    assert_eq!(kept(outsider(0, (2, 5))).remedy, Remedy::Copy(node(4), 5));
    assert_eq!(kept(outsider(1, (1, 2))).remedy, Remedy::Copy(node(4), 2));
    let excluded = kept(Replica { is_excluded: true, ..outsider(0, (7, 99)) });
    assert_eq!((excluded.remedy, excluded.discarding), (Remedy::Copy(node(1), 9), nodes(&[4])));
}

#[test]
fn an_old_log_is_discarded_even_before_it_has_stopped() {
    let recovered = |it| Replica { epoch: 1, ..it };
    let logs = vec![(1, recovered(leader(1))), (2, recovered(voter(2, 9))), (4, voter(4, 20))];
    let step = survey(logs).recovery().remove(0);
    assert_eq!((step.remedy, step.discarding), (Remedy::Working(node(1)), nodes(&[4])));
}

#[test]
fn the_random_mark_of_release_0_1_2_chooses_no_copy() {
    for is_excluded in [false, true] {
        let kept = |epoch| {
            let long = Replica { epoch, recovery_mark: 1, is_excluded, ..voter(1, 9) };
            let short = Replica { epoch, recovery_mark: 2, is_excluded, ..voter(4, 5) };
            survey(vec![(1, long), (4, short)]).recovery().remove(0).remedy
        };
        assert_eq!(kept(1), Remedy::Copy(node(1), 9));
        assert_eq!(kept(1_800_000_000), Remedy::Copy(node(4), 5), "the later recovery");
    }
}

#[test]
fn a_damaged_copy_counts_as_lost_only_beside_an_intact_voter() {
    let damaged = |number| (number, Replica { is_damaged: true, ..voter(number, 9) });
    let remedy = |replicas| survey(replicas).recovery().pop().map(|it| it.remedy);
    assert_eq!(remedy(vec![damaged(1), (2, voter(2, 8))]), Some(Remedy::Copy(node(2), 8)));
    assert_eq!(remedy(vec![damaged(1), (4, voter(4, 2))]), Some(Remedy::Copy(node(1), 9)));
    let rolled_back = Replica { log: 77, ..voter(2, 2) };
    assert_eq!(remedy(vec![damaged(1), (2, rolled_back)]), Some(Remedy::Copy(node(1), 9)));
    assert_eq!(remedy(vec![damaged(1), damaged(2)]), None);
    assert_eq!(remedy(vec![damaged(1), (2, voter(2, 9)), (3, voter(3, 9))]), None);
}

#[test]
fn a_group_starts_empty_only_if_no_log_survives() {
    let remedy = |replicas| survey(replicas).recovery().remove(0).remedy;
    assert_eq!(remedy(vec![(2, blank())]), Remedy::Empty(node(2)));
    assert_eq!(remedy(Vec::new()), Remedy::Abandon);
    let unopened = Replica { log: 1, ..Replica::default() };
    assert_eq!(remedy(vec![(1, unopened), (2, blank())]), Remedy::Unopened(node(1)));
}

fn unopened(number: u64) -> (u64, Replica) {
    (number, Replica { log: number, ..Replica::default() })
}

#[test]
fn a_stop_must_leave_a_majority_of_the_logs_of_an_unopened_group() {
    assert_eq!(needs(&survey([1, 2, 3].map(unopened).into()), 2, &[]), None);
    let why = needs(&survey([2, 3].map(unopened).into()), 2, &[]).unwrap();
    assert!(why.ends_with("start n1, and let your program open or end the group"), "{why}");
}

#[test]
fn an_unopened_log_is_needed_also_after_another_node_has_opened_its_group() {
    for opened in [blank(), voter(1, 9)] {
        let survey = survey(vec![(1, opened), unopened(2), unopened(3)]);
        assert!(needs(&survey, 2, &[]).unwrap().contains("n2 has a copy"));
    }
}

#[test]
fn a_node_is_needed_before_it_has_opened_the_only_copy_of_a_shard() {
    for (group, is_needed) in [("purlin.shard.x", true), ("purlin.work", false)] {
        let mut survey = Survey::default();
        survey.records.insert(group.to_owned(), Record::decode("1 0 0 0 n4=4").unwrap());
        survey.replicas.insert(node(4), [(group.to_owned(), unopened(4).1)].into());
        assert_eq!(needs(&survey, 4, &[]).is_some(), is_needed, "{group}");
    }
}

#[test]
fn an_unopened_log_that_was_repaired_does_not_count_for_a_stop() {
    let repaired = (1, Replica { is_damaged: true, ..unopened(1).1 });
    assert!(needs(&survey(vec![repaired, unopened(2), unopened(3)]), 2, &[]).is_some());
}

#[test]
fn an_unreadable_log_counts_as_lost_unless_it_is_the_only_copy() {
    let unreadable = || (1, Replica { is_damaged: true, ..Replica::default() });
    let remedy = |other| survey(vec![unreadable(), (2, other)]).recovery().remove(0).remedy;
    assert_eq!(
        [voter(2, 9), blank()].map(remedy),
        [Remedy::Copy(node(2), 9), Remedy::Unopened(node(1))]
    );
}

#[test]
fn a_recovery_waits_for_the_unopened_copy_of_a_learner() {
    let mut survey = survey(vec![unopened(4)]);
    survey.records.insert("g".to_owned(), Record::decode("1 0 0 0 n1=1 n2=2 n3=3 n4").unwrap());
    assert_eq!(survey.recovery()[0].remedy, Remedy::Unopened(node(4)));
}

#[test]
fn a_recorded_group_whose_first_voter_was_lost_before_it_formed_starts_empty() {
    let founder = |log| (log, Replica { log, founders: nodes(&[1, 2, 3]), ..blank() });
    let remedy = |logs: [u64; 2]| Some(survey(logs.map(founder).into()).recovery().pop()?.remedy);
    assert_eq!(remedy([2, 3]), Some(Remedy::Empty(node(2))));
    assert_eq!(remedy([1, 2]), None);
}
