//! What one project needs, according to the advice.

use std::collections::BTreeSet;

use purlin_advise::{Answers, Report, Section};

use crate::example::{EXAMPLES, Example, Partition};

const NAME_BYTES_MAX: usize = 32;
/// Rust's keywords, and the names that the project itself uses.
const RESERVED: &str = "abstract as async await become box break const continue crate do dyn else enum extern false final \
    fn for gen if impl in let loop macro match mod move mut override priv pub ref return self static struct super trait \
    true try type typeof unsafe unsized use virtual where while yield alloc core std test purlin purlin_server purlin_sim \
    axum tokio serde sqlx redis rdkafka async_nats tracing tracing_subscriber tempfile build deps examples incremental main lib";

#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) package: String,
    pub(crate) advice: Report,
    pub(crate) data_sets: Vec<DataSet>,
}

#[derive(Debug)]
pub(crate) struct DataSet {
    /// Its name as a Rust identifier, which also names its module and its store.
    pub(crate) name: String,
    /// The first part of its paths. Unlike `name`, it may be a keyword, begin with a digit or have hyphens.
    pub(crate) route: String,
    pub(crate) rule: &'static str,
    pub(crate) example: &'static Example,
}

impl Plan {
    pub(crate) fn new(name: &str, answers: &Answers) -> Result<Self, String> {
        let package = name.to_lowercase().replace([' ', '.'], "-");
        let is_valid = package.starts_with(|it: char| it.is_ascii_lowercase())
            && package.ends_with(|it: char| it.is_ascii_alphanumeric())
            && package.len() <= NAME_BYTES_MAX
            && package.chars().all(|it| it.is_ascii_alphanumeric() || "-_".contains(it));
        if !is_valid || is_reserved(&package.replace('-', "_")) {
            return Err(format!(
                "{name:.80?} cannot name a package: pass --name with at most {NAME_BYTES_MAX} letters, digits and inner \
                 hyphens, which is neither a Rust keyword nor a dependency"
            ));
        }
        let mut plan = Self { package, advice: answers.advise(), data_sets: Vec::new() };
        let mut seen = BTreeSet::new();
        for advice in &plan.advice.recommendations {
            let example = EXAMPLES.iter().find(|it| it.rules.contains(&advice.rule));
            if let (Some(data), Some(example)) = (&advice.data, example)
                && seen.insert(data)
            {
                let name = identifier(data, &plan.data_sets);
                let route = route(data, &name, &plan.data_sets);
                plan.data_sets.push(DataSet { name, route, rule: advice.rule, example });
            }
        }
        if plan.data_sets.is_empty() {
            let example = EXAMPLES.iter().find(|it| it.rules.contains(&"LADDER-022"));
            let notes = |example| DataSet {
                name: "notes".to_owned(),
                route: "notes".to_owned(),
                rule: "LADDER-022",
                example,
            };
            plan.data_sets.extend(example.map(notes));
        }
        plan.data_sets.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(plan)
    }

    pub(crate) fn has_rule(&self, rules: &[&str]) -> bool {
        self.advice.recommendations.iter().any(|it| rules.contains(&it.rule))
    }

    pub(crate) fn has_feature(&self, feature: &str) -> bool {
        self.advice.features.contains(&feature)
    }

    /// Whether the nodes contact each other.
    pub(crate) fn is_cluster(&self) -> bool {
        !self.advice.config.is_empty()
    }

    /// In development and in tests, Raft also replaces the database of the event store.
    pub(crate) fn has_raft(&self) -> bool {
        self.has_feature("coordination") || self.has_feature("events")
    }

    pub(crate) fn partition(&self, data: &DataSet) -> Partition {
        match data.example.partition {
            Partition::OfStore if self.has_raft() => Partition::Majority,
            Partition::OfStore => Partition::EachSide,
            other => other,
        }
    }

    /// The variable with the address of the server that stores `data` in production.
    pub(crate) fn server(&self, data: &DataSet) -> Option<&'static str> {
        match data.example.partition {
            Partition::Outside { variable, .. } => Some(variable),
            _ => matches!(data.rule, "LADDER-014" | "EVENT-005").then_some("DATABASE_URL"),
        }
    }

    pub(crate) fn cluster_name(&self) -> String {
        self.package.replace('_', "-")
    }

    /// Returns `purlin.toml`.
    pub(crate) fn config(&self) -> String {
        let config = match self.is_cluster() {
            true => &self.advice.config,
            false => {
                "[node]\nname = \"n1\"  # per node\ndata_dir = \"data\"\n[cluster]\n[http]\ntoken_file = \"token\"\n"
            }
        };
        config.replace("[cluster]\n", &format!("[cluster]\nname = \"{}\"\n", self.cluster_name()))
    }

    pub(crate) fn section(
        &self,
        section: Section,
    ) -> impl Iterator<Item = &purlin_advise::Recommendation> {
        self.advice.recommendations.iter().filter(move |it| it.section == section)
    }
}

fn is_reserved(name: &str) -> bool {
    RESERVED.split_whitespace().any(|word| word == name)
}

fn identifier(name: &str, others: &[DataSet]) -> String {
    let lower = name.to_lowercase();
    let words = lower.split(|it: char| !it.is_ascii_alphanumeric()).filter(|it| !it.is_empty());
    let plain = words.collect::<Vec<_>>().join("_");
    let base = match plain.starts_with(char::is_alphabetic) && !is_reserved(&plain) {
        true => format!("{plain:.28}"),
        false => format!("data_{plain:.23}"),
    };
    unique(base.trim_end_matches('_'), |name| others.iter().any(|other| other.name == name))
}

/// Returns the given `name` if a path can have it unescaped, and otherwise `identifier`.
fn route(name: &str, identifier: &str, others: &[DataSet]) -> String {
    let lower = name.to_lowercase();
    let is_plain = lower.chars().all(|it| it.is_ascii_alphanumeric() || "-_".contains(it));
    // The console is at `/purlin`.
    let base = if is_plain && !["", "purlin"].contains(&&*lower) { &lower } else { identifier };
    unique(base, |route| others.iter().any(|other| other.route == route))
}

/// Appends a number to `base` if it is taken.
fn unique(base: &str, is_taken: impl Fn(&str) -> bool) -> String {
    let mut candidates =
        [base.to_owned()].into_iter().chain((2..).map(|number| format!("{base}_{number}")));
    candidates.find(|name| !is_taken(name)).expect("the candidates never end")
}
