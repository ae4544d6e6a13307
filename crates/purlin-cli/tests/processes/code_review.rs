//! `purlin review code` and `purlin new`. The rules and the projects have their own tests.

use std::fs;

use crate::support::Sandbox;

#[test]
fn a_serious_finding_fails_the_review_until_a_baseline_accepts_it() {
    let user = Sandbox::new();
    assert!(user.expect_exit(2, "review code").contains("nothing was reviewed"));
    fs::write(user.path("a.ex"), "div(length(Node.list()), 2) + 1").unwrap();
    user.expect_exit(1, "review code");
    assert!(user.expect_exit(0, "review code --fail-on never").contains("CODE-004 a.ex:1:1"));
    assert!(user.expect_exit(0, "review explain code-4").contains("majority"));
    user.expect_exit(2, "review code --write-baseline a.ex");
    user.expect_exit(0, "review code --write-baseline known");
    assert!(
        user.expect_exit(0, "review code --baseline known --output junit").contains("<skipped")
    );
}

#[test]
fn this_repository_has_no_finding() {
    let (user, root) = (Sandbox::new(), concat!(env!("CARGO_MANIFEST_DIR"), "/../.."));
    let output = user.purlin(&["review", "code", root, "--fail-on", "issues"]).output().unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && !report.contains("NOT read"), "{report}");
}

#[test]
fn a_new_project_replaces_no_file() {
    let user = Sandbox::new();
    fs::create_dir(user.path("shop"))
        .and_then(|()| fs::write(user.path("shop/README.md"), "mine"))
        .unwrap();
    assert!(user.expect_exit(1, "new shop --data orders").contains("README.md"));
    assert_eq!(fs::read_dir(user.path("shop")).unwrap().count(), 1);
    user.expect_exit(0, "new other --survive node --data carts:kind=set,partition=write");
    user.expect_exit(0, "review code other --fail-on issues");
}
