//! Checks that everything the advice names exists in the product, and tests the prompts.

use std::{ffi::OsString, fs, path::PathBuf};

use purlin::{
    DevAuthority, Sources,
    config::Key,
    review::{Check, GroupFacts, MemberFacts},
};
use purlin_advise::rules;

use super::*;
use crate::files;

/// The source that declares the members of each type or module that the rules name. The test reads
/// source text, because this crate is built without the feature `etcd`.
const DECLARATIONS: &[(&str, &str)] = &[
    ("node.", "purlin/src/node"),
    ("purlin::ring::", "purlin-ring/src/lib"),
    ("purlin_ring::", "purlin-ring/src/lib"),
    ("purlin::etcd::", "purlin-etcd/src/lib"),
    ("purlin::", "purlin/src/lib"),
    ("Cache::", "purlin-cache/src/cache/typed"),
    ("CacheConfig::", "purlin-cache/src/config"),
    ("ElectionService::", "purlin-services/src/election"),
    ("Guard::", "purlin-coordination/src/client/locks"),
    ("Kv::", "purlin-coordination/src/client/kv"),
    ("KvStore::", "purlin-services/src/kv"),
    ("ReplicaSet::", "purlin-replica/src"),
    ("Singleton::", "purlin-supervisor/src/singleton"),
    ("Supervisor::", "purlin-supervisor/src/handle"),
];

fn repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}

/// Returns the text of the module at `path` and of its submodules.
fn module_text(path: &Path) -> String {
    let children = fs::read_dir(path).into_iter().flatten();
    let children = children.map(|entry| module_text(&entry.unwrap().path()));
    children.chain(fs::read_to_string(path.with_extension("rs"))).collect()
}

/// Returns whether `code` is a valid command, a configuration key or a declared item.
fn exists(code: &str) -> bool {
    if code.starts_with("purlin ") {
        return crate::args::parse(code.split(' ').map(OsString::from)).is_ok();
    }
    let Some((owner, path)) = DECLARATIONS.iter().find(|it| code.starts_with(it.0)) else {
        return Key::all().iter().any(|key| key.path() == code);
    };
    let name = code[owner.len()..].split('(').next().unwrap();
    let text = module_text(&repository("crates").join(path));
    if owner.starts_with("purlin") {
        let exports = text.lines().filter(|line| line.starts_with("pub "));
        return exports
            .flat_map(|line| line.split([' ', ':', ',', ';', '{', '}']))
            .any(|it| it == name);
    }
    text.contains(&format!("fn {name}(")) || text.contains(&format!("fn {name}<"))
}

#[test]
fn all_code_in_the_rules_exists() {
    for rule in rules() {
        for code in rule.text.split('`').skip(1).step_by(2) {
            assert!(exists(code), "{}: `{code}`", rule.id);
        }
    }
    for invented in ["node.teleport()", "purlin::Teleport", "raft.teleport", "purlin teleport"] {
        assert!(!exists(invented), "{invented}");
    }
}

#[test]
fn all_references_of_the_rules_exist() {
    let manifest = fs::read_to_string(repository("crates/purlin/Cargo.toml")).unwrap();
    let manifest: toml::Table = manifest.parse().unwrap();
    for rule in rules() {
        assert!(rule.features.iter().all(|it| manifest["features"].get(it).is_some()), "{rule:?}");
        assert!(rule.checks.iter().all(|id| Check::find(id).is_ok()), "{rule:?}");
        assert!(rule.page.iter().all(|page| repository(page).is_file()), "{rule:?}");
        assert!(Check::find(&rule.id).is_err(), "{} is also the id of a check", rule.id);
    }
}

#[test]
fn every_recommended_setting_passes_the_configuration_check() {
    let dir = tempfile::tempdir().unwrap();
    DevAuthority::in_dir(dir.path()).unwrap().store_for("n1", dir.path()).unwrap();
    let token = files::random_hex::<32>();
    files::write(&dir.path().join("token"), token.as_bytes(), files::Access::Private).unwrap();
    let mut unchecked: Vec<_> = rules().filter(|rule| !rule.config.is_empty()).collect();
    for answers in [
        "survive = 'region'\n[data.a]",
        "survive = 'zone'\ninfrastructure = 'kubernetes'\n[data.a]\nkind = 'presence'",
        "survive = 'none'\nload = '20k'\n[data.a]",
    ] {
        let report = Answers::from_toml(answers).unwrap().advise();
        unchecked.retain(|rule| report.recommendations.iter().all(|it| it.rule != rule.id));
        let sources = Sources::new().base(dir.path()).text(report.config);
        sources.check(crate::config::extra_checks).unwrap();
    }
    assert!(unchecked.is_empty(), "{unchecked:?}");
}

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
