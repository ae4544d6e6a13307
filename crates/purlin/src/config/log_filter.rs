//! `log.level`: a level, or a filter with a level per module.

/// The levels of `log.level`, from least to most verbose.
pub const LOG_LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];

/// Dependencies whose bare crate names would otherwise be rejected as misspelt levels.
const CRATES: [&str; 9] =
    ["axum", "h2", "hyper", "openraft", "reqwest", "rustls", "tokio", "tonic", "tower"];

/// Parses a level or a filter such as `info,purlin_net=debug`, and normalizes its levels to
/// [`LOG_LEVELS`]. For example, `WARNING` becomes `warn`.
///
/// A `tracing` filter treats an unknown word as a module name and logs only that module. A misspelt
/// level would therefore disable all logs, including errors. Such a word is rejected unless it
/// looks like a module (`purlin_net`, `hyper::client`) or names a known dependency (`hyper`).
///
/// ```
/// use purlin::config::parse_log_filter;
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
        return Err(format!("there is no level; levels are {}", LOG_LEVELS.join(", ")));
    }
    Ok(directives.join(","))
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
        "{:?} is no level; levels are {levels}, and MODULE=LEVEL is for one module",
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
    fn a_word_that_is_no_level_is_refused_with_the_list() {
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
    fn filters_for_modules_and_spans_stay_as_they_are() {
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
