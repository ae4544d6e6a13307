//! Checks that everything the advice names exists in the product.

use std::{
    fs,
    path::{Path, PathBuf},
};

use purlin::{DevAuthority, Sources, config::Key, review::Check};
use purlin_advise::{Answers, rules};
use purlin_command::files;

use super::parse;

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
    ("Tables::", "purlin-tables/src/transaction"),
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
        return parse(code).is_ok();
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
