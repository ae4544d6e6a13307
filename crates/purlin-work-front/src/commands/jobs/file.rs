//! Splits a file of jobs into records: JSON lines, a JSON array, or TOML tables.

use std::path::Path;

use purlin_command::{Failure, files::read_text, input::read_input};
use serde::Deserialize;
use serde_json::{Value, value::RawValue};

/// The size of a file. It equals the default capacity of a job store.
const FILE_BYTES_MAX: usize = 1 << 30;
const EXTENSIONS: [&str; 4] = ["jsonl", "ndjson", "json", "toml"];

/// Receives the JSON text of one object. The caller adds the position to its error.
type Visit<'a> = &'a mut dyn FnMut(&str) -> Result<(), String>;

/// Reads a text file, or standard input if `path` is `-`.
pub(super) fn read(path: &Path) -> Result<String, Failure> {
    if path == "-" {
        let bytes = read_input(std::io::stdin(), FILE_BYTES_MAX)?;
        return purlin_core::text::decode(&bytes).map_err(Failure::not_done);
    }
    if path.metadata().is_ok_and(|file| file.len() > FILE_BYTES_MAX as u64) {
        return Err(Failure::NotDone(format!("{} exceeds limit 1 GiB: split it", path.display())));
    }
    read_text(path).map_err(Failure::NotDone)
}

/// Whether `word` names standard input or an existing file of jobs.
pub(super) fn is_file_name(word: &str) -> bool {
    word == "-" || (extension(word.as_ref()).is_some() && Path::new(word).is_file())
}

/// Visits each record in order. Without a known extension, the content decides the format.
pub(super) fn for_each_record(path: &Path, text: &str, visit: Visit<'_>) -> Result<(), String> {
    let start = skip_separators(text);
    let is_toml = match extension(path) {
        Some(extension) => extension == "toml",
        None if start.starts_with(['{', '[']) => start.starts_with("[["),
        None => start.lines().next().is_some_and(|line| line.contains('=')),
    };
    if is_toml { toml_records(text, visit) } else { json_records(text, visit) }
}

/// Detects a file of whole jobs that was given as a file of arguments, and the reverse.
pub(super) fn check_layout(record: &str, only_args: bool) -> Result<(), String> {
    let Ok(Value::Object(fields)) = serde_json::from_str(record) else { return Ok(()) };
    let has = |name| fields.keys().any(|key| key.trim().eq_ignore_ascii_case(name));
    let why = match (only_args, has("kind"), has("args")) {
        (true, true, true) => "this is a whole job, not only its arguments: omit KIND",
        (false, false, false) => {
            "the field \"kind\" is missing; if the file holds only arguments, give KIND before --file"
        }
        _ => return Ok(()),
    };
    Err(why.to_owned())
}

fn extension(path: &Path) -> Option<&'static str> {
    let extension = path.extension()?;
    EXTENSIONS.into_iter().find(|known| extension.eq_ignore_ascii_case(known))
}

fn json_records(text: &str, visit: Visit<'_>) -> Result<(), String> {
    /// The body of `POST /v1/jobs`.
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Body<'a> {
        #[serde(borrow)]
        jobs: &'a RawValue,
    }
    let line_of =
        |part: &str| text[..part.as_ptr().addr() - text.as_ptr().addr()].split('\n').count();
    let mut rest = skip_separators(text);
    if rest.starts_with('{')
        && let Ok(Body { jobs }) = serde_json::from_str(rest)
    {
        rest = jobs.get();
    }
    let mut is_in_array = false;
    while let Some(first) = rest.chars().next() {
        let length = match (first, is_in_array) {
            ('[', false) | (']', true) => {
                is_in_array = !is_in_array;
                1
            }
            ('{', _) => {
                let record =
                    <&RawValue>::deserialize(&mut serde_json::Deserializer::from_str(rest));
                let record =
                    record.map_err(|error| syntax_error(rest, line_of(rest), &error))?.get();
                visit(record).map_err(|why| format!("line {}: {why}", line_of(rest)))?;
                record.len()
            }
            _ => {
                let remedy = "use JSON lines, a JSON array or TOML";
                return Err(format!(
                    "line {}: expected '{{', not {first:?}; {remedy}",
                    line_of(rest)
                ));
            }
        };
        rest = skip_separators(&rest[length..]);
    }
    if is_in_array {
        Err("the array has no closing ]; is the file truncated?".to_owned())
    } else {
        Ok(())
    }
}

/// Describes an error in `record`, which starts at line `first` of the file.
fn syntax_error(record: &str, first: usize, error: &serde_json::Error) -> String {
    let message = error.to_string();
    let cause = message.split(" at line ").next().unwrap_or_default();
    let line = record.lines().nth(error.line().saturating_sub(1)).unwrap_or_default();
    let near = &line[line.floor_char_boundary(error.column().saturating_sub(12))..];
    let cause =
        if near.is_empty() { cause.to_owned() } else { format!("{cause} near `{near:.24}`") };
    match error.line() {
        lines @ 2.. => format!("lines {first} to {}: invalid JSON: {cause}", first + lines - 1),
        _ => format!("line {first}: invalid JSON: {cause}"),
    }
}

/// Skips white space, commas, comment lines, and the marks that concatenated files contain.
fn skip_separators(mut text: &str) -> &str {
    loop {
        text =
            text.trim_start_matches(|c: char| c.is_whitespace() || ",\u{feff}\u{1a}".contains(c));
        if !text.starts_with('#') && !text.starts_with("//") {
            return text;
        }
        text = text.trim_start_matches(|c| c != '\n' && c != '\r');
    }
}

fn toml_records(text: &str, visit: Visit<'_>) -> Result<(), String> {
    let file: toml::Table =
        text.parse().map_err(|error| format!("{error}").trim_end().to_owned())?;
    let is_list =
        |name: &str| name.eq_ignore_ascii_case("jobs") || name.eq_ignore_ascii_case("job");
    let mut number = 0;
    for (name, tables) in &file {
        let tables =
            tables.as_array().filter(|it| is_list(name) && it.iter().all(toml::Value::is_table));
        let tables = tables.ok_or_else(|| {
            format!(
                "unexpected key {name:?}: start each job with the line [[jobs]]; a file that \
                 defines kinds belongs to `purlin up --work FILE`"
            )
        })?;
        for table in tables {
            number += 1;
            let visited = to_json(table).and_then(|record| visit(&record.to_string()));
            visited.map_err(|why| format!("[[{name}]] number {number}: {why}"))?;
        }
    }
    Ok(())
}

/// Converts a TOML value. serde would turn a date into an object, and `nan` into `null`.
fn to_json(value: &toml::Value) -> Result<Value, String> {
    Ok(match value {
        toml::Value::String(text) => text.as_str().into(),
        toml::Value::Integer(number) => (*number).into(),
        toml::Value::Float(number) if number.is_finite() => (*number).into(),
        toml::Value::Float(number) => {
            return Err(format!("JSON has no {number}: write it as a string"));
        }
        toml::Value::Boolean(flag) => (*flag).into(),
        toml::Value::Datetime(time) => time.to_string().into(),
        toml::Value::Array(items) => {
            Value::Array(items.iter().map(to_json).collect::<Result<_, _>>()?)
        }
        toml::Value::Table(table) => {
            let mut fields = serde_json::Map::new();
            for (name, value) in table {
                fields.insert(name.clone(), to_json(value)?);
            }
            fields.into()
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn records(text: &str) -> Result<Vec<String>, String> {
        let mut records = Vec::new();
        for_each_record("-".as_ref(), text, &mut |record| {
            records.push(crate::commands::prepare_job(record, "{}")?);
            Ok(())
        })?;
        Ok(records)
    }

    #[test]
    fn every_layout_gives_the_same_jobs() {
        for text in [
            "{\"kind\":\"a\"}\n{\"kind\":\"b\"}",
            "# monday\r{\"Kind\": \"a\"},\r\n\n\u{feff}{\n \"kind\": \"b\"\n}\n// end",
            r#"[{"kind": "a"}, {"kind": "b"},]"#,
            r#"{"jobs": [{"kind": "a"}, {"kind": "b"}]}"#,
            "# monday\n[[jobs]]\nkind = 'a'\n[[jobs]]\nKIND = 'b'",
        ] {
            assert_eq!(records(text).unwrap(), [r#"{"kind":"a"}"#, r#"{"kind":"b"}"#], "{text}");
        }
    }

    #[test]
    fn an_error_names_its_position() {
        for (text, expected) in [
            ("{\"kind\":\"a\"}\n\n{\"kind\":\"b\",\"qeue\":1}", "line 3: unknown field"),
            ("\n{\"kind\":\"a\"\n{\"kind\":\"b\"}", "lines 2 to 3: invalid JSON"),
            ("{\"args\": NaN}", "near `{\"args\": NaN}`"),
            ("kind,order\na,7", "line 1: expected '{'"),
            ("[{\"kind\":\"a\"},", "truncated"),
            ("[[jobs]]\nkind = 'a'\n[[jobs]]\nkind = 'a'\nargs.x = nan", "number 2: JSON has no"),
            ("queue = 'q'\n[[jobs]]\nkind = 'a'", "unexpected key \"queue\""),
        ] {
            let message = records(text).unwrap_err();
            assert!(message.contains(expected), "{text}: {message}");
        }
    }

    #[test]
    fn a_toml_time_becomes_a_string() {
        let jobs = records("[[jobs]]\nkind = 'a'\nat = 2030-01-31T07:00:00Z").unwrap();
        assert!(jobs[0].contains(r#""at":"2030-01-31T07:00:00Z""#), "{jobs:?}");
    }
}
