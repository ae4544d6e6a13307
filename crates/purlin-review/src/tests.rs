//! Tests the cases that are impractical on a cluster. The simulator's tests produce real faults.

use purlin_core::WallTime;
use serde_json::{Value, json};

use crate::{
    Outcome::{Fail, Issues, Pass, Skipped},
    text::DAY_MS,
    *,
};

/// Returns the time `days` after 2027-01-01.
fn day(days: u64) -> WallTime {
    WallTime::from_millis(parse_date("2027-01-01").unwrap().as_millis() + days * DAY_MS)
}

/// Builds members n1, n2 and so on, which send the JSON that `reply` returns for their number.
fn cluster(size: u64, reply: impl Fn(u64) -> Value) -> ClusterFacts {
    let member = |number| MemberFacts {
        name: format!("n{number}"),
        ip: "10.0.0.1".into(),
        reply: Reply::decode(reply(number).to_string().as_bytes()),
        ..MemberFacts::default()
    };
    let (members, records) = ((1..=size).map(member).collect(), Some(Records::default()));
    ClusterFacts { cluster: "shop".into(), node: "n1".into(), at: day(0), members, records }
}

fn voters(count: u64) -> Value {
    let voters: Vec<_> = (1..=count).map(|number| format!("n{number}")).collect();
    json!({"groups": [{"name": "main", "voters": voters, "leader": "n1", "committed": count}]})
}

fn finding(facts: &ClusterFacts, id: &str) -> Finding {
    review(facts).finding(id).unwrap().clone()
}

/// Returns facts in which every amount is `n`, every limit is `of`, and every name is `name`.
fn uniform(n: u64, of: u64, name: &str) -> Value {
    let (usage, pairs) = (json!({"name": name, "used": n, "of": of}), json!([[name, n]]));
    let group = json!({"name": name, "voters": ["n1", "n1", name], "leader": name, "committed": n,
        "lags": pairs, "halted": [name, n], "stopped": name});
    let settings = json!([
        ["limits.credit_bytes", n.to_string()],
        ["raft.voters", "['n1']"],
        ["raft.timing", name],
        ["replica.interest", name]
    ]);
    let timeouts = json!({"election_min_ms": of, "election_max_ms": n, "singleton_lease_ms": of,
        "probe_interval_ms": of});
    json!({"version": name, "wall": n, "uptime_ms": n, "settings": settings, "timeouts": timeouts,
        "round_trips_us": pairs, "connections": n, "rejected": n, "expired_calls": usage,
        "certificate_expires": n, "disk": usage, "memory": usage, "mailboxes": [usage],
        "busiest_process": usage, "retries": [usage], "groups": [group],
        "verdicts": [{"id": "SLOW-001", "node": name, "text": name, "for_ms": n}]})
}

#[test]
fn exactly_the_measured_checks_have_a_rule() {
    assert_eq!(Check::all().len(), include_str!("../checks.txt").matches("\ncheck:").count());
    let mut rules: Vec<_> = rules::MEASURED.concat().iter().map(|rule| rule.0).collect();
    let mut checks: Vec<_> =
        Check::all().iter().filter(|it| !it.is_asked()).map(|it| it.id).collect();
    rules.sort_unstable();
    checks.sort_unstable();
    assert_eq!(rules, checks);
}

#[test]
fn the_checks_cover_twenty_checklist_items_and_every_failure_mode() {
    assert_eq!(Check::checklist().len(), 20);
    let topics = [Check::checklist(), Check::failure_modes()].concat();
    let topics: std::collections::BTreeSet<_> = topics.iter().map(|topic| topic.0).collect();
    assert_eq!(topics, Check::all().iter().flat_map(|check| check.covers.clone()).collect());
}

#[test]
fn a_mistyped_id_is_found_or_gets_the_nearest_match() {
    assert_eq!(Check::find(" quorum_2").unwrap().id, "QUORUM-002");
    assert!(Check::find("QUOURM-003").unwrap_err().0.contains("did you mean QUORUM-003?"));
}

#[test]
fn without_facts_only_the_checks_of_the_member_list_pass() {
    let report = review(&cluster(3, |_| json!({"field_of_a_later_release": 1})));
    let passed = report.findings.iter().filter(|it| it.outcome == Pass).map(|it| &*it.id);
    assert_eq!(passed.collect::<Vec<_>>(), ["MEMBER-001", "MEMBER-002", "MESH-001", "MESH-003"]);
    assert_eq!(report.finding("DISK-001").unwrap().evidence, ["not measured on n1, n2, n3"]);
}

#[test]
fn a_missing_member_prevents_a_pass_but_not_a_finding() {
    for (is_durable, expected) in [(true, Skipped), (false, Issues)] {
        let mut facts = cluster(3, |_| json!({"is_durable": is_durable}));
        facts.members[2].reply = Reply::Down;
        assert_eq!(finding(&facts, "DATA-001").outcome, expected);
    }
}

#[test]
fn voters_of_an_older_release_cause_no_failure() {
    let mut facts = cluster(3, |_| voters(3));
    facts.members[..2].iter_mut().for_each(|member| member.reply = Reply::Unsupported);
    assert_eq!(review(&facts).findings[0].outcome, Issues);
}

#[test]
fn the_quorum_check_passes_only_if_a_majority_acknowledges_a_leader() {
    let outcome = |reply: &dyn Fn(u64) -> Value| finding(&cluster(3, reply), "QUORUM-001").outcome;
    let blank = || json!({"groups": [{"name": "main"}]});
    let deposed = || json!({"groups": [{"name": "main", "voters": ["n1", "n2", "n3"]}]});
    assert_eq!(outcome(&|_| voters(3)), Pass);
    assert_eq!(outcome(&|n| if n == 3 { blank() } else { voters(3) }), Pass);
    assert_eq!(outcome(&|n| if n == 3 { voters(3) } else { blank() }), Fail);
    assert_eq!(outcome(&|_| blank()), Fail);
    assert_eq!(outcome(&|n| if n == 1 { deposed() } else { voters(3) }), Skipped);
}

#[test]
fn a_voter_that_has_left_is_an_issue_while_one_is_spare() {
    let outcome = |members| finding(&cluster(members, |_| voters(5)), "QUORUM-002").outcome;
    assert_eq!([5, 4, 3].map(outcome), [Pass, Issues, Fail]);
}

#[test]
fn a_stale_list_of_voters_is_ignored() {
    let facts = cluster(5, |number| voters(if number == 3 { 5 } else { 4 }));
    assert_eq!(finding(&facts, "QUORUM-003").outcome, Pass);
}

#[test]
fn the_order_of_configured_voters_is_not_a_difference() {
    let lists = |n| if n == 1 { "['a', 'b']" } else { "['b', 'a']" };
    let facts = cluster(2, |n| json!({"settings": [["raft.voters", lists(n)]]}));
    assert_eq!(finding(&facts, "CONFIG-001").outcome, Pass);
}

#[test]
fn a_node_that_lacks_a_revocation_fails() {
    let outcome = |of_n2: u64| {
        let facts = cluster(3, |n| json!({"revocations": if n == 2 { of_n2 } else { 2 }}));
        finding(&facts, "CERT-003").outcome
    };
    assert_eq!([outcome(1), outcome(2)], [Fail, Pass]);
}

#[test]
fn a_slow_reply_is_not_a_clock_offset() {
    let mut facts = cluster(2, |number| json!({"wall": number * 900}));
    assert_eq!(finding(&facts, "CLOCK-002").evidence, ["n2 is at least 900 ms ahead of n1"]);
    facts.members[1].reply_ms = 901;
    assert_eq!(finding(&facts, "CLOCK-002").outcome, Pass);
}

#[test]
fn falling_headroom_is_an_issue_before_it_is_a_failure() {
    let outcome = |mib: u64| {
        finding(&cluster(1, |_| uniform(mib << 20, 1_000 << 20, "cgroup")), "MEMORY-001").outcome
    };
    assert_eq!([849, 850, 990].map(outcome), [Pass, Issues, Fail]);
}

#[test]
fn each_problem_of_the_event_store_has_its_outcome() {
    for (events, id, expected) in [
        (json!({"errors": ["no leader"]}), "EVENTS-001", Fail),
        (json!({"errors": ["no leader"]}), "EVENTS-002", Skipped),
        (json!({"lag_ms": [["default/mail", 59_999]]}), "EVENTS-002", Pass),
        (json!({"lag_ms": [["default/mail", 60_000]]}), "EVENTS-002", Issues),
        (json!({"lag_ms": [["default/mail", 3_600_000]]}), "EVENTS-002", Fail),
        (json!({"dead_letters": [["default/mail", 1]]}), "EVENTS-003", Issues),
    ] {
        let facts = cluster(2, |_| json!({"events": events}));
        assert_eq!(finding(&facts, id).outcome, expected, "{events}");
    }
}

#[test]
fn each_problem_of_tables_has_its_outcome() {
    for (tables, id, expected) in [
        (json!({"errors": ["no leader"]}), "TABLES-001", Fail),
        (json!({"errors": ["no leader"]}), "TABLES-002", Skipped),
        (json!({"stopped_indexes": ["email of users"]}), "TABLES-002", Fail),
        (json!({"is_local": true}), "TABLES-003", Issues),
        (json!({}), "TABLES-003", Pass),
    ] {
        let facts = cluster(2, |_| json!({"tables": tables}));
        assert_eq!(finding(&facts, id).outcome, expected, "{tables}");
    }
}

#[test]
fn each_problem_of_cells_has_its_outcome() {
    let facts = cluster(2, |_| json!({"cells": {"voters": ["europe has 2 of 3 voters"]}}));
    assert_eq!(finding(&facts, "CELL-001").outcome, Fail);
    assert_eq!(finding(&facts, "CELL-003").outcome, Pass);
    assert_eq!(finding(&cluster(2, |_| json!({})), "CELL-001").outcome, Skipped);
}

#[test]
fn each_problem_of_pipelines_has_its_outcome() {
    for (pipelines, id, expected) in [
        (json!({"faults": ["billing has halted"]}), "PIPE-001", Fail),
        (json!({"faults": ["billing has halted"]}), "PIPE-002", Pass),
        (json!({"holes": ["billing has missed 7 to 9"]}), "PIPE-002", Fail),
        (json!({"dead_letters": ["billing has 2"]}), "PIPE-003", Issues),
        (json!(null), "PIPE-003", Skipped),
    ] {
        let facts = cluster(2, |_| json!({"pipelines": pipelines}));
        assert_eq!(finding(&facts, id).outcome, expected, "{pipelines}");
    }
}

#[test]
fn each_problem_of_the_job_store_has_its_outcome() {
    for (work, id, expected) in [
        (json!({"error": "no leader"}), "JOBS-001", Fail),
        (json!({"outbox": "no node reads it"}), "JOBS-001", Fail),
        (json!({"error": "no leader"}), "JOBS-002", Skipped),
        (json!({"violations": ["job 7 has no timer"]}), "JOBS-002", Fail),
        (json!({"parked": [["order", 1]]}), "JOBS-004", Issues),
        (json!({"paused_ms": [["mail", DAY_MS - 1]]}), "JOBS-005", Pass),
        (json!({"paused_ms": [["mail", DAY_MS]]}), "JOBS-005", Issues),
        (json!({"paused_ms": [["mail", 7 * DAY_MS]]}), "JOBS-005", Fail),
        (json!({"long_journals": [7]}), "JOBS-006", Issues),
        (json!({"is_local": true}), "JOBS-007", Issues),
    ] {
        assert_eq!(finding(&cluster(2, |_| json!({"work": work})), id).outcome, expected, "{work}");
    }
}

#[test]
fn absurd_numbers_do_not_panic() {
    for n in [0, 1, u64::MAX] {
        for of in [0, 1, u64::MAX] {
            let report = review(&cluster(3, |number| uniform(n / number, of, "")));
            assert_eq!(report.unanswered, []);
            assert_eq!(Report::from_json(report.to_json().as_bytes()), Ok(report));
        }
    }
}

#[test]
fn evidence_is_bounded_at_200_nodes() {
    let report = review(&cluster(200, |n| uniform(n << 20, 1, &n.to_string().repeat(200))));
    for Finding { id, evidence, .. } in &report.findings {
        assert!(evidence.len() <= 10 && evidence.iter().all(|line| line.len() < 410), "{id}");
    }
    assert_eq!(report.finding("MESH-002").unwrap().evidence[9], "and 191 more");
}

#[test]
fn a_large_full_mesh_is_reported_with_its_cause() {
    let node = |is_overlay: bool, max: &str| json!({"is_overlay": is_overlay, "settings": [["cluster.mesh_members_max", max]]});
    let with_n1 = |size, n1: Value, others: Value| {
        let facts = cluster(size, |n| if n == 1 { n1.clone() } else { others.clone() });
        finding(&facts, "MESH-001").evidence.concat()
    };
    let mesh = || node(false, "50");
    assert_eq!(with_n1(60, node(true, "50"), node(true, "50")), "");
    assert_eq!(with_n1(50, json!({}), mesh()), "");
    assert_eq!(
        with_n1(60, json!({}), mesh()),
        "60 members form 1770 pairs: the release on n1 has no overlay"
    );
    assert!(with_n1(9, json!({}), node(false, "8")).ends_with("n1 has no overlay"));
    assert!(with_n1(60, node(false, "99"), mesh()).ends_with("mesh_members_max is 99 on n1"));
    assert!(with_n1(60, mesh(), mesh()).ends_with("too full to announce the overlay"));
}

#[test]
fn on_the_overlay_only_the_backlogs_to_neighbours_count() {
    let outcome = |is_overlay: bool| {
        let node = json!({"is_overlay": is_overlay, "neighbours": 8, "connections": 1_000,
            "memory": {"name": "machine", "used": 0, "of": 1 << 30},
            "settings": [["limits.credit_bytes", "8388608"]]});
        finding(&cluster(3, |_| node.clone()), "MESH-002").outcome
    };
    assert_eq!((outcome(true), outcome(false)), (Pass, Issues));
}

#[test]
fn polls_of_many_members_are_an_issue_on_the_overlay() {
    let outcome = |is_overlay: bool, caches: u64, rates: u64| {
        let facts = cluster(60, |n| {
            json!({"is_overlay": is_overlay, "has_near_cache": n <= caches,
                "has_cluster_rate": n <= rates})
        });
        finding(&facts, "MESH-003").outcome
    };
    assert_eq!((outcome(false, 60, 60), outcome(true, 0, 50)), (Pass, Pass));
    assert_eq!((outcome(true, 1, 0), outcome(true, 0, 51)), (Issues, Issues));
}

#[test]
fn the_default_peer_limit_of_an_older_release_is_no_difference() {
    let outcome = |is_overlay: Option<bool>, value: &str| {
        let facts = cluster(3, |n| match n {
            1 => json!({"is_overlay": is_overlay, "settings": [["limits.peers_max", value]]}),
            _ => json!({"is_overlay": false, "settings": [["limits.peers_max", "4096"]]}),
        });
        finding(&facts, "CONFIG-002").outcome
    };
    assert_eq!(outcome(None, "1024"), Pass);
    assert_eq!((outcome(None, "9"), outcome(Some(false), "1024")), (Issues, Issues));
}

#[test]
fn text_from_a_member_stays_text_in_every_format() {
    let report = review(&cluster(1, |_| uniform(9, 9, "<b>\u{1b}\n[x](y) `a` {group}'; ls")));
    let fix = &report.finding("RAFT-002").unwrap().fix;
    assert!(fix.contains(r"`purlin raft resume '<b>  [x](y) ?a? {group}'\''; ls'`"), "{fix}");
    let junit = report.to_junit(&|_| true);
    assert!(junit.contains("&lt;b&gt;") && !junit.contains("<b>") && !junit.contains('\u{1b}'));
    let prose: String = report.to_markdown().replace("\\`", "").split('`').step_by(2).collect();
    assert!(prose.contains(r"\<b\>  \[x\]") && !prose.contains("<b>"));
    assert!(!report.to_sarif().contains("[x]"));
}

#[test]
fn a_loss_is_survived_only_with_a_majority_after_present_failures() {
    let mut facts = cluster(6, |_| voters(5));
    assert_eq!(review(&facts).topology.survives(&["n1", "n2", "n6"]), Ok(()));
    facts.members[4].reply = Reply::Down;
    let topology = review(&facts).topology;
    assert_eq!(topology.survives(&["n1", "n5"]), Ok(()));
    assert_eq!(
        topology.survives(&["n1", "n2"]).unwrap_err().to_string(),
        "QUORUM-001: group main would keep 2 of 5 voters, and a majority is 3 (already unavailable: n5)"
    );
}

#[test]
fn the_loss_of_the_last_replica_is_not_survived() {
    let facts = cluster(3, |n| json!({"replicas": [{"name": "crdt", "keys": n - 1}]}));
    let topology = review(&facts).topology;
    assert_eq!(topology.survives(&["n1", "n2"]), Ok(()));
    assert_eq!(topology.survives(&["n2", "n3"]).unwrap_err().id, "DATA-004");
}

#[test]
fn only_a_current_yes_passes_an_asked_check() {
    for (yes, today, expected) in [(true, 29, Pass), (true, 30, Issues), (false, 1, Issues)] {
        let mut facts = ClusterFacts { at: day(today), ..cluster(1, |_| json!({})) };
        let answer = OperatorAnswer::new("ops-1", yes, "", "ada", day(0), Some(30)).unwrap();
        facts.records.as_mut().unwrap().answers.push(answer);
        assert_eq!(finding(&facts, "OPS-001").outcome, expected);
    }
}

#[test]
fn an_answer_cannot_contradict_a_measurement() {
    let refused = OperatorAnswer::new("QUORUM-001", true, "", "ada", day(0), None).unwrap_err();
    assert!(refused.0.contains("is measured"));
}

#[test]
fn a_flapping_check_does_not_displace_last_week_from_the_history() {
    let mut facts = ClusterFacts { at: day(200), ..cluster(1, |_| json!({})) };
    let history = &mut facts.records.as_mut().unwrap().history;
    for step in 0..700 {
        let outcomes = vec![("MESH-001".to_owned(), if step % 2 == 0 { Issues } else { Fail })];
        let snapshot = Snapshot { at: day(step.min(200)), outcomes };
        assert!(snapshot.clone().append_to(history) && !snapshot.append_to(history));
    }
    assert_eq!(history.len(), HISTORY_MAX);
    let report = review(&facts);
    assert_eq!(report.compared_with, Some(day(193)));
    assert!(report.changes.contains(&Change { id: "MESH-001".into(), from: Fail, to: Pass }));
}

fn with_accepted(id: &str, expires: &str) -> Report {
    let mut report = review(&cluster(3, |_| voters(3)));
    let file = format!("[[accept]]\nid = '{id}'\nReason = 'a laptop'\nexpires = {expires}");
    AcceptedRisks::parse(&file).unwrap().apply(&mut report);
    report
}

#[test]
fn a_risk_is_accepted_through_its_last_day() {
    assert!(!with_accepted("zone_004", "2027-01-01").finding("ZONE-004").unwrap().is_problem());
    let expired = with_accepted("ZONE-004", "'2026-12-31'");
    assert!(expired.finding("ZONE-004").unwrap().is_problem());
    assert_eq!(expired.warnings, ["the accepted risk ZONE-004 expired on 2026-12-31: a laptop"]);
}

#[test]
fn an_unused_accepted_risk_is_reported() {
    assert!(with_accepted("QUORUM-001", "2028-01-01").warnings[0].contains("the check passes"));
}

#[test]
fn an_accepted_risk_is_a_notification_in_sarif_and_skipped_in_junit() {
    let report = with_accepted("ZONE-004", "2028-01-01");
    let sarif: Value = serde_json::from_str(&report.to_sarif()).unwrap();
    let results = sarif["runs"][0]["results"].as_array().unwrap();
    assert!(results.iter().all(|it| it["ruleId"] != json!("ZONE-004")));
    assert_eq!(results.len(), report.problems().count());
    assert!(sarif["runs"][0]["invocations"].to_string().contains("accepted: a laptop"));
    let junit = report.to_junit(&|_| true);
    assert!(junit.lines().any(|line| line.contains("ZONE-004") && line.contains("<skipped")));
    assert_eq!(junit.matches("<failure").count(), report.problems().count());
}

#[test]
fn an_invalid_risk_is_refused_with_its_line_and_cause() {
    let valid = "[[accept]]\nid = 'ZONE-001'\nreason = 'x'\nexpires = '2027-02-28'\n";
    for (old, new, expected) in [
        ("reason", "raeson", "did you mean reason?"),
        ("ZONE", "ZOEN", "did you mean ZONE-001?"),
        ("'x'", "' '", "needs a value for reason"),
        ("28", "30", "must be a date"),
        ("accept", "risk", "[[accept]]"),
        ("'x'", "'y'", "listed twice"),
    ] {
        let error =
            AcceptedRisks::parse(&(valid.to_owned() + &valid.replace(old, new))).unwrap_err().0;
        assert!(error.starts_with("line 5: ") && error.contains(expected), "{error}");
    }
}
