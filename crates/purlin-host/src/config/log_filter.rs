//! `log.level`: a level, or a filter with a level per module.

/// The levels of `log.level`, from least to most verbose.
pub const LOG_LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];

/// Dependencies whose bare crate names would otherwise be rejected as misspelt levels.
const CRATES: [&str; 9] =
    ["axum", "h2", "hyper", "openraft", "reqwest", "rustls", "tokio", "tonic", "tower"];

/// Module paths of release 0.1.0, each with the paths that now hold its code. The first match
/// applies.
const MOVED: [(&str, &[&str]); 7] = [
    ("purlin_dist::supervisor", &["purlin_supervisor"]),
    ("purlin_dist::exec", &["purlin_programs"]),
    ("purlin_dist::lease", &["purlin_services"]),
    ("purlin_dist", &["purlin_names", "purlin_supervisor", "purlin_programs", "purlin_services"]),
    ("purlin_raft::client", &["purlin_coordination"]),
    ("purlin_raft::coordination", &["purlin_coordination"]),
    ("purlin_raft", &["purlin_consensus", "purlin_coordination", "purlin_services"]),
];

/// Parses a level or a filter such as `info,purlin_net=debug`, and normalizes its levels to
/// [`LOG_LEVELS`]. For example, `WARNING` becomes `warn`.
///
/// A `tracing` filter treats an unknown word as a module name and logs only that module. A misspelt
/// level would therefore disable all logs, including errors. Such a word is rejected unless it
/// looks like a module (`purlin_net`, `hyper::client`) or names a known dependency (`hyper`).
///
/// ```
/// # use purlin_host::config::log_filter::parse_log_filter;
/// assert_eq!(parse_log_filter("Warning,purlin_net=VERBOSE").as_deref(), Ok("warn,purlin_net=debug"));
/// assert!(parse_log_filter("loud").unwrap_err().contains("off, error, warn, info, debug, trace"));
/// ```
///
/// # Errors
/// Returns a message that names the invalid level and lists the valid levels.
pub fn parse_log_filter(text: &str) -> Result<String, String> {
    let directives = split(text)
        .into_iter()
        .map(str::trim)
        .filter(|directive| !directive.is_empty())
        .map(directive)
        .collect::<Result<Vec<_>, _>>()?;
    if directives.is_empty() {
        return Err(format!("no level is given; levels are {}", LOG_LEVELS.join(", ")));
    }
    Ok(directives.join(","))
}

/// Extends a filter so that its directives for `purlin_raft` and `purlin_dist` also match the
/// crates that those two re-export. Pass the result to the `tracing` subscriber.
///
/// The added directives come first, so an explicit directive for the same crate overrides them.
#[must_use]
pub fn expand_log_filter(filter: &str) -> String {
    let mut directives = Vec::new();
    for directive in split(filter) {
        let moved = MOVED.iter().find_map(|(old, new)| {
            let rest = directive.trim().strip_prefix(old)?;
            (rest.is_empty() || rest.starts_with([':', '=', '['])).then_some((new, rest))
        });
        if let Some((paths, rest)) = moved {
            directives.extend(paths.iter().map(|path| format!("{path}{rest}")));
        }
    }
    directives.push(filter.to_owned());
    directives.join(",")
}

/// Splits at commas outside brackets and quotes. Span fields can contain commas too.
fn split(text: &str) -> Vec<&str> {
    let (mut depth, mut is_quoted) = (0_u32, false);
    text.split(|c| {
        match c {
            '"' => is_quoted = !is_quoted,
            '[' | '{' if !is_quoted => depth += 1,
            ']' | '}' if !is_quoted => depth = depth.saturating_sub(1),
            _ => {}
        }
        c == ',' && depth == 0 && !is_quoted
    })
    .collect()
}

fn directive(text: &str) -> Result<String, String> {
    // In `target[span{field=value}]=level`, only an `=` after the `]` introduces a level.
    let spans_end = text.rfind(']').map_or(0, |at| at + 1);
    match text[spans_end..].rsplit_once('=') {
        Some((target, word)) => {
            let level = level(word.trim()).ok_or_else(|| refusal(word))?;
            Ok(format!("{}{}={level}", &text[..spans_end], target.trim()))
        }
        None if spans_end > 0 => Ok(text.to_owned()),
        None => match level(text) {
            Some(level) => Ok(level.to_owned()),
            None if is_module(text) => Ok(text.to_owned()),
            None => Err(refusal(text)),
        },
    }
}

fn refusal(word: &str) -> String {
    let levels = LOG_LEVELS.join(", ");
    format!(
        "{:?} is not a log level; levels are {levels}; use MODULE=LEVEL for one module",
        word.trim()
    )
}

fn is_module(word: &str) -> bool {
    let is_path = word.contains("::") || word.contains('_') || word.starts_with("purlin");
    CRATES.contains(&word)
        || is_path && word.chars().all(|c| c.is_alphanumeric() || matches!(c, '_' | ':' | '-'))
}

/// Maps a level or one of its aliases to the canonical name. Numbers mean the same as in `tracing`.
fn level(word: &str) -> Option<&'static str> {
    Some(match word.to_ascii_lowercase().as_str() {
        "off" | "none" | "silent" | "0" => "off",
        "error" | "err" | "critical" | "crit" | "fatal" | "1" => "error",
        "warn" | "warning" | "2" => "warn",
        "info" | "information" | "notice" | "3" => "info",
        "debug" | "verbose" | "4" => "debug",
        "trace" | "all" | "5" => "trace",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_for_a_released_crate_matches_the_crates_that_replaced_it() {
        for (filter, added) in [
            ("info,purlin_net=debug,purlin_distance", ""),
            ("info,purlin_dist::exec::run=debug", "purlin_programs::run=debug,"),
            (
                "purlin_raft=off",
                "purlin_consensus=off,purlin_coordination=off,purlin_services=off,",
            ),
        ] {
            assert_eq!(expand_log_filter(filter), format!("{added}{filter}"));
        }
    }

    #[test]
    fn usual_spellings_of_levels_are_accepted_in_any_letter_case() {
        let spellings = [
            ("warning", "warn"),
            ("WARN", "warn"),
            (" info ", "info"),
            ("err", "error"),
            ("Error", "error"),
            ("notice", "info"),
            ("verbose", "debug"),
            ("none", "off"),
            ("3", "info"),
            ("info,purlin_net=Warning", "info,purlin_net=warn"),
            ("info, hyper = err ,", "info,hyper=error"),
        ];
        for (text, filter) in spellings {
            assert_eq!(parse_log_filter(text).as_deref(), Ok(filter), "{text:?}");
        }
    }

    #[test]
    fn an_invalid_level_is_refused_with_the_valid_levels() {
        for text in ["loud", "warm", "info,quite", "purlin_net=loud", "purlin_net=", "info;debug"] {
            let refused = parse_log_filter(text).unwrap_err();
            assert!(
                refused.contains("off, error, warn, info, debug, trace"),
                "{text:?}: {refused}"
            );
        }
        assert!(parse_log_filter(" , ").unwrap_err().contains("no level"));
    }

    #[test]
    fn valid_filters_are_not_changed() {
        for text in [
            "info,purlin_net=debug",
            "purlin_net",
            "hyper",
            "hyper::client",
            "[request{path=\"a,b\",method=GET}]=trace",
            "purlin_net[dial]=debug,warn",
            "[dial]",
        ] {
            assert_eq!(parse_log_filter(text).as_deref(), Ok(text));
        }
    }
}
