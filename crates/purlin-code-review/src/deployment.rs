//! The rules for files that are not code: `vm.args`, `env.sh`, `purlin.toml` and Kubernetes manifests.
//!
//! Manifests are read by line, because the templates of Helm are not YAML.

use std::ops::Range;

use toml::de::DeTable;

use crate::facts::mentions;

/// The images of servers that each have a vote in one group.
const VOTING_IMAGES: &[&str] = &["etcd", "zookeeper", "consul"];
const COOKIE_VARIABLES: &[&str] = &["RELEASE_COOKIE", "ERLANG_COOKIE", "ERL_COOKIE"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    /// `vm.args` or `env.sh`.
    Arguments,
    Purlin,
    Kubernetes,
}

/// A check's id, the place and the text of a finding.
pub(crate) type Found = (&'static str, Range<usize>, String);

/// A line that is no comment, with its place.
type Line<'a> = (Range<usize>, &'a str);

pub(crate) fn review(format: Format, source: &str) -> Result<Vec<Found>, String> {
    let mut start = 0;
    let lines = source.split_inclusive('\n').map(|line| {
        let at = start + line.len() - line.trim_start().len();
        start += line.len();
        (at..at + line.trim().len(), line.trim())
    });
    let lines: Vec<_> = lines.filter(|(_, line)| !line.starts_with('#')).collect();
    Ok(match format {
        Format::Arguments => lines.iter().filter_map(cookie_argument).collect(),
        Format::Purlin => voters(source)?.into_iter().collect(),
        Format::Kubernetes => {
            lines.split(|(_, line)| line.starts_with("---")).flat_map(manifest).collect()
        }
    })
}

fn is_literal(value: &str) -> bool {
    let value = value.trim().trim_matches(['"', '\'']);
    // The default in `${NAME:-default}` is a literal too.
    let value = value.split_once(":-").map_or(value, |(_, default)| default.trim_end_matches('}'));
    !value.is_empty() && !value.contains(['$', '{', '<', '`', '%'])
}

fn cookie_argument((at, line): &Line<'_>) -> Option<Found> {
    let assigned = || {
        let (name, value) = line.split_once('=')?;
        COOKIE_VARIABLES.iter().any(|it| name.ends_with(it)).then_some(value)
    };
    let flag = line.split_once("-setcookie ").filter(|(before, _)| {
        before.is_empty() || before.starts_with(['-', '+']) || before.contains('=')
    });
    let value = flag.map(|(_, value)| value).or_else(assigned)?;
    is_literal(value.split_whitespace().next()?)
        .then(|| ("CODE-022", at.clone(), "the cookie is in this file".to_owned()))
}

fn even(count: usize, at: Range<usize>) -> Option<Found> {
    (count > 0 && count.is_multiple_of(2))
        .then(|| ("CODE-023", at, format!("the group has {count} voters")))
}

fn voters(source: &str) -> Result<Option<Found>, String> {
    let file =
        DeTable::parse(source).map_err(|error| format!("invalid TOML: {}", error.message()))?;
    let Some(voters) = file.get_ref().get("raft").and_then(|raft| raft.get_ref().get("voters"))
    else {
        return Ok(None);
    };
    let listed = voters.get_ref().as_array().map(|it| it.len());
    let count = listed.or_else(|| Some(voters.get_ref().as_str()?.split(',').count()));
    Ok(count.and_then(|count| even(count, voters.span())))
}

/// Returns the value of `key`, in block style or flow style.
fn value<'a>(line: &'a str, key: &str) -> Option<&'a str> {
    let (before, rest) = line.split_once(&format!("{key}:"))?;
    let rest = rest.split(" #").next()?.trim();
    let rest = if before.contains('{') { rest.trim_end_matches(['}', ',', ' ']) } else { rest };
    (!before.ends_with(char::is_alphanumeric)).then(|| rest.trim_matches(['"', '\'']))
}

/// Finds the literal values of these variables, as keys or as items of `env`.
fn variables<'a>(lines: &[Line<'a>], names: &[&str]) -> Vec<Line<'a>> {
    let of = |(index, (at, line)): (usize, &Line<'a>)| {
        let name = names.iter().find(|name| line.contains(*name))?;
        let inline = value(line, name).or_else(|| value(line, "value"));
        // The other key of the item follows its first line, or is that line.
        let other = if line.starts_with('-') { index + 1 } else { index.wrapping_sub(1) };
        let beside =
            || lines.get(other).and_then(|(at, line)| Some((at.clone(), value(line, "value")?)));
        inline.map(|it| (at.clone(), it)).or_else(beside)
    };
    lines.iter().enumerate().filter_map(of).filter(|(_, value)| is_literal(value)).collect()
}

fn manifest(lines: &[Line<'_>]) -> Vec<Found> {
    let all =
        |key| lines.iter().filter_map(move |(at, line)| Some((at.clone(), value(line, key)?)));
    let cookies = variables(lines, COOKIE_VARIABLES).into_iter();
    let mut found: Vec<_> = cookies
        .map(|(at, _)| ("CODE-022", at, "the cookie is in this manifest".to_owned()))
        .collect();
    let voters = variables(lines, &["PURLIN_RAFT__VOTERS"]).into_iter();
    found.extend(voters.filter_map(|(at, voters)| even(voters.split(',').count(), at)));
    let Some((set, _)) = all("kind").find(|(_, kind)| *kind == "StatefulSet") else { return found };
    let is_voter = |image: &str| {
        VOTING_IMAGES.contains(
            &image.rsplit('/').next().and_then(|it| it.split(':').next()).unwrap_or_default(),
        )
    };
    let replicas = all("replicas").find_map(|(at, count)| Some((at, count.parse::<usize>().ok()?)));
    if let Some((at, count)) =
        replicas.clone().filter(|_| all("image").any(|(_, image)| is_voter(image)))
    {
        found.extend(even(count, at));
    }
    let has = |text| lines.iter().any(|(_, line)| mentions(line, &[text]));
    if has("/v1/health/ready")
        && has("voters")
        && !has("parallel")
        && replicas.is_some_and(|(_, count)| count > 1)
    {
        found.push((
            "CODE-028",
            set,
            "each pod waits until the previous one is ready, which needs all voters".to_owned(),
        ));
    }
    found
}
