//! The `README.md` of a project.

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
    (Section::FailureMode, "Failure modes"),
    (Section::Setup, "Deployment"),
    (Section::StepUp, "When to step up"),
];

pub(crate) fn readme(plan: &Plan) -> String {
    let name = &plan.package;
    let summary: Vec<_> = plan.section(Section::Summary).map(|it| &*it.text).collect();
    let mut page = format!(
        "# {name}\n\n{}\n\n```sh\ncargo run     # one node, with the console at http://127.0.0.1:3000/purlin/\ncargo test\n",
        summary.join(" ")
    );
    let is_inside = |it: &&DataSet| !matches!(it.example.partition, Partition::Outside { .. });
    if let Some(first) = plan.data_sets.iter().find(is_inside).or_else(|| plan.data_sets.first()) {
        let (url, value) = ("http://127.0.0.1:3000", example_value(first));
        page += &format!(
            "curl {url}$(curl -s --data {value} {url}/{}/a)    # writes, and reads the path in the reply\n",
            first.name
        );
    }
    if plan.is_cluster() {
        page += "cargo run -- dev 2    # a second node, on port 3001; CLUSTER moves the nodes from 127.0.0.1:7500\n";
    }
    page += "```\n\nStatus 503 means that a request had no effect. Status 504 means that its outcome is unknown.\n\
             The routes have no authentication: add yours before you deploy.\n\n\
             | module in `src/data` | store | in a partition |\n|---|---|---|\n";
    page.extend(
        plan.data_sets.iter().map(|it| {
            format!("| `{}` | {} | {} |\n", it.name, it.example.store, behaviour(plan, it))
        }),
    );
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
            page += &format!("- {data}{}{choice}{see}\n", it.text);
        }
    }
    page + &production(plan)
}

fn behaviour(plan: &Plan, data: &DataSet) -> String {
    match plan.partition(data) {
        _ if matches!(data.rule, "LADDER-014" | "EVENT-005") => {
            "only nodes that reach `DATABASE_URL` write".to_owned()
        }
        Partition::Majority => "only the majority side writes".to_owned(),
        Partition::Merges => "both sides write, and they merge after the heal".to_owned(),
        Partition::EachSide | Partition::OfStore => {
            "each side continues with its own data".to_owned()
        }
        Partition::Outside { variable, .. } => format!("only nodes that reach `{variable}` write"),
    }
}

fn production(plan: &Plan) -> String {
    let (certificates, advice) = match plan.is_cluster() {
        true => (
            "purlin cert new-ca --out ca && cp ca/ca.pem .    # once for the cluster, like the gossip key\n\
             purlin cert gossip-key --out gossip.key\npurlin cert issue n1 --ca ca --out .\n",
            " Start all first voters together, if the file names any.",
        ),
        false => ("", ""),
    };
    let database = if plan.has_feature("postgres") { "DATABASE_URL=postgres://... " } else { "" };
    format!(
        "\n## Production\n\nAdjust `purlin.toml` for each node. The console asks for the token.{advice}\n\n```sh\n\
         (umask 077; head -c 32 /dev/urandom | base64 > token)\n{certificates}\
         {database}LISTEN=0.0.0.0:3000 cargo run --release -- run purlin.toml\n```\n"
    )
}
