//! Extracts links, headings and inline code from Markdown.

use std::collections::BTreeSet;

/// The lines of a document outside fenced code, with their numbers from 1.
fn prose(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut fenced = false;
    text.lines().enumerate().filter_map(move |(index, line)| {
        if line.trim_start().starts_with("```") {
            fenced = !fenced;
            return None;
        }
        (!fenced).then_some((index + 1, line))
    })
}

/// Every piece of inline code outside fenced code, with its line.
pub(crate) fn code_spans(text: &str) -> Vec<(usize, &str)> {
    prose(text)
        .flat_map(|(number, line)| {
            line.split('`')
                .enumerate()
                .filter(|(piece, _)| piece % 2 == 1)
                .map(move |(_, span)| (number, span))
        })
        .collect()
}

/// The targets of all inline links outside code, with their lines.
pub(crate) fn links(text: &str) -> Vec<(usize, &str)> {
    let mut found = Vec::new();
    for (number, line) in prose(text) {
        for (piece, outside) in line.split('`').enumerate() {
            // A link whose text ends in code continues after the closing backtick.
            if piece % 2 == 1 {
                continue;
            }
            for target in outside.split("](").skip(1) {
                if let Some((target, _)) = target.split_once([')', ' ']) {
                    found.push((number, target));
                }
            }
        }
    }
    found
}

/// The anchors that GitHub makes of a document's headings.
pub(crate) fn anchors(text: &str) -> BTreeSet<String> {
    prose(text)
        .filter(|(_, line)| line.starts_with('#'))
        .map(|(_, line)| {
            line.trim_start_matches('#')
                .trim()
                .to_lowercase()
                .chars()
                .filter_map(|c| match c {
                    ' ' => Some('-'),
                    c if c.is_alphanumeric() || c == '-' || c == '_' => Some(c),
                    _ => None,
                })
                .collect()
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fenced_code_is_skipped() {
        let text = "[a](b.md) `x`\n```\n[c](d.md) `y`\n```\n[`e`](f.md#g)\n";
        assert_eq!(links(text), [(1, "b.md"), (5, "f.md#g")]);
        assert_eq!(code_spans(text), [(1, "x"), (5, "e")]);
    }

    #[test]
    fn a_heading_becomes_the_anchor_that_github_makes_of_it() {
        assert!(anchors("## What `up` does, and why").contains("what-up-does-and-why"));
    }
}
