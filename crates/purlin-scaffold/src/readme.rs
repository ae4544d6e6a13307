//! The `README.md` of a project.

use std::collections::BTreeSet;

use purlin_advise::Section;

use crate::{
    example::Partition,
    plan::{DataSet, Plan},
    sources::example_value,
};

const SECTIONS: [(Section, &str); 6] = [
    (Section::Contradiction, "Requirements that cannot all be met"),
    (Section::Design, "Design"),
    (Section::Outside, "Outside Purlin"),
    (Section::Setup, "Deployment"),
    (Section::FailureMode, "Failure modes"),
    (Section::StepUp, "When to step up"),
];

pub(crate) fn readme(plan: &Plan) -> String {
    let name = &plan.package;
    let summary: Vec<_> = plan.section(Section::Summary).map(|it| &*it.text).collect();
    let mut page = format!(
        "# {name}\n\n{}\n\n```sh\ncargo run     # one node, with the console at http://127.0.0.1:3000/purlin/\n```\n\n\
         The node keeps this terminal, and has its data in `dev-data`. In a second terminal:\n\n```sh\ncargo test\n",
        summary.join(" ")
    );
    let is_inside = |it: &&DataSet| !matches!(it.example.partition, Partition::Outside { .. });
    if let Some(first) = plan.data_sets.iter().find(is_inside).or_else(|| plan.data_sets.first()) {
        let (url, value) = ("http://127.0.0.1:3000", example_value(first));
        page += &format!(
            "curl {url}$(curl -s --data {value} {url}/{}/a)    # writes, and reads the path in the reply\n",
            first.route
        );
    }
    if plan.is_cluster() {
        page += "cargo run -- dev 2    # a second node, on port 3001; CLUSTER moves the nodes from 127.0.0.1:7500\n";
    }
    page += "```\n\nStatus 503 means that a request had no effect. Status 504 means that its outcome is unknown.\n\
             The routes have no authentication: add yours before you deploy.\n\n\
             | module in `src/data` | route | store | in a partition |\n|---|---|---|---|\n";
    page.extend(plan.data_sets.iter().map(|it| {
        format!(
            "| `{}` | `/{}/KEY` | {} | {} |\n",
            it.name,
            it.route,
            it.example.store,
            behaviour(plan, it)
        )
    }));
    for data in &plan.data_sets {
        // The first line of an example's header names its store. The others state its limits.
        let header = data.example.template.lines().map_while(|line| line.strip_prefix("//! "));
        page.extend(header.skip(1).map(|limit| format!("\n`{}`: {limit}\n", data.name)));
    }
    page += "\n`purlin advise answers.toml` prints the whole advice. The pages that it names are in Purlin's repository.\n";
    for (section, title) in SECTIONS {
        for (index, it) in plan.section(section).enumerate() {
            page.extend((index == 0).then(|| format!("\n## {title}\n\n")));
            let data = it.data.as_ref().map(|name| format!("**{name}**: ")).unwrap_or_default();
            let see = it.page.map(|path| format!(" See {path}.")).unwrap_or_default();
            let choice = it
                .choices
                .first()
                .map(|first| format!(" This project assumes: {first}"))
                .unwrap_or_default();
            let checks = match it.checks.join(", ") {
                none if none.is_empty() => none,
                ids => format!(" Checks of `purlin review`: {ids}."),
            };
            if it.rule == "UP-007" && plan.has_rule(&["GOSSIP-003"]) {
                page += "- Above `cluster.mesh_members_max` nodes, the cluster switches from the full mesh to the overlay. \
                         See docs/operations/overlay.md.\n";
            }
            page += &format!("- {data}{}{choice}{see}{checks}\n", it.text);
        }
    }
    page + &production(plan)
}

fn behaviour(plan: &Plan, data: &DataSet) -> String {
    match plan.partition(data) {
        _ if let Some(variable) = plan.server(data) => {
            format!("only nodes that reach `{variable}` write")
        }
        Partition::Majority => "only the majority side writes".to_owned(),
        Partition::Merges => "both sides write, and they merge after the heal".to_owned(),
        Partition::EachSide | Partition::OfStore | Partition::Outside { .. } => {
            "each side continues with its own data".to_owned()
        }
    }
}

fn production(plan: &Plan) -> String {
    let name = &plan.package;
    let nodes = match plan.advice.nodes.max(1) {
        count @ ..=9 => Vec::from_iter((1..=count).map(|it| format!("n{it}"))).join(" "),
        count => format!("$(seq -f n%g {count})"),
    };
    let (once, each, keep) = match plan.is_cluster() {
        true => (
            "  purlin cert new-ca --out ca\n  purlin cert gossip-key --out gossip.key\n",
            "purlin cert issue $node --ca ca --out $node\n    cp ca/ca.pem gossip.key token $node/",
            "- Keep `ca/ca.key` off the nodes and out of Git: it can issue a certificate for any node.\n\
             - In each `purlin.toml`, set the addresses of the other nodes and the lines marked `per node`.\n",
        ),
        false => ("", "mkdir $node\n    cp token $node/", ""),
    };
    let mut variables: BTreeSet<_> =
        plan.data_sets.iter().filter_map(|it| plan.server(it)).collect();
    variables.extend(plan.has_feature("postgres").then_some("DATABASE_URL"));
    let variables: String = variables.iter().flat_map(|it| [it, "=... "]).collect();
    let voters = match voters(plan) {
        all if all.len() > 1 => format!(" The first start needs all voters: {}.", all.join(", ")),
        _ => String::new(),
    };
    format!(
        r#"
## Production

Run this once, on a machine that you trust. It writes a folder for each node into `../{name}-nodes`.

```sh
cargo build --release
(
  set -e; umask 077; project=$PWD
  mkdir ../{name}-nodes; cd ../{name}-nodes
  head -c 32 /dev/urandom | base64 > token
{once}  for node in {nodes}; do
    {each}
    sed "/per node/s/\"n1\"/\"$node\"/" "$project/purlin.toml" > $node/purlin.toml
  done
)
```

{keep}- Copy each node's folder and `target/release/{name}` to its machine.

Start each node with its own folder. The console asks for the token.{voters}

```sh
{variables}LISTEN=0.0.0.0:3000 ./{name} run n1/purlin.toml
```
"#
    )
}

fn voters(plan: &Plan) -> Vec<String> {
    let config: toml::Table = plan.config().parse().unwrap_or_default();
    let voters = config.get("raft").and_then(|raft| raft.get("voters")?.as_array());
    voters.into_iter().flatten().filter_map(|it| Some(it.as_str()?.to_owned())).collect()
}
