//! Reviews projects in temporary folders.

use std::{collections::BTreeSet, fs, path::Path, process::Command};

use serde_json::Value;

use crate::{Baseline, Options, Report, checks, review, rules::RULES};

const CALL: &str = ":rpc.call(n, M, :f, [])";
const COMMIT: &str = "-c user.name=a -c user.email=a@b commit -qm first";

fn git(folder: &Path, lines: &[&str]) {
    for line in lines {
        let status = Command::new("git").args(line.split(' ')).current_dir(folder).status();
        assert!(status.unwrap().success(), "{line}");
    }
}

fn review_with(folder: &Path, options: &Options) -> Report {
    review(&[folder.to_owned()], options, &|_, _| {}).unwrap()
}

fn project<T: AsRef<[u8]>>(files: &[(&str, T)]) -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = folder.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).and_then(|()| fs::write(path, text)).unwrap();
    }
    folder
}

fn report<T: AsRef<[u8]>>(files: &[(&str, T)]) -> Report {
    review_with(project(files).path(), &Options::default())
}

/// Returns the id, the kind and the report of each fixture.
fn fixtures() -> impl Iterator<Item = (&'static str, &'static str, Report)> {
    include_str!("fixtures.txt").split("\n=== ").skip(1).map(|fixture| {
        let [id, kind, files] = fixture.splitn(3, ' ').collect::<Vec<_>>().try_into().unwrap();
        (
            id,
            kind,
            report(&Vec::from_iter(files.split("\n--- ").map(|it| it.split_once('\n').unwrap()))),
        )
    })
}

#[test]
fn each_check_finds_its_bad_fixtures_and_no_good_one_or_look_alike() {
    let mut seen = BTreeSet::new();
    for (index, (id, kind, report)) in fixtures().enumerate() {
        let asked = report.questions.iter().map(|it| it.id).filter(|it| *it == id);
        let found: Vec<_> = report.findings.iter().map(|it| it.id).chain(asked).collect();
        assert_eq!(
            found,
            Vec::from_iter((kind == "bad").then_some(id)),
            "{id} {kind}, fixture {index}"
        );
        assert_eq!(report.notices(), []);
        seen.insert((id, kind));
    }
    assert_eq!(
        seen,
        checks()
            .iter()
            .flat_map(|it| ["bad", "good", "look-alike"].map(|kind| (it.id, kind)))
            .collect()
    );
    assert!(RULES.concat().iter().all(|(id, ..)| seen.contains(&(id, "bad"))));
}

#[test]
fn no_format_shows_a_cookie() {
    let beside = report(&[(
        "a.ex",
        format!(
            "c = :hunter2; {CALL}\nNode.set_cookie(c) # purlin:ignore CODE-022 hunter2 is public"
        ),
    )]);
    for report in fixtures().filter(|it| it.0 == "CODE-022").map(|it| it.2).chain([beside]) {
        let all = [
            serde_json::to_string(&report).unwrap(),
            report.to_markdown(),
            report.to_sarif(),
            report.to_junit(&|_| true),
        ];
        assert!(!all.concat().contains("hunter2"));
    }
}

#[test]
fn a_finding_has_its_place_in_every_encoding() {
    let text = format!("# é\r\n{CALL}\r\n");
    let wide: Vec<u8> =
        format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    let latin = text.chars().map(|it| u8::try_from(it).unwrap()).collect();
    for bytes in [format!("\u{feff}{text}").into_bytes(), wide, latin] {
        let sarif: Value = serde_json::from_str(&report(&[("a b.EX", bytes)]).to_sarif()).unwrap();
        let place = &sarif["runs"][0]["results"][0]["locations"][0]["physicalLocation"];
        assert_eq!(
            (&place["region"]["startLine"], &place["region"]["endColumn"]),
            (&2.into(), &24.into())
        );
        assert!(place["artifactLocation"]["uri"].as_str().unwrap().ends_with("a%20b.EX"));
    }
}

#[test]
fn every_file_that_is_not_read_completely_is_named() {
    let deep = format!("{}{}", "[".repeat(50_000), "]".repeat(50_000));
    let files = [
        ("big.rs", " ".repeat(2 << 20)),
        ("binary.erl", "\0".into()),
        ("broken.ex", "def (".into()),
        ("deep.ex", deep),
    ];
    let folder = project(&files);
    std::os::unix::fs::symlink(".", folder.path().join("loop")).unwrap();
    let report = review_with(folder.path(), &Options::default());
    let reasons = format!("{:?}", report.notices());
    for reason in ["1 MiB", "binary", "syntax error", "nested", "a link"] {
        assert!(reasons.contains(reason), "{reason}: {reasons}");
    }
    assert!(report.summary().contains("5 files NOT read"));
    assert_eq!(self::report::<&str>(&[]).summary(), "no file was reviewed");
}

#[test]
fn ignored_files_dependencies_and_tests_are_left_out() {
    let names = ["gen/a.ex", "deps/a.ex", "_build/a.ex", "test/a.exs", "lib/target/a.ex"];
    let report = report(&Vec::from_iter(
        names.map(|it| (it, CALL)).into_iter().chain([(".gitignore", "gen/")]),
    ));
    assert_eq!((report.findings.len(), report.test_files, report.excluded.len()), (1, 1, 2));
}

#[test]
fn only_a_comment_with_a_reason_suppresses_a_finding() {
    for (text, problems, warnings) in [
        (format!("# purlin:ignore code-1 has a deadline\n# More.\n{CALL}"), 0, 0),
        (format!("{CALL} # purlin:ignore CODE-001: has a deadline\n{CALL}"), 1, 0),
        (
            format!("# purlin:ignore CODE-001 above a pipe\nn\n|> :rpc.call(M, :f, [])\n{CALL}"),
            1,
            0,
        ),
        (format!("# purlin:ignore CODE-001 above a binding\nreply =\n  {CALL}"), 0, 0),
        (format!("# purlin:ignore CODE-001 above a module\ndefmodule A do\n{CALL}\nend"), 1, 1),
        (format!("# purlin:ignore CODE-001\n{CALL}"), 1, 1),
        (format!("# purlin:ignore CODE-002 another check\n{CALL}"), 1, 1),
        (format!("f(\"# purlin:ignore CODE-001 text\", {CALL})"), 1, 0),
    ] {
        let report = report(&[("a.ex", &text)]);
        assert_eq!(
            (report.problems().count(), report.warnings.len()),
            (problems, warnings),
            "{text}"
        );
    }
}

#[test]
fn a_baseline_accepts_a_finding_that_has_moved_but_not_its_copy() {
    let folder = project(&[("a.ex", CALL)]);
    let baseline = Baseline::parse(
        &Baseline::default().updated_text(&review_with(folder.path(), &Options::default())),
    )
    .unwrap();
    fs::write(folder.path().join("a.ex"), format!("\n\n  {CALL}\n{CALL}")).unwrap();
    let mut report = review_with(folder.path(), &Options::default());
    baseline.apply(&mut report);
    assert_eq!(report.problems().map(|it| it.place.line).collect::<Vec<_>>(), [4]);
}

#[test]
fn a_baseline_of_format_1_still_matches() {
    let mut report = report(&[(".git/HEAD", ""), ("lib/a.ex", CALL)]);
    Baseline::parse("# format 1\r\n446eb6a687052977 CODE-001 lib/a.ex\r\n")
        .unwrap()
        .apply(&mut report);
    assert_eq!((report.findings.len(), report.problems().count()), (1, 0));
}

#[test]
fn only_changed_and_new_files_get_findings_after_a_revision() {
    let folder = project(&[("old.ex", CALL), ("changed.ex", "")]);
    git(folder.path(), &["init -q", "add .", COMMIT]);
    ["changed.ex", "new.ex"]
        .iter()
        .for_each(|name| fs::write(folder.path().join(name), CALL).unwrap());
    let since =
        |revision: &str| Options { changed_since: Some(revision.to_owned()), has_tests: false };
    assert_eq!(
        review_with(folder.path(), &since("HEAD")).summary(),
        "2 findings in 2 changed files"
    );
    assert!(review(&[folder.path().to_owned()], &since("--output=x"), &|_, _| {}).is_err());
}

#[test]
fn a_changed_file_that_is_ignored_gets_a_notice() {
    let files = [(".gitignore", "gen/"), ("a.ex", ""), ("gen/b.ex", CALL), (".ci.yml", "on: push")];
    let folder = project(&files);
    git(folder.path(), &["init -q", "add .gitignore a.ex", COMMIT, "add -f gen/b.ex"]);
    let options = Options { changed_since: Some("HEAD".to_owned()), has_tests: false };
    let notices = review_with(folder.path(), &options).notices();
    assert!(
        matches!(&notices[..], [(_, text)] if text.contains("gen/b.ex: it has changed")),
        "{notices:?}"
    );
}

#[test]
fn a_new_baseline_drops_only_the_entries_of_reviewed_and_deleted_files() {
    let names =
        ["lib/deleted.ex", "lib/fixed.ex", "lib/same.ex", "lib/unreadable.ex", "other/a b.ex"];
    let folder =
        project(&Vec::from_iter(names.map(|it| (it, CALL)).into_iter().chain([(".git/HEAD", "")])));
    let first = Baseline::default().updated_text(&review_with(folder.path(), &Options::default()));
    let lib = folder.path().join("lib");
    fs::remove_file(lib.join("deleted.ex")).unwrap();
    fs::write(lib.join("fixed.ex"), "").unwrap();
    fs::write(lib.join("unreadable.ex"), "\0").unwrap();
    let update = |path: &Path| {
        Baseline::parse(&first).unwrap().updated_text(&review_with(path, &Options::default()))
    };
    let text = update(&lib);
    let paths = text.lines().skip(1).filter_map(|it| it.splitn(3, ' ').last());
    assert_eq!(Vec::from_iter(paths), names[2..]);
    assert_eq!(update(&lib.join("same.ex")), first);
}

#[test]
fn a_uri_has_the_exact_bytes_of_the_name() {
    let sarif = report(&[(".git/HEAD", ""), ("a\n\u{1b}é.ex", CALL)]).to_sarif();
    assert!(sarif.contains("\"a%0A%1B%C3%A9.ex\""), "{sarif}");
}

#[test]
fn the_map_has_the_highest_level_of_its_parts() {
    let map = report(&[
        ("mix.exs", "defp deps, do: [{:libcluster, \"~> 3\"}]"),
        ("a.erl", "f() -> ra:members(x)."),
    ])
    .map;
    assert_eq!(
        (map.level, Vec::from_iter(map.parts.iter().map(|it| it.name))),
        (3, vec!["libcluster", "Raft"])
    );
}
