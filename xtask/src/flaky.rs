//! Distinguishes a broken test from one that fails rarely on a busy machine.
//!
//! Hundreds of tests use real clocks, sockets and processes. A rare failure of one of them is a
//! fault to fix, so it is reported. It seldom comes from the commit under test, so it does not
//! reject that commit.

/// If more tests than this fail in one run of the suite, none is repeated.
const FAILURES_MAX: usize = 3;
/// How many times in a row a failed test must pass alone.
pub(crate) const REPEATS: usize = 5;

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

    #[test]
    fn many_failures_are_never_flaky() {
        assert!(!are_flaky(&[(); FAILURES_MAX + 1], |()| true));
    }
}
