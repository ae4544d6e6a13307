//! Decides which changes of a shape are safe. After a safe change, each release reads every value that the former
//! type could hold, whichever release has written it.

use std::collections::BTreeMap;

use super::{
    Encoding,
    outline::{DEFAULT, OPTIONAL, VARIANT, is_within},
    record::{Record, Section},
};

/// Lists the unsafe changes, each with its remedy.
pub(super) fn unsafe_changes(old: &Record, new: &Record) -> Vec<String> {
    let mut all = Vec::new();
    for (name, before) in &old.0 {
        let faults = match new.0.get(name) {
            None => {
                vec!["it is gone: keep it for as long as the former release may use it".to_owned()]
            }
            Some(now) if now.version > before.version => Vec::new(),
            Some(now) if now.version < before.version => {
                vec![format!("its version has fallen from {} to {}", before.version, now.version)]
            }
            Some(now) => compare(before, now),
        };
        all.extend(faults.iter().map(|fault| format!("{name}: {fault}")));
    }
    all
}

fn compare(old: &Section, new: &Section) -> Vec<String> {
    let [before, now] = [old, new].map(|it| {
        BTreeMap::from_iter(it.lines.iter().map(|(path, text)| (path.as_str(), text.as_str())))
    });
    // The parts of a field that is added, removed or replaced are not judged again.
    let (mut faults, mut judged) = (Vec::new(), Vec::<&str>::new());
    for (path, _) in old.lines.iter().chain(&new.lines) {
        if judged.iter().any(|it| it == path || is_within(path, it)) {
            continue;
        }
        let fault = match (before.get(path.as_str()), now.get(path.as_str())) {
            (Some(was), Some(is)) if keeps_meaning(new.encoding, was, is) => continue,
            (Some(was), Some(is)) => Some(format!(
                "was `{was}` and is `{is}`: change it back, and {}",
                if new.encoding == Encoding::Postcard { "use a new type" } else { "add a new field" }
            )),
            (None, Some(is)) => judge_addition(new.encoding, is).map(str::to_owned),
            (_, None) => Some(
                "is removed or renamed: keep the stored name with `#[serde(rename = \"…\")]`, or keep it unused"
                    .to_owned(),
            ),
        };
        faults.extend(fault.map(|it| format!("`{path}` {it}")));
        judged.push(path);
    }
    faults
}

fn has_mark(text: &str, mark: &str) -> bool {
    text.split(", ").skip(1).any(|it| it == mark)
}

fn judge_addition(encoding: Encoding, text: &str) -> Option<&'static str> {
    let may_lack = has_mark(text, DEFAULT);
    match encoding {
        _ if has_mark(text, VARIANT) => None,
        Encoding::Json if may_lack => None,
        Encoding::Json => Some(
            "is new, and earlier values lack it: make it an `Option`, or give it `#[serde(default)]`",
        ),
        Encoding::Message if may_lack && text.starts_with(OPTIONAL) => None,
        Encoding::Message => Some("is new, and the former release refuses it: make it an `Option`"),
        Encoding::Postcard => Some("is new, and earlier values lack it: use a new type"),
    }
}

fn keeps_meaning(encoding: Encoding, was: &str, is: &str) -> bool {
    if was == is || encoding == Encoding::Postcard {
        return was == is;
    }
    let [old, new] = [was, is].map(|it| it.split(", ").next().unwrap_or(it));
    let widens = |new: &str| new == old || is_wider(old, new);
    (has_mark(is, DEFAULT) || !has_mark(was, DEFAULT))
        && (widens(new)
            || (!old.starts_with(OPTIONAL) && new.strip_prefix(OPTIONAL).is_some_and(widens)))
}

/// Whether both are integers, and `new` has all values of `old`.
fn is_wider(old: &str, new: &str) -> bool {
    if let (Some(old), Some(new)) = (old.strip_prefix(OPTIONAL), new.strip_prefix(OPTIONAL)) {
        return is_wider(old, new);
    }
    let integer = |text: &str| {
        let bits = text.strip_prefix(['u', 'i'])?.parse::<u8>().ok()?;
        Some((text.starts_with('i'), bits))
    };
    integer(old).zip(integer(new)).is_some_and(|(old, new)| new.0 >= old.0 && new.1 > old.1)
}
