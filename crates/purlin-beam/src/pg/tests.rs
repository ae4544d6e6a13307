use super::{
    membership::{group_name, group_term},
    *,
};

fn pid(node: &str, number: u64) -> Pid {
    Pid { number, creation: 4, node: node.into() }
}

#[test]
fn a_process_that_joined_twice_must_leave_twice() {
    let (mut it, peer, member) =
        (Membership::new(pid("p@h", 1)), pid("a@h", 1), ("g".to_owned(), pid("a@h", 2)));
    it.step(Input::Sync(peer.clone(), vec![member.clone(); 2]), &mut Vec::new());
    for remains in [true, false] {
        it.step(Input::Leave(peer.clone(), vec![member.clone()]), &mut Vec::new());
        assert_eq!(it.has(&member), remains);
    }
}

#[test]
fn a_group_has_one_name_on_each_side() {
    for (term, name) in [
        (r#""room""#, "room"),
        (":room", ":room"),
        ("{:a, 1}", "{:a, 1}"),
        ("My.Mod", "Elixir.My.Mod"),
    ] {
        let term: Term = term.parse().unwrap();
        assert_eq!((group_name(&term).as_deref(), &group_term(name)), (Some(name), &term));
    }
    let join = r#"{:join, 0, ":room", []}"#.parse().unwrap();
    assert_eq!(membership::unnamed_group(&join), Some(&Term::text(":room")));
}
