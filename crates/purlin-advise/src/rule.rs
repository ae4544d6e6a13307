//! The format of the decision trees in `rules/`.
//!
//! Trees run in order, and each sees the facts that earlier rules have set. Conditions have the
//! syntax of [`crate::facts`]. In texts, `{fact}` stands for the value of that fact.

use std::sync::LazyLock;

use serde::Deserialize;

use crate::{
    input::{InputError, normalize, suggestion},
    report::{Section, wrap},
};

const SOURCE: &str = concat!(
    include_str!("../rules/requirements.toml"),
    include_str!("../rules/data.toml"),
    include_str!("../rules/patterns.toml"),
    include_str!("../rules/live.toml"),
    include_str!("../rules/cluster.toml"),
    include_str!("../rules/outlook.toml"),
);

pub(crate) static TREES: LazyLock<Vec<Tree>> = LazyLock::new(|| {
    #[derive(Deserialize)]
    struct File {
        tree: Vec<Tree>,
    }
    toml::from_str::<File>(SOURCE).expect("the rules are built in, and every test reads them").tree
});

/// An ordered list of rules, of which the first match applies.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Tree {
    pub(crate) name: String,
    pub(crate) when: String,
    /// Whether the tree runs once for each data set.
    pub(crate) per_data_set: bool,
    /// Whether every matching rule applies.
    pub(crate) all: bool,
    /// The section of the rules that name none.
    pub(crate) section: Section,
    #[serde(rename = "rule")]
    pub(crate) rules: Vec<Rule>,
}

/// One branch of a decision tree.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Rule {
    /// The stable id, such as `LADDER-001`.
    pub id: String,
    /// The recommendation, with placeholders.
    pub text: String,
    /// The cargo features of `purlin` that it needs.
    pub features: Vec<String>,
    /// The settings that it needs, as `section.key = value`.
    pub config: Vec<String>,
    /// The ids of the related checks of `purlin review`.
    pub checks: Vec<String>,
    /// The page to read, relative to the repository.
    pub page: Option<String>,
    pub(crate) when: String,
    pub(crate) section: Option<Section>,
    /// The lowest level that provides the recommendation.
    pub(crate) level: u8,
    /// The ways to resolve a contradiction. `set` applies the first.
    pub(crate) choices: Vec<String>,
    /// Assignments such as `store = raft, nodes = 1`. The service's list `uses` collects the words
    /// that are assigned to `store` or `uses`.
    pub(crate) set: String,
}

/// Returns all rules in the order of their evaluation.
pub fn rules() -> impl Iterator<Item = &'static Rule> {
    TREES.iter().flat_map(|tree| &tree.rules)
}

impl Rule {
    /// Describes the rule `id`: its tree, its condition and its text.
    ///
    /// # Errors
    /// No rule has this id.
    pub fn describe(id: &str) -> Result<String, InputError> {
        let wanted = normalize(id).to_uppercase();
        let find =
            |tree: &'static Tree| Some((tree, tree.rules.iter().find(|it| it.id == wanted)?));
        let (tree, rule) = TREES.iter().find_map(find).ok_or_else(|| {
            let hint = suggestion(&wanted, &mut rules().map(|rule| &*rule.id));
            InputError(format!("unknown rule {id:?}: --explain lists the rules it tried{hint}"))
        })?;
        let is_first = tree.all || tree.rules[0].id == wanted;
        let order = if is_first { "" } else { "no earlier rule of the tree matches" };
        let mut text = format!("{wanted}, in the tree \"{}\"\n", tree.name);
        let conditions = [&tree.when, &rule.when, order].map(|when| ("  when    ", when));
        let choices = rule.choices.iter().map(|choice| ("  choice  ", &**choice));
        let lines = conditions.into_iter().chain([("  advice  ", &*rule.text)]).chain(choices);
        for (label, line) in lines.filter(|(_, line)| !line.is_empty()) {
            wrap(&mut text, label, line);
        }
        Ok(text)
    }
}
