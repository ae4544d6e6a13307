//! The answers to the questions, from prompts, flags or a TOML file.

use crate::{
    facts::Facts,
    input::{InputError, normalize, suggestion},
    question::{DATA_QUESTIONS, Question, SERVICE_QUESTIONS},
    report::{Input, Report, Source},
    value::Value,
    walk::{DataSet, Walk},
};

const DATA_SETS_MAX: usize = 64;
const NAME_CHARS_MAX: usize = 64;

/// The requirements of one service. A question without an answer gets its default.
///
/// A `data` parameter is the name of a data set, or `None` for the whole service.
#[derive(Debug, Clone, Default)]
pub struct Answers {
    /// Sorted, so that prompts, flags and files give the same advice.
    data_sets: Vec<String>,
    given: Vec<GivenAnswer>,
}

#[derive(Debug, Clone)]
struct GivenAnswer {
    data: Option<String>,
    id: &'static str,
    /// The answer as typed. A displayed value may be rounded.
    text: String,
    value: Value,
}

impl Answers {
    /// Reads the service's answers from the top level, and each data set from `[data.NAME]`.
    ///
    /// # Errors
    /// The text is not TOML, or has an unknown key or an invalid answer.
    pub fn from_toml(text: &str) -> Result<Self, InputError> {
        let table: toml::Table = text.parse().map_err(|error| {
            InputError(format!("{error}Words and numbers with a unit need quotes: load = \"10k\""))
        })?;
        let not_a_table = || InputError("write each data set as a table: [data.NAME]".to_owned());
        let mut answers = Self::default();
        for (key, value) in &table {
            if normalize(key) != "data" {
                answers.set(None, key, &plain(value))?;
                continue;
            }
            for (name, keys) in value.as_table().ok_or_else(not_a_table)? {
                answers.add_data(name)?;
                for (key, value) in keys.as_table().ok_or_else(not_a_table)? {
                    answers.set(Some(name), key, &plain(value))?;
                }
            }
        }
        Ok(answers)
    }

    /// Writes a file for [`Answers::from_toml`]. Assumed answers are comments.
    #[must_use]
    pub fn to_toml(&self) -> String {
        let mut file =
            "# Answers for `purlin advise FILE`. Commented keys are assumed.\n".to_owned();
        for data in [None].into_iter().chain(self.data_sets.iter().map(|name| Some(&**name))) {
            if let Some(name) = data {
                let quote = if name.is_ascii() { "" } else { "\"" };
                file += &format!("\n[data.{quote}{name}{quote}]\n");
            }
            for question @ Question { id, prompt, .. } in questions(data) {
                let line = match (self.find(data, id), self.default_for(data, question)) {
                    (Some(given), _) => format!("{id} = \"{}\"", given.text),
                    (None, Some(default)) => format!("# {id} = \"{default}\""),
                    (None, None) => continue,
                };
                file += &format!("{line:<32} # {prompt}\n");
            }
        }
        file
    }

    /// Returns whether there is neither an answer nor a data set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.given.is_empty() && self.data_sets.is_empty()
    }

    /// Adds a data set, unless it exists.
    ///
    /// # Errors
    /// The name is invalid, or there are already 64 data sets.
    pub fn add_data(&mut self, name: &str) -> Result<(), InputError> {
        let is_plain = name.chars().all(|c| c.is_alphanumeric() || "-_".contains(c));
        if !is_plain || !(1..=NAME_CHARS_MAX).contains(&name.chars().count()) {
            let allowed = format!("1 to {NAME_CHARS_MAX} letters, digits, '-' or '_'");
            return Err(InputError(format!("invalid data set name {name:?}: use {allowed}")));
        }
        if let Err(at) = self.data_sets.binary_search_by(|known| (**known).cmp(name)) {
            if self.data_sets.len() == DATA_SETS_MAX {
                let text = format!("more than {DATA_SETS_MAX} data sets: combine similar ones");
                return Err(InputError(text));
            }
            self.data_sets.insert(at, name.to_owned());
        }
        Ok(())
    }

    /// Answers the question `key`, replacing an earlier answer.
    ///
    /// # Errors
    /// The key is unknown, or the answer or the data set's name is invalid.
    pub fn set(&mut self, data: Option<&str>, key: &str, text: &str) -> Result<(), InputError> {
        let locate = |error| match data {
            Some(name) => InputError(format!("data set {name}: {error}")),
            None => error,
        };
        data.map_or(Ok(()), |name| self.add_data(name))?;
        let question = question(data, key).map_err(locate)?;
        let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
        let value = question.parse(&text).map_err(locate)?;
        self.given.retain(|old| (old.data.as_deref(), old.id) != (data, question.id));
        let data = data.map(str::to_owned);
        self.given.push(GivenAnswer { data, id: question.id, text, value });
        Ok(())
    }

    /// Adds or changes a data set that is written as `NAME:KEY=VALUE,KEY=VALUE`.
    ///
    /// # Errors
    /// The text has another form, or [`Answers::set`] fails.
    pub fn set_data(&mut self, text: &str) -> Result<(), InputError> {
        let malformed = || {
            let form = "NAME:KEY=VALUE,... such as carts:kind=set,partition=write";
            InputError(format!("a data set must be {form}, not {text:?}"))
        };
        let (name, mut rest) = text.split_once(':').unwrap_or((text, ""));
        if name.contains('=') {
            return Err(malformed());
        }
        self.add_data(name.trim())?;
        while !rest.trim().is_empty() {
            let (key, after) = rest.split_once('=').ok_or_else(malformed)?;
            // A number may contain commas, so the value ends at the last comma before the next key.
            let end = after.find('=').map_or(Some(after.len()), |next| after[..next].rfind(','));
            let (value, next) = after.split_at(end.ok_or_else(malformed)?);
            self.set(Some(name.trim()), key, value.trim_end_matches(','))?;
            rest = next.trim_start_matches(',');
        }
        Ok(())
    }

    /// Returns the answer that holds if `question` is skipped, or `None` if it does not apply.
    #[must_use]
    pub fn default_for(&self, data: Option<&str>, question: &Question) -> Option<String> {
        self.resolve(data, &mut Vec::new()).get(question.id).map(Value::to_string)
    }

    /// Walks the decision trees.
    #[must_use]
    pub fn advise(&self) -> Report {
        let mut inputs = Vec::new();
        let mut service = self.resolve(None, &mut inputs);
        service.set("mode", Value::word("plan"));
        let data = self.data_sets.iter().map(|name| DataSet {
            name: name.clone(),
            facts: self.resolve(Some(name), &mut inputs),
        });
        Walk::run(service, data.collect(), inputs)
    }

    fn find(&self, data: Option<&str>, id: &str) -> Option<&GivenAnswer> {
        self.given.iter().find(|given| given.id == id && given.data.as_deref() == data)
    }

    /// Returns the answers that apply, with defaults, and appends their sources to `inputs`.
    fn resolve(&self, data: Option<&str>, inputs: &mut Vec<Input>) -> Facts {
        // A default may depend on a given answer to a later question.
        let given = self.given.iter().filter(|given| given.data.as_deref() == data);
        let mut facts = Facts(given.map(|given| (given.id, given.value.clone())).collect());
        if data.is_none() {
            // A data set that must be available in a partition implies several nodes.
            let mut wishes = self.given.iter().filter(|given| given.id == "partition");
            let available = wishes.find(|given| given.value != Value::word("refuse"));
            facts.0.extend(available.map(|given| (given.id, given.value.clone())));
        }
        for question in questions(data) {
            let (value, source) = match (self.find(data, question.id), facts.satisfy(question.when))
            {
                (Some(given), true) => (given.value.clone(), Source::Given),
                (Some(given), false) => (given.value.clone(), Source::NotApplicable),
                (None, true) => {
                    let default = question.parse(question.default(&facts));
                    (default.expect("defaults are built in and tested"), Source::Assumed)
                }
                (None, false) => continue,
            };
            inputs.push(Input::new(data, question.id, &value, source));
            facts.0.retain(|(id, _)| *id != question.id);
            if source != Source::NotApplicable {
                facts.set(question.id, value);
            }
        }
        facts
    }
}

fn questions(data: Option<&str>) -> &'static [Question] {
    if data.is_some() { DATA_QUESTIONS } else { SERVICE_QUESTIONS }
}

fn question(data: Option<&str>, key: &str) -> Result<&'static Question, InputError> {
    let id = normalize(key);
    let find = |table: &'static [Question]| table.iter().find(|question| question.id == id);
    find(questions(data)).ok_or_else(|| {
        InputError(if find(SERVICE_QUESTIONS).is_some() {
            format!(
                "{id} describes the whole service: put it before the first table, or use --{id}"
            )
        } else if find(DATA_QUESTIONS).is_some() {
            format!("{id} describes one data set: put it under [data.NAME]")
        } else {
            let mut ids = questions(data).iter().map(|question| question.id);
            let known = Value::Words(ids.clone().collect());
            format!("unknown key {key:?}: the keys are {known}{}", suggestion(&id, &mut ids))
        })
    })
}

/// Converts a TOML value to the text that would be typed at a prompt.
fn plain(value: &toml::Value) -> String {
    match value {
        toml::Value::String(text) => text.clone(),
        toml::Value::Array(items) => items.iter().map(plain).collect::<Vec<_>>().join(", "),
        other => other.to_string(),
    }
}
