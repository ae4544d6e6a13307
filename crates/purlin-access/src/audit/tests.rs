use super::*;

fn act(who: &str) -> Act {
    Act {
        at_ms: 1_000,
        node: "n1".to_owned(),
        who: who.to_owned(),
        from: "127.0.0.1".to_owned(),
        what: "POST /v1/drain".to_owned(),
        outcome: Outcome::Done,
        started: None,
        detail: None,
    }
}

fn chain(callers: &[&str]) -> (Vec<String>, Vec<Head>) {
    let mut previous = None;
    let append = |who: &&str| {
        let (line, head) = seal(act(who), 0, previous);
        previous = Some(head);
        (line, head)
    };
    callers.iter().map(append).unzip()
}

#[test]
fn a_log_of_version_1_verifies() {
    let lines: Vec<_> =
        include_str!("../../fixtures/audit-1.jsonl").lines().map(Into::into).collect();
    let found = verify(&lines, &[]);
    assert_eq!((found.defects, found.head.unwrap().seq, found.lost), (vec![], 2, 3));
    let (first, second) = (parse(&lines[0]).unwrap(), parse(&lines[1]).unwrap());
    assert_eq!((second.0.act.outcome, second.0.act.started), (Outcome::Unknown, Some(1)));
    assert_eq!(seal(second.0.act, 3, Some(first.1)).0, lines[1]);
}

#[test]
fn a_change_of_any_character_is_detected() {
    let (lines, _) = chain(&["a", "b", "c"]);
    for (line, at) in (0..3).flat_map(|line| (0..lines[line].len()).map(move |at| (line, at))) {
        let mut changed = lines.clone();
        changed[line].replace_range(at..=at, if &lines[line][at..=at] == "1" { "2" } else { "1" });
        let after = line as u64;
        assert_eq!(verify(&changed, &[]).defects, [Defect::Changed { after }], "{line} {at}");
    }
}

#[test]
fn a_removed_repeated_or_replaced_line_breaks_the_chain() {
    let ((lines, _), (other, _)) = (chain(&["a", "b", "c"]), chain(&["a", "x"]));
    for (edited, after, seq) in [
        (vec![&lines[0], &lines[2]], 1, 3),
        (vec![&lines[0], &lines[1], &lines[1], &lines[2]], 2, 2),
        (vec![&lines[0], &other[1], &lines[2]], 2, 3),
    ] {
        let edited: Vec<_> = edited.into_iter().cloned().collect();
        assert_eq!(verify(&edited, &[]).defects, [Defect::Broken { after, seq }]);
    }
}

#[test]
fn only_a_kept_head_shows_truncation_and_rewriting() {
    let ((lines, heads), (rewritten, _)) = (chain(&["a", "b", "c"]), chain(&["x", "b", "c"]));
    assert_eq!(verify(&lines, &heads).defects, []);
    for (lines, kept, defect) in [
        (&lines[..2], heads[2], Defect::Truncated(3)),
        (&[], heads[0], Defect::Truncated(1)),
        (&rewritten[..], heads[2], Defect::Rewritten(3)),
        (&lines[1..], heads[0], Defect::TooOld(1)),
    ] {
        assert_eq!(verify(lines, &[]).defects, []);
        assert_eq!(verify(lines, &[kept]).defects, [defect]);
    }
}

#[test]
fn the_text_of_a_caller_cannot_forge_a_line() {
    let who = format!("a\n\",\"hash\":\"{}\"}}\n", Digest::of(b""));
    let (line, _) = seal(act(&who).sanitized(), 0, None);
    assert_eq!(line.lines().count(), 1);
    assert_eq!(parse(&line).unwrap().0.act.who, who);
}
