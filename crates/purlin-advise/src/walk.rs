//! Evaluates the decision trees and collects their recommendations.

use crate::{
    facts::{Facts, comparisons},
    report::{Input, Recommendation, Report, Section, Step},
    rule::{Rule, TREES, Tree},
    sizing,
    value::Value,
};

pub(crate) struct DataSet {
    pub(crate) name: String,
    pub(crate) facts: Facts,
}

/// The state of one evaluation. A `data` parameter is an index into `data_sets`.
#[derive(Default)]
pub(crate) struct Walk {
    service: Facts,
    data_sets: Vec<DataSet>,
    uses: Vec<&'static str>,
    settings: Vec<String>,
    report: Report,
}

impl Walk {
    pub(crate) fn run(service: Facts, data_sets: Vec<DataSet>, inputs: Vec<Input>) -> Report {
        let mut walk = Self { service, data_sets, ..Self::default() };
        for tree in &*TREES {
            if tree.per_data_set {
                (0..walk.data_sets.len()).for_each(|data| walk.evaluate(tree, Some(data)));
            } else {
                walk.evaluate(tree, None);
            }
        }
        let nodes = walk.facts(None).number("node-count").unwrap_or(1);
        Report { nodes, inputs, config: config_file(&walk.settings), ..walk.report }
    }

    fn facts(&self, data: Option<usize>) -> Facts {
        let mut facts = sizing::thresholds();
        facts.0.extend_from_slice(&self.service.0);
        facts.set("level", Value::count(self.report.level.into()));
        facts.set("data-sets", Value::count(self.data_sets.len() as u64));
        facts.set("uses", Value::Words(self.uses.clone()));
        facts.set("features", Value::Words(self.report.features.clone()));
        sizing::derive_service(&mut facts);
        if let Some(data) = data {
            facts.0.extend_from_slice(&self.data_sets[data].facts.0);
            let mut others: Vec<_> = self.data_sets.iter().map(|set| &set.facts).collect();
            others.remove(data);
            sizing::derive_data(&mut facts, &others);
        }
        facts
    }

    fn evaluate(&mut self, tree: &'static Tree, data: Option<usize>) {
        let mut facts = self.facts(data);
        if !facts.satisfy(&tree.when) {
            return;
        }
        for rule in &tree.rules {
            let matched = facts.satisfy(&rule.when);
            // Where all matches apply, a rule that does not match is not part of the path.
            if matched || !tree.all {
                self.report.path.push(Step {
                    tree: &tree.name,
                    data: self.name(data),
                    rule: &rule.id,
                    matched,
                    condition: facts.explain(&rule.when),
                });
            }
            if matched {
                self.recommend(rule, rule.section.unwrap_or(tree.section), data, &facts);
                self.assign(&rule.set, data);
                if !tree.all {
                    return;
                }
                facts = self.facts(data);
            }
        }
    }

    fn name(&self, data: Option<usize>) -> Option<String> {
        data.map(|data| self.data_sets[data].name.clone())
    }

    fn recommend(
        &mut self,
        rule: &'static Rule,
        section: Section,
        data: Option<usize>,
        facts: &Facts,
    ) {
        self.report.level = self.report.level.max(rule.level);
        for feature in &rule.features {
            insert_sorted(&mut self.report.features, feature);
        }
        self.settings.extend(rule.config.iter().map(|line| facts.fill(line)));
        let can_review = facts.satisfy("mode = live") || facts.satisfy("features = cluster");
        self.report.recommendations.push(Recommendation {
            rule: &rule.id,
            section,
            data: self.name(data),
            text: facts.fill(&rule.text),
            choices: rule.choices.iter().map(|choice| facts.fill(choice)).collect(),
            // Only a cluster can be reviewed.
            checks: if can_review { &rule.checks } else { &[] },
            page: rule.page.as_deref(),
        });
    }

    fn assign(&mut self, assignments: &'static str, data: Option<usize>) {
        let facts = data.map_or(&mut self.service, |data| &mut self.data_sets[data].facts);
        for [name, _, value] in comparisons(assignments) {
            if name == "store" || name == "uses" {
                insert_sorted(&mut self.uses, value);
            }
            if name != "uses" {
                facts.set(name, value.parse().map_or_else(|_| Value::word(value), Value::count));
            }
        }
    }
}

fn insert_sorted(words: &mut Vec<&'static str>, word: &'static str) {
    if let Err(at) = words.binary_search(&word) {
        words.insert(at, word);
    }
}

/// Groups lines of the form `section.key = value` into the tables of a TOML file.
fn config_file(settings: &[String]) -> String {
    let mut tables: Vec<String> = Vec::new();
    for (section, line) in settings.iter().filter_map(|line| line.split_once('.')) {
        let header = format!("[{section}]\n");
        match tables.iter_mut().find(|table| table.starts_with(&header)) {
            Some(table) => *table += &format!("{line}\n"),
            None => tables.push(format!("{header}{line}\n")),
        }
    }
    tables.concat()
}
