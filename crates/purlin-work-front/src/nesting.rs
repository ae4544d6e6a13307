//! Bounds the nesting of JSON that the node stores as text.
//!
//! Listings embed such text, so one very deep value would make a whole listing unreadable for
//! clients with a recursive parser.

use purlin_handler::Problem;

/// The bound of serde_json, which applies to all other JSON bodies.
const DEPTH_MAX: usize = 128;

/// Refuses `text` if its arrays and objects are nested too deeply. Does not validate it otherwise.
pub(crate) fn check(text: &[u8]) -> Result<(), Problem> {
    if purlin_api::is_nested_beyond(text, DEPTH_MAX) {
        let bound = format!("{DEPTH_MAX} levels");
        let detail = format!("the nesting of the body exceeds limit {bound}");
        return Err(Problem::bad_input("body", "", &bound, detail));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_open_brackets_outside_strings_count() {
        let is_allowed = |text: String| check(text.as_bytes()).is_ok();
        let deepest = "[".repeat(DEPTH_MAX);
        assert!(is_allowed(format!(r#"{deepest}"\"[{{""#)));
        assert!(is_allowed("[]{}".repeat(1_000)));
        assert!(!is_allowed(format!(r#"{deepest}"\\",{{"#)));
    }
}
