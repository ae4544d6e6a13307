//! The advice, and its text and JSON forms.

use serde::{Deserialize, Serialize};

use crate::value::Value;

const COLUMNS: usize = 80;

/// The advice for one service or cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Report {
    /// The lowest level that is enough, from 0 to 4.
    pub level: u8,
    /// The number of nodes.
    pub nodes: u64,
    /// The cargo features of `purlin` to enable. Empty for a running cluster.
    pub features: Vec<&'static str>,
    /// The first node's `purlin.toml`. Empty if none is needed, and for a running cluster.
    pub config: String,
    /// What the matching rules recommend.
    pub recommendations: Vec<Recommendation>,
    /// The answers or measurements that the advice depends on.
    pub inputs: Vec<Input>,
    /// The rules that were tried, in order. Clear it to omit the explanation.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub path: Vec<Step>,
}

/// The result of one matching rule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Recommendation {
    /// The rule's id.
    pub rule: &'static str,
    /// The part of the report.
    pub section: Section,
    /// The data set, or `None` for the whole service.
    pub data: Option<String>,
    /// The advice.
    pub text: String,
    /// The ways to resolve a contradiction. The rest of the report assumes the first.
    pub choices: Vec<String>,
    /// The ids of the related checks of `purlin review`.
    pub checks: &'static [String],
    /// The page to read, relative to the repository.
    pub page: Option<&'static str>,
}

/// A part of the report.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Section {
    /// Requirements that cannot all be met.
    Contradiction,
    /// The conclusion in one sentence.
    Summary,
    /// What to use of Purlin.
    #[default]
    Design,
    /// What to keep in another system.
    Outside,
    /// How to deploy the cluster.
    Setup,
    /// What can go wrong in this design.
    FailureMode,
    /// What would justify a higher level.
    StepUp,
    /// What would allow a lower level or fewer nodes.
    StepDown,
}

/// One answer or measurement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Input {
    /// The data set, or `None` for the whole service.
    pub data: Option<String>,
    /// The id of the question or measurement.
    pub id: &'static str,
    /// The value with its unit.
    pub value: String,
    /// Where the value came from.
    pub source: Source,
}

/// The origin of an [`Input`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Source {
    /// The user gave the answer.
    Given,
    /// The answer is the question's default.
    Assumed,
    /// The user gave the answer, but the question does not apply.
    NotApplicable,
    /// The running cluster reported the value.
    Measured,
}

/// One rule that was tried.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Step {
    /// The name of the decision tree.
    pub tree: &'static str,
    /// The data set, or `None` for the whole service.
    pub data: Option<String>,
    /// The rule's id.
    pub rule: &'static str,
    /// Whether the rule applied.
    pub matched: bool,
    /// The condition that held, or its part that failed, with the values.
    pub condition: String,
}

impl Input {
    pub(crate) fn new(data: Option<&str>, id: &'static str, value: &Value, source: Source) -> Self {
        Self { data: data.map(str::to_owned), id, value: value.to_string(), source }
    }
}

impl Report {
    /// Returns whether some requirements cannot be met together.
    #[must_use]
    pub fn has_contradictions(&self) -> bool {
        self.section(Section::Contradiction).next().is_some()
    }

    /// Returns the report as one line of JSON.
    #[must_use]
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).expect("a report is plain data")
    }

    /// Returns the report as text. Only headings and the summary are not indented.
    #[must_use]
    pub fn to_text(&self) -> String {
        let mut out = String::new();
        self.write_section(
            &mut out,
            Section::Contradiction,
            "These requirements cannot all be met",
        );
        if self.has_contradictions() {
            out += "\nThe advice below assumes choice 1 in each case.\n\n";
        }
        for summary in self.section(Section::Summary) {
            wrap(&mut out, "", &format!("{} ({})", summary.text, summary.rule));
        }
        self.write_section(&mut out, Section::Design, "Design");
        self.write_section(&mut out, Section::Outside, "Keep outside Purlin");
        if self.inputs.iter().all(|input| input.source != Source::Measured) {
            self.write_setup(&mut out);
        }
        self.write_section(&mut out, Section::FailureMode, "Failure modes");
        self.write_section(&mut out, Section::StepUp, "When to step up");
        self.write_section(&mut out, Section::StepDown, "When to step down");
        self.write_inputs(&mut out, Source::Measured, "Measured");
        self.write_inputs(&mut out, Source::Given, "Your answers");
        self.write_inputs(&mut out, Source::NotApplicable, "Answers that do not apply here");
        self.write_inputs(&mut out, Source::Assumed, "Assumed answers: check these");
        self.write_path(&mut out);
        out.trim_start().to_owned()
    }

    fn section(&self, section: Section) -> impl Iterator<Item = &Recommendation> {
        self.recommendations.iter().filter(move |it| it.section == section)
    }

    fn write_section(&self, out: &mut String, section: Section, title: &str) {
        for (index, item) in self.section(section).enumerate() {
            if index == 0 {
                *out += &format!("\n{title}\n");
            }
            let mut text = item.data.as_ref().map_or_else(String::new, |name| format!("{name}: "));
            text += &item.text;
            text.extend(item.page.map(|page| format!(" See {page}.")));
            if !item.checks.is_empty() {
                text += &format!(" Review: {}.", item.checks.join(", "));
            }
            wrap(out, &format!("  {:<13}", item.rule), &text);
            for (choice, number) in item.choices.iter().zip(1..) {
                wrap(out, &format!("{number:>16}. "), choice);
            }
        }
    }

    fn write_setup(&self, out: &mut String) {
        self.write_section(out, Section::Setup, "Deployment");
        *out += "\nCargo features\n";
        *out += "  cargo add purlin --path ../purlin/crates/purlin --no-default-features";
        if !self.features.is_empty() {
            *out += &format!(" \\\n    --features {}", self.features.join(","));
        }
        *out += "\n";
        if !self.config.is_empty() {
            *out += "\nConfiguration (purlin.toml of the first node)\n";
            out.extend(self.config.lines().map(|line| format!("  {line}\n")));
        }
    }

    fn write_inputs(&self, out: &mut String, source: Source, title: &str) {
        let inputs: Vec<_> = self.inputs.iter().filter(|input| input.source == source).collect();
        if !inputs.is_empty() {
            *out += &format!("\n{title}\n");
        }
        for inputs in inputs.chunk_by(|one, next| one.data == next.data) {
            let pairs = inputs.iter().map(|it| format!("{}={} ", it.id, it.value.replace(' ', "")));
            let name = inputs[0].data.as_deref().unwrap_or("service");
            wrap(out, &format!("  {name:<12} "), &pairs.collect::<String>());
        }
    }

    fn write_path(&self, out: &mut String) {
        if !self.path.is_empty() {
            *out += "\nPath through the decision trees\n";
        }
        for steps in self.path.chunk_by(|one, next| one.tree == next.tree && one.data == next.data)
        {
            let data = steps[0].data.as_ref().map_or_else(String::new, |name| format!(": {name}"));
            *out += &format!("  {}{data}\n", steps[0].tree);
            for step in steps {
                let result = if step.matched { "yes" } else { "no" };
                wrap(out, &format!("    {:<13}{result:<4}", step.rule), &step.condition);
            }
        }
    }
}

/// Appends `label` and `text`, wrapped with a hanging indent. Code in backticks stays on one line.
pub(crate) fn wrap(out: &mut String, label: &str, text: &str) {
    let indent = label.chars().count();
    let (mut column, mut in_code) = (indent, false);
    *out += label;
    let words = text.split(|c: char| {
        in_code ^= c == '`';
        c.is_whitespace() && !in_code
    });
    for (index, word) in words.filter(|word| !word.is_empty()).enumerate() {
        let width = word.chars().count();
        if index > 0 && column + 1 + width > COLUMNS {
            *out += &format!("\n{:indent$}", "");
            column = indent;
        } else if index > 0 {
            *out += " ";
            column += 1;
        }
        *out += word;
        column += width;
    }
    *out += "\n";
}
