//! Runs the rule of each check and turns its observations into a finding.

use purlin_core::WallTime;

use crate::{
    Check, ClusterFacts, Finding, NodeFacts, Outcome, Reply, Report, Snapshot, Topology,
    Unanswered, rules, text,
    topology::{Groups, Nodes},
};

/// The maximum number of lines of evidence in one finding.
const EVIDENCE_MAX: usize = 10;

/// Evaluates every check of the catalogue, and compares the outcomes with those of a week ago.
///
/// A check that finds no problem passes only if no fact that it needs is missing.
#[must_use]
pub fn review(facts: &ClusterFacts) -> Report {
    let (mut nodes, mut unanswered, mut groups) = (Vec::new(), Vec::new(), Groups::new());
    for member in &facts.members {
        let reason = match &member.reply {
            Reply::Facts(node) => {
                nodes.push((&*member.name, &**node));
                continue;
            }
            Reply::Down => "down".to_owned(),
            Reply::Failed(why) => format!("no reply: {why}"),
            Reply::Invalid(why) => format!("invalid reply: {why}"),
            Reply::Unsupported => "older release, or built without reviews".to_owned(),
        };
        unanswered.push(Unanswered { node: member.name.clone(), reason: text::one_line(&reason) });
    }
    for (name, node) in &nodes {
        for group in node.groups.iter().flatten() {
            groups.entry(&group.name).or_default().push((name, group));
        }
    }
    let topology = Topology::of(facts, &nodes, &groups);
    let history = facts.records.as_ref().map_or(&[][..], |records| &records.history);
    let mut findings: Vec<Finding> = Vec::new();
    for check in Check::all() {
        let mut evaluation = Evaluation {
            check,
            facts,
            nodes: &nodes,
            groups: &groups,
            topology: &topology,
            node: None,
            observations: Vec::new(),
        };
        rules::of(check)(&mut evaluation);
        let finding = evaluation.finish(history);
        let rank = |finding: &Finding| (finding.outcome, finding.severity);
        findings.insert(findings.partition_point(|other| rank(other) >= rank(&finding)), finding);
    }
    let mut report = Report {
        cluster: facts.cluster.clone(),
        node: facts.node.clone(),
        at: facts.at,
        unanswered,
        findings,
        compared_with: None,
        changes: Vec::new(),
        warnings: Vec::new(),
        topology,
    };
    let week_ago = facts.at.as_millis().saturating_sub(7 * text::DAY_MS);
    report.compare(history, WallTime::from_millis(week_ago));
    report
}

/// The input of one rule, and what the rule has observed so far.
pub(crate) struct Evaluation<'a> {
    pub(crate) check: &'static Check,
    pub(crate) facts: &'a ClusterFacts,
    pub(crate) nodes: &'a Nodes<'a>,
    pub(crate) groups: &'a Groups<'a>,
    pub(crate) topology: &'a Topology,
    /// The node that [`Evaluation::each_node`] is visiting.
    pub(crate) node: Option<&'a str>,
    observations: Vec<Observation<'a>>,
}

/// One line of evidence, with the values for the placeholders of the fix.
pub(crate) struct Observation<'a> {
    outcome: Outcome,
    node: Option<&'a str>,
    text: String,
    values: Vec<(&'static str, String)>,
}

impl Observation<'_> {
    /// Sets the value of a placeholder.
    pub(crate) fn with(&mut self, placeholder: &'static str, value: &str) -> &mut Self {
        self.values.push((placeholder, value.to_owned()));
        self
    }
}

impl<'a> Evaluation<'a> {
    /// Applies `rule` to each member. The rule returns `None` if a fact is missing. Its
    /// observations are attributed to the member.
    pub(crate) fn each_node(&mut self, rule: &dyn Fn(&mut Self, &'a NodeFacts) -> Option<()>) {
        let mut missing = Vec::new();
        for member in &self.facts.members {
            self.node = Some(&member.name);
            if !matches!(&member.reply, Reply::Facts(node) if rule(self, node).is_some()) {
                missing.push(&*member.name);
            }
        }
        self.node = None;
        if !missing.is_empty() {
            self.skip(&format!("not measured on {}", text::names(&missing)));
        }
    }

    /// Skips the check if the cluster has one member, and returns whether it did.
    pub(crate) fn skip_single_node(&mut self) -> bool {
        let is_single = self.facts.members.len() < 2;
        if is_single {
            self.skip("the cluster has one node");
        }
        is_single
    }

    pub(crate) fn skip(&mut self, reason: &str) {
        self.observe(Outcome::Skipped, reason.to_owned());
    }

    pub(crate) fn issue(&mut self, text: String) -> &mut Observation<'a> {
        self.observe(Outcome::Issues, text)
    }

    pub(crate) fn fail(&mut self, text: String) -> &mut Observation<'a> {
        self.observe(Outcome::Fail, text)
    }

    /// Records a failure if `is_failure`, and otherwise an issue.
    pub(crate) fn problem(&mut self, is_failure: bool, text: String) -> &mut Observation<'a> {
        if is_failure { self.fail(text) } else { self.issue(text) }
    }

    pub(crate) fn observe(&mut self, outcome: Outcome, text: String) -> &mut Observation<'a> {
        let values = self.node.iter().map(|node| ("node", (*node).to_owned())).collect();
        let index = self.observations.partition_point(|other| other.outcome >= outcome);
        self.observations.insert(index, Observation { outcome, node: self.node, text, values });
        &mut self.observations[index]
    }

    fn finish(self, history: &[Snapshot]) -> Finding {
        let (check, worst) = (self.check, self.observations.first());
        let outcome = worst.map_or(Outcome::Pass, |worst| worst.outcome);
        let problem = worst.filter(|_| outcome >= Outcome::Issues);
        let had_problem = |snapshot: &&Snapshot| snapshot.outcome(check.id) >= Outcome::Issues;
        let first = history.iter().rev().take_while(had_problem).last();
        let fix = match problem {
            Some(problem) => check.fix_with(&problem.values),
            None if check.is_asked() && outcome == Outcome::Skipped => check.fix_with(&[]),
            None => String::new(),
        };
        Finding {
            id: check.id.to_owned(),
            question: check.question.to_owned(),
            outcome,
            severity: check.severity,
            evidence: self.evidence(outcome.min(Outcome::Issues)),
            since: problem.and(first).map(|snapshot| snapshot.at),
            impact: problem.map_or("", |_| check.impact).to_owned(),
            fix,
            accepted: None,
        }
    }

    /// Lists the observations that are at least as bad as `least`. Nodes with the same observation
    /// share a line.
    fn evidence(&self, least: Outcome) -> Vec<String> {
        let (mut lines, mut omitted) = (Vec::<(&str, Vec<&str>)>::new(), 0);
        for seen in self.observations.iter().filter(|seen| seen.outcome >= least) {
            if let Some((_, nodes)) = lines.iter_mut().find(|(text, _)| *text == seen.text) {
                nodes.extend(seen.node.filter(|node| !nodes.contains(node)));
            } else if lines.len() < EVIDENCE_MAX - 1 {
                lines.push((&seen.text, seen.node.into_iter().collect()));
            } else {
                omitted += 1;
            }
        }
        let lines = lines.iter().map(|(line, nodes)| match nodes.is_empty() {
            true => text::one_line(line),
            false => text::one_line(&format!("{}: {line}", text::names(nodes))),
        });
        lines.chain((omitted > 0).then(|| format!("and {omitted} more"))).collect()
    }
}
