use super::*;

const POLICY: &str = r#"
version = 1

[[grant]]
members = ["core-*"]
vote = true
services = ["*"]
methods = ["*"]
processes = ["*"]

[[grant]]
members = ["web-*", "batch"]
services = ["Topics"]
methods = ["orders.place", "catalogue.*"]
processes = ["cart:*"]
process_types = ["Session"]

[[grant]]
members = ["batch"]
services = ["coordination"]
service_ids = [20]

[[grant]]
members = ["app"]
methods = ["*"]
"#;

/// Returns which members of [`POLICY`] may do `action`.
fn allowed(action: Action<'_>) -> String {
    let policy = MemberPolicy::parse(POLICY).unwrap();
    let members = ["core-1", "web-1", "batch", "app", "batch-2", "Web-1"].into_iter();
    let members = members.filter(|name| policy.allows(&name.parse().unwrap(), action));
    members.collect::<Vec<_>>().join(" ")
}

#[test]
fn a_member_may_do_exactly_what_its_grants_list() {
    let process = |name, kind| Action::Process { name, kind };
    for (action, members) in [
        (Action::Join, "core-1 web-1 batch app"),
        (Action::Vote, "core-1"),
        (Action::Use(BuiltIn::Topics), "core-1 web-1 batch"),
        (Action::Use(BuiltIn::Coordination), "core-1 batch"),
        (Action::Method("orders.place"), "core-1 web-1 batch app"),
        (Action::Method("orders.placed"), "core-1 app"),
        (Action::Method("catalogue.list"), "core-1 web-1 batch app"),
        (process(Some("cart:7"), "Cart"), "core-1 web-1 batch"),
        (process(Some("ledger"), "Ledger"), "core-1"),
        (process(None, "Cart"), "core-1"),
        (process(None, "Session"), "core-1 web-1 batch"),
        (Action::Send(ServiceId(20)), "batch"),
    ] {
        assert_eq!(allowed(action), members, "{action:?}");
    }
}

#[test]
fn a_grant_of_all_methods_includes_none_of_the_built_in_services() {
    for (action, members) in [
        (Action::Method("supervisor.start"), "core-1"),
        (Action::Send(ServiceId(13)), "core-1"),
        (Action::Process { name: Some("cart:1"), kind: "exec" }, "core-1"),
        (Action::Method("raft.append"), "core-1"),
        (Action::Method("raft.propose"), "core-1 batch"),
        (Action::Method("purlin.mail"), "core-1"),
        (Action::Method("cluster.forget"), "core-1"),
        (Action::Method("purlin.added_later"), "core-1"),
        (Action::Send(ServiceId(15)), "core-1"),
        (Action::Method("purlin.health.row"), "core-1 web-1 batch app"),
    ] {
        assert_eq!(allowed(action), members, "{action:?}");
    }
}

#[test]
fn each_fault_of_a_policy_is_named() {
    let grant = |line: &str| format!("[[grant]]\nmembers = [\"n1\"]\n{line}");
    for (text, expected) in [
        (String::new(), "no [[grant]]"),
        ("version = 2".to_owned(), "unsupported version 2"),
        ("[[grant]]\nvote = true".to_owned(), "grant 1: `members` is missing"),
        ("[[grant]]\nmembers = [\"n1, n2\"]".to_owned(), "matches no valid node name"),
        (grant("roles = [\"web\"]"), "line 3: unknown field `roles`"),
        (grant("vote = \"yes\""), "line 3: invalid type"),
        (grant("services = [\"jobs\"]"), "\"jobs\" is not one of topics, data"),
        (grant("methods = [\"*.read\"]"), "neither a name nor a prefix"),
        (grant("processes = [\"\"]"), "neither a name nor a prefix"),
        (grant("methods = [\"raft.*\"]"), "belongs to Purlin"),
        (grant("service_ids = [13]"), "belongs to Purlin"),
        ("#".repeat(70_000), "exceeds limit 65536"),
    ] {
        let error = MemberPolicy::parse(&text).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn the_digest_depends_on_grants_and_not_on_layout() {
    let digest = |text: &str| MemberPolicy::parse(text).unwrap().digest();
    assert_eq!(digest(POLICY), digest(&format!("# note\n{POLICY}").replace('\n', "\r\n")));
    assert_ne!(digest(POLICY), digest(&POLICY.replace("vote = true", "")));
}

#[test]
fn the_policies_in_the_manual_are_valid() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/operations/member-policy.md");
    let page = std::fs::read_to_string(path).unwrap();
    let blocks = page.split("```toml\n").skip(1).filter_map(|rest| rest.split("```").next());
    let policies: Vec<_> = blocks.filter(|block| block.contains("[[grant]]")).collect();
    assert!(!policies.is_empty());
    policies.into_iter().for_each(|text| drop(MemberPolicy::parse(text).unwrap()));
}
