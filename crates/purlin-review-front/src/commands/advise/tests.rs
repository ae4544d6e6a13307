use std::fs;

use purlin_review::{GroupFacts, MemberFacts};

use super::*;

#[test]
fn a_member_that_does_not_report_its_use_counts_as_unanswered() {
    let mut reporting = NodeFacts::default();
    reporting.used = Some(Vec::new());
    let mut facts = ClusterFacts::default();
    let mut leaderless = reporting.clone();
    leaderless.groups = Some(vec![GroupFacts::default()]);
    let replies = [reporting, leaderless, NodeFacts::default()].map(|it| Reply::Facts(it.into()));
    for reply in replies.into_iter().chain([Reply::Unsupported]) {
        let mut member = MemberFacts::default();
        member.reply = reply;
        facts.members.push(member);
    }
    let cluster = observe(&facts);
    assert_eq!((cluster.nodes, cluster.unanswered), (4, 3));
}

fn interview(typed: &str, path: Option<&Path>) -> Result<Answers, Failure> {
    Interview::new(&mut typed.as_bytes(), &mut |_| ()).run(path)
}

#[test]
fn the_end_of_input_before_any_answer_gives_no_advice() {
    assert_eq!(interview("?\n", None).unwrap_err().number(), 1);
}

#[test]
fn saving_asks_for_another_path_instead_of_replacing_a_file() {
    let dir = tempfile::tempdir().unwrap();
    let [taken, free] = ["taken", "free"].map(|name| dir.path().join(name));
    fs::write(&taken, "kept").unwrap();
    let typed = format!("5{}{}\n", "\n".repeat(12), free.display());
    let answers = interview(&typed, Some(&taken)).unwrap();
    assert_eq!(fs::read_to_string(taken).unwrap(), "kept");
    assert_eq!(read(&free).unwrap().advise(), answers.advise());
}
