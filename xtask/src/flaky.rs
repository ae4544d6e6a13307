//! Distinguishes a broken test from one that fails rarely on a busy machine.
//!
//! Hundreds of tests use real clocks, sockets and processes. A rare failure of one of them is a
//! fault to fix, so it is reported. It seldom comes from the commit under test, so it does not
//! reject that commit.
//!
//! A rare failure of a simulation, a history check, or a test of durability or access is a broken
//! guarantee. Only the tests that the [`Policy`] lists are therefore repeated.

use std::collections::BTreeMap;

use crate::checkout::{Checkout, Failure};

const POLICY: &str = "xtask/repeats.toml";
/// A test whose name contains one of these is never repeated, even in a listed module.
const NEVER: &[&[&str]] = &[
    &["simulat"],
    &["history", "lineariz", "fenc", "_once", "twice"],
    &["durab", "acknowledged", "surviv", "backup", "restor", "disk", "persist", "recover"],
    &["access", "token", "grant", "secret", "certificate", "audit", "revo", "authent", "authori"],
];

/// If more tests than this fail in one run of the suite, none is repeated.
const FAILURES_MAX: usize = 3;
/// How many times in a row a failed test must pass alone.
pub(crate) const REPEATS: usize = 5;

/// The prefixes of the names of the tests that may be repeated, by the source file of their program.
#[derive(Debug)]
pub(crate) struct Policy(BTreeMap<String, Vec<String>>);

impl Policy {
    /// Reads the policy.
    ///
    /// # Errors
    /// Lists the test programs of the workspace that have no entry.
    pub(crate) fn read(checkout: &Checkout) -> Result<Self, Failure> {
        let entries = toml::from_str(&checkout.read(POLICY)?);
        let policy = Self(entries.map_err(|error| Failure(format!("{POLICY}: {error}")))?);
        let packages = checkout.metadata.workspace_packages().into_iter();
        let targets = packages.flat_map(|it| &it.targets);
        let sources = targets.filter(|target| target.test).map(|target| &target.src_path);
        let root = &checkout.metadata.workspace_root;
        policy.covering(sources.map(|path| path.strip_prefix(root).unwrap_or(path).as_str()))
    }

    fn covering<'a>(self, programs: impl Iterator<Item = &'a str>) -> Result<Self, Failure> {
        let missing = programs.filter(|program| !self.0.contains_key(*program));
        let lines: Vec<String> = missing.map(|program| format!("{program:?} = []")).collect();
        let headline = format!("say in {POLICY} which tests may be repeated; for none, add:");
        if lines.is_empty() { Ok(self) } else { Err(Failure::list(&headline, &lines)) }
    }

    /// Whether a failed `test` of `program` may be repeated.
    pub(crate) fn may_repeat(&self, program: &str, test: &str) -> bool {
        let mut listed = self.0.get(program).into_iter().flatten();
        listed.any(|prefix| test.starts_with(prefix))
            && !NEVER.concat().iter().any(|word| test.contains(word))
    }
}

/// Returns the failed tests in a test program's output, or `None` if they do not explain the
/// program's failure, as after a crash.
pub(crate) fn failed_tests(output: &str) -> Option<Vec<String>> {
    let (before, summary) = output.trim_end().rsplit_once("\ntest result: FAILED.")?;
    let (_, list) = before.rsplit_once("\nfailures:\n")?;
    let names: Vec<String> = list.split_whitespace().map(str::to_owned).collect();
    let is_last_line = !summary.contains('\n');
    (is_last_line && summary.contains(&format!("; {} failed;", names.len()))).then_some(names)
}

/// Whether few tests have `failed`, and each of them `passes` every repetition.
pub(crate) fn are_flaky<T>(failed: &[T], mut passes: impl FnMut(&T) -> bool) -> bool {
    failed.len() <= FAILURES_MAX && failed.iter().all(|test| (0..REPEATS).all(|_| passes(test)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const OUTPUT: &str = "\nfailures:\n\n---- a::b stdout ----\npanicked\n\nfailures:\n    a::b\n    \
                          c\n\ntest result: FAILED. 4 passed; 2 failed; 0 ignored\n\n";

    #[test]
    fn failed_tests_are_read_from_the_final_list() {
        assert_eq!(failed_tests(OUTPUT).expect("the output is complete"), ["a::b", "c"]);
    }

    #[test]
    fn a_crashed_program_has_no_tests_to_repeat() {
        assert_eq!(failed_tests("running 2 tests\ntest a ... FAILED\n"), None);
        assert_eq!(failed_tests(&format!("{OUTPUT}test outer ... ")), None);
    }

    #[test]
    fn a_test_that_fails_any_repetition_is_broken() {
        for failing in 0..=REPEATS {
            let mut runs = 0..;
            assert_eq!(are_flaky(&["a"], |_| runs.next() != Some(failing)), failing == REPEATS);
        }
    }

    fn policy() -> Policy {
        Policy(toml::from_str("'a.rs' = ['console::']").unwrap())
    }

    #[test]
    fn only_a_listed_module_is_repeated() {
        assert!(policy().may_repeat("a.rs", "console::shows_a_page"));
        assert!(!policy().may_repeat("a.rs", "new::shows_a_page"));
        assert!(!policy().may_repeat("new.rs", "console::shows_a_page"));
    }

    #[test]
    fn a_test_of_a_guarantee_is_not_repeated_in_a_listed_module() {
        for test in ["needs_the_token", "writes_survive", "simulation::heals", "is_linearizable"] {
            assert!(!policy().may_repeat("a.rs", &format!("console::{test}")), "{test}");
        }
    }

    #[test]
    fn a_program_without_an_entry_is_refused() {
        let Failure(message) = policy().covering(["a.rs", "new.rs"].into_iter()).unwrap_err();
        assert!(message.ends_with("add:\n  \"new.rs\" = []"), "{message}");
    }

    #[test]
    fn many_failures_are_never_flaky() {
        assert!(!are_flaky(&[(); FAILURES_MAX + 1], |()| true));
    }
}
