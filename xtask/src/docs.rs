//! Checks the documentation against the source tree.
//!
//! Renaming a file, test or command can make a document wrong without failing any build. This
//! module therefore checks every path and test name in ARCHITECTURE.md, every link, every
//! `cargo xtask` command and every row of docs/dependencies.md. README.md's statements about the
//! binary are checked by the tests of `purlin-cli`, which can run the binary.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use cargo_metadata::DependencyKind;
use clap::Parser;

use crate::checkout::{Checkout, Failure};
use crate::layers::{self, Position};
use crate::markdown::{anchors, code_spans, links};
use crate::{generated, released};

/// Runs all documentation checks, and fails with a list of the mismatches.
pub(crate) fn run(checkout: &Checkout) -> Result<(), Failure> {
    let mut wrong = Vec::new();
    wrong.extend(missing_paths(checkout)?);
    wrong.extend(missing_documents(checkout)?);
    wrong.extend(missing_tests(checkout)?);
    wrong.extend(broken_links(checkout)?);
    wrong.extend(unknown_tasks(checkout)?);
    wrong.extend(unlisted_dependencies(checkout)?);
    wrong.extend(generated::outdated(checkout)?);
    wrong.extend(released::missing_metrics(checkout)?);
    if wrong.is_empty() {
        println!("the documents agree with the tree");
        Ok(())
    } else {
        Err(Failure::list("documents that disagree with the tree:", &wrong))
    }
}

/// Paths named in ARCHITECTURE.md that are not in the tree.
fn missing_paths(checkout: &Checkout) -> Result<Vec<String>, Failure> {
    let text = checkout.read("ARCHITECTURE.md")?;
    Ok(code_spans(&text)
        .into_iter()
        .filter(|(_, span)| is_path(&checkout.root, span))
        .filter(|(_, span)| !checkout.root.join(span).exists())
        .map(|(line, span)| format!("ARCHITECTURE.md:{line}: `{span}` does not exist"))
        .collect())
}

/// Finds documents that source comments refer to but that do not exist.
fn missing_documents(checkout: &Checkout) -> Result<Vec<String>, Failure> {
    let mut wrong = Vec::new();
    for file in sources(&checkout.root)? {
        let text = read(&file)?;
        let shown = file.strip_prefix(&checkout.root).unwrap_or(&file).display();
        for (index, line) in text.lines().enumerate() {
            for path in documents_named(line) {
                if !checkout.root.join(path).exists() {
                    wrong.push(format!("{shown}:{}: `{path}` does not exist", index + 1));
                }
            }
        }
    }
    Ok(wrong)
}

/// The `docs/….md` paths in one line of a comment.
fn documents_named(line: &str) -> Vec<&str> {
    let Some((_, comment)) = line.split_once("//") else {
        return Vec::new();
    };
    comment
        .split(|c: char| !(c.is_ascii_alphanumeric() || "/._-".contains(c)))
        .filter(|word| word.starts_with("docs/") && word.ends_with(".md"))
        .collect()
}

/// Whether an inline code span looks like a path in this repository.
fn is_path(root: &Path, span: &str) -> bool {
    let plain = span.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c));
    let source = span.ends_with(".rs");
    let below_a_folder = span
        .split_once('/')
        .is_some_and(|(first, _)| !first.is_empty() && root.join(first).is_dir());
    let document = !span.contains('/')
        && Path::new(span).extension().is_some_and(|extension| extension == "md");
    plain && (source || below_a_folder || document)
}

/// Finds tests that ARCHITECTURE.md names but no file defines.
fn missing_tests(checkout: &Checkout) -> Result<Vec<String>, Failure> {
    let text = checkout.read("ARCHITECTURE.md")?;
    let defined = tests_in_tree(&checkout.root)?;
    let promised: Vec<(usize, &str)> =
        code_spans(&text).into_iter().filter(|(_, span)| is_test_name(span)).collect();
    let wrong = promised
        .iter()
        .filter(|(_, name)| !defined.contains_key(*name))
        .map(|(line, name)| format!("ARCHITECTURE.md:{line}: no test is called `{name}`"))
        .collect();
    Ok(wrong)
}

/// Whether `span` looks like a test name: at least three words, joined by underscores.
fn is_test_name(span: &str) -> bool {
    span.chars()
        .all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_')
        && span.split('_').filter(|word| !word.is_empty()).count() > 2
        // Metric names have the same form, but all start with `purlin_`.
        && !span.starts_with("purlin_")
}

/// Maps the name of each test function to its file, relative to `root`.
pub(crate) fn tests_in_tree(root: &Path) -> Result<BTreeMap<String, PathBuf>, Failure> {
    let files = tests_by_file(root)?.into_iter();
    Ok(files
        .flat_map(|(path, names)| names.into_iter().map(move |name| (name, path.clone())))
        .collect())
}

/// Lists each Rust file, relative to `root`, with the names of its test functions.
pub(crate) fn tests_by_file(root: &Path) -> Result<Vec<(PathBuf, Vec<String>)>, Failure> {
    let with_tests = |file: PathBuf| {
        let tests = Vec::from_iter(tests_in(&read(&file)?));
        Ok((file.strip_prefix(root).unwrap_or(&file).to_owned(), tests))
    };
    sources(root)?.into_iter().map(with_tests).collect()
}

/// All Rust files of the workspace.
fn sources(root: &Path) -> Result<Vec<PathBuf>, Failure> {
    let mut found = Vec::new();
    for folder in ["crates", "examples", "bench", "drill", "xtask"] {
        found.extend(files_below(&root.join(folder), "rs")?);
    }
    Ok(found)
}

/// The text of a file.
pub(crate) fn read(file: &Path) -> Result<String, Failure> {
    fs::read_to_string(file)
        .map_err(|error| Failure(format!("cannot read {}: {error}", file.display())))
}

/// The names of the functions in `text` with an attribute like `#[test]` or `#[tokio::test(…)]`.
fn tests_in(text: &str) -> Vec<String> {
    let mut names = Vec::new();
    let mut under_test = false;
    for line in text.lines().map(str::trim) {
        let attribute = line.starts_with("#[");
        if attribute && (line.contains("test]") || line.contains("test(")) {
            under_test = true;
        } else if let Some(signature) =
            line.strip_prefix("fn ").or_else(|| line.strip_prefix("async fn "))
        {
            if under_test && let Some((name, _)) = signature.split_once('(') {
                names.push(name.trim().to_owned());
            }
            under_test = false;
        }
    }
    names
}

/// Finds links in documents whose target file or heading does not exist.
fn broken_links(checkout: &Checkout) -> Result<Vec<String>, Failure> {
    let mut wrong = Vec::new();
    for file in documents(&checkout.root)? {
        let text = read(&file)?;
        let shown = file.strip_prefix(&checkout.root).unwrap_or(&file).display();
        let folder = file.parent().expect("a file has a folder");
        for (line, target) in links(&text) {
            if target.contains("://") || target.starts_with("mailto:") {
                continue;
            }
            let (path, anchor) = target.split_once('#').unwrap_or((target, ""));
            let destination = if path.is_empty() { file.clone() } else { folder.join(path) };
            if !destination.exists() {
                wrong.push(format!("{shown}:{line}: link to {target}: no such file"));
            } else if !anchor.is_empty()
                && let Ok(there) = fs::read_to_string(&destination)
                && !anchors(&there).contains(anchor)
            {
                wrong.push(format!("{shown}:{line}: link to {target}: no such heading"));
            }
        }
    }
    Ok(wrong)
}

/// `cargo xtask` commands in documents that this program would refuse.
fn unknown_tasks(checkout: &Checkout) -> Result<Vec<String>, Failure> {
    let mut wrong = Vec::new();
    for document in ["README.md", "CONTRIBUTING.md", "ARCHITECTURE.md"] {
        let text = checkout.read(document)?;
        for (number, line) in text.lines().enumerate() {
            for command in line.split("cargo xtask ").skip(1) {
                let command =
                    command.split(['`', '#', '[', ';', ',', '|', '<']).next().unwrap_or_default();
                let words = ["xtask"].into_iter().chain(command.split_whitespace());
                if let Err(error) = crate::Arguments::try_parse_from(words)
                    && !matches!(
                        error.kind(),
                        clap::error::ErrorKind::DisplayHelp
                            | clap::error::ErrorKind::DisplayVersion
                    )
                {
                    wrong.push(format!(
                        "{document}:{}: `cargo xtask {}` is not a command",
                        number + 1,
                        command.trim()
                    ));
                }
            }
        }
    }
    Ok(wrong)
}

/// The section headings of docs/dependencies.md: for product crates, their tests, and test or tool
/// crates.
const PRODUCT: &str = "Product";
const TESTS: &str = "Tests";
const TOOLS: &str = "Tools";

/// Finds direct dependencies missing from docs/dependencies.md, and rows that are out of date.
fn unlisted_dependencies(checkout: &Checkout) -> Result<Vec<String>, Failure> {
    let text = checkout.read("docs/dependencies.md")?;
    let listed = listed_dependencies(&text);
    let direct = direct_dependencies(checkout);
    let nothing = BTreeSet::new();
    let mut wrong = Vec::new();
    for section in [PRODUCT, TESTS, TOOLS] {
        let (want, have) =
            (direct.get(section).unwrap_or(&nothing), listed.get(section).unwrap_or(&nothing));
        for name in want.difference(have) {
            wrong.push(format!(
                "docs/dependencies.md: `{name}` is a direct dependency and \"{section}\" does not \
                 say why"
            ));
        }
        for name in have.difference(want) {
            wrong.push(format!(
                "docs/dependencies.md: \"{section}\" lists `{name}`, which is not a direct dependency \
                 there"
            ));
        }
    }
    Ok(wrong)
}

/// Groups the direct external dependencies by the one section that must list them. A dependency of
/// a product crate is not listed again for tests or tools.
fn direct_dependencies(checkout: &Checkout) -> BTreeMap<&'static str, BTreeSet<String>> {
    let members: BTreeSet<&str> = checkout
        .metadata
        .workspace_packages()
        .iter()
        .map(|package| package.name.as_str())
        .collect();
    let (mut product, mut tests, mut tools) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    for package in checkout.packages_with_code() {
        let is_product = matches!(layers::position(package), Ok(Position::Layer(_)));
        for dependency in &package.dependencies {
            if members.contains(dependency.name.as_str()) {
                continue;
            }
            let set = match (is_product, dependency.kind) {
                (true, DependencyKind::Development) => &mut tests,
                (true, _) => &mut product,
                (false, _) => &mut tools,
            };
            set.insert(dependency.name.clone());
        }
    }
    tests.retain(|name| !product.contains(name));
    tools.retain(|name| !product.contains(name) && !tests.contains(name));
    BTreeMap::from([(PRODUCT, product), (TESTS, tests), (TOOLS, tools)])
}

/// The first column of the table below each second-level heading.
fn listed_dependencies(text: &str) -> BTreeMap<String, BTreeSet<String>> {
    let mut listed: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let mut section = String::new();
    for line in text.lines() {
        if let Some(heading) = line.strip_prefix("## ") {
            heading.trim().clone_into(&mut section);
        } else if let Some(row) = line.strip_prefix("| `")
            && let Some((first, _)) = row.split_once(" |")
        {
            let names = format!("`{first}");
            listed
                .entry(section.clone())
                .or_default()
                .extend(code_spans(&names).into_iter().map(|(_, name)| name.to_owned()));
        }
    }
    listed
}

/// The project's Markdown files, sorted by path.
fn documents(root: &Path) -> Result<Vec<PathBuf>, Failure> {
    let mut found = Vec::new();
    for folder in ["docs", "crates", "examples", "bench", "drill", "xtask"] {
        found.extend(files_below(&root.join(folder), "md")?);
    }
    let top =
        fs::read_dir(root).map_err(|error| Failure(format!("cannot list the root: {error}")))?;
    found.extend(
        top.filter_map(Result::ok)
            .map(|entry| entry.path())
            .filter(|path| path.extension().is_some_and(|extension| extension == "md")),
    );
    // The relative links of a linked page start from the folder of the original.
    found.retain(|path| !path.is_symlink());
    found.sort();
    Ok(found)
}

/// The files with this extension below `folder`; none when there is no such folder.
pub(crate) fn files_below(folder: &Path, extension: &str) -> Result<Vec<PathBuf>, Failure> {
    let mut found = Vec::new();
    let mut open = vec![folder.to_owned()];
    while let Some(folder) = open.pop() {
        if !folder.is_dir() {
            continue;
        }
        let entries = fs::read_dir(&folder)
            .map_err(|error| Failure(format!("cannot list {}: {error}", folder.display())))?;
        for path in entries.filter_map(Result::ok).map(|entry| entry.path()) {
            if path.is_dir() {
                if !path.ends_with("target") {
                    open.push(path);
                }
            } else if path.extension().is_some_and(|found| found == extension) {
                found.push(path);
            }
        }
    }
    found.sort();
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checkout() -> Checkout {
        Checkout::find().unwrap()
    }

    #[test]
    fn a_document_is_found_only_in_comments() {
        // Build the path at run time, or the check would find it in this file.
        let path = ["docs", "a", "b-c.md"].join("/");
        assert_eq!(documents_named(&format!("//! see `{path}`.")), [path]);
        assert_eq!(documents_named("let x = \"docs/gone.md\";"), Vec::<&str>::new());
    }

    #[test]
    fn a_path_is_distinguished_from_other_inline_code() {
        let root = checkout().root;
        for path in ["crates/purlin-net/src/lib.rs", "gone.rs", "docs/gone", "CHANGELOG.md"] {
            assert!(is_path(&root, path), "{path} is a path");
        }
        for other in ["/v1/members", "a/*/c", "Peer::send", "not/ours", "NodeId"] {
            assert!(!is_path(&root, other), "{other} is not a path");
        }
    }

    #[test]
    fn a_function_is_a_test_only_under_a_test_attribute() {
        let text = "#[test]\nfn one() {}\nfn two() {}\n#[tokio::test(flavor = \"x\")]\n\
                    #[ignore = \"slow\"]\nasync fn three() {}\n#[cfg(test)]\nmod x {}\n";
        assert_eq!(tests_in(text), ["one", "three"]);
    }

    #[test]
    fn a_row_may_name_several_dependencies() {
        let listed = listed_dependencies("## S\n| `a`, `b` | why `c` |\n");
        assert_eq!(listed["S"], BTreeSet::from(["a".to_owned(), "b".to_owned()]));
    }
}
