//! The Rust files of a project.
//!
//! In a template, `__WORD__` stands for a value. The lines between `// if CONDITION` and `// end` are optional.

use crate::{
    example::Partition,
    plan::{DataSet, Plan},
};

const FENCED_LEADER: &[&str] = &["LEADER-002", "LEADER-009"];
const OTHER_LEADER: &[&str] = &["LEADER-003", "LEADER-007"];
/// Begins a line of an example's file of shapes.
const SHAPE: &str = "// shape:";
const NAME: &str = "    const NAME: &str = \"__NAME__\";\n";

pub(crate) fn sources(plan: &Plan) -> Vec<(String, String)> {
    let each =
        |line: &dyn Fn(&DataSet) -> String| plan.data_sets.iter().map(line).collect::<String>();
    let routes = each(&|it| {
        format!(
            "    let routes = routes.merge(routes_of::<data::{}::Store>(node).await?);\n",
            it.name
        )
    });
    let modules = each(&|it| format!("pub mod {};\n", it.name));
    let checks = each(&|it| format!("    check::<data::{}::Store>();\n", it.name));
    let simulated = each(&|it| simulation_test(plan, it));
    let files = [
        ("src/main.rs", include_str!("../templates/main.rs"), "", true),
        ("src/lib.rs", include_str!("../templates/lib.rs"), &*routes, true),
        ("src/error.rs", include_str!("../templates/error.rs"), "", true),
        ("src/data.rs", "//! One example for each data set.\n\n__TESTS__!();\n", &modules, true),
        ("src/leader.rs", include_str!("../templates/leader.rs"), "", holds(plan, "leader")),
        (
            "tests/partition.rs",
            include_str!("../templates/partition.rs"),
            &simulated,
            !simulated.is_empty(),
        ),
        ("tests/deploy.rs", include_str!("../templates/deploy.rs"), &checks, true),
        ("tests/service.rs", include_str!("../templates/service.rs"), &each(&service_tests), true),
    ];
    let fixed = files.into_iter().filter(|it| it.3).map(|(path, template, lines, _)| {
        (
            path.to_owned(),
            fill(plan, template)
                .replace("    __ROUTES__!();\n", lines)
                .replace("__TESTS__!();\n", lines),
        )
    });
    let examples = plan.data_sets.iter().map(|data| {
        let cache = match data.rule {
            "LADDER-081" => "near",
            "LADDER-082" => "partitioned",
            _ => "local",
        };
        let text = fill(plan, data.example.template)
            .replace(NAME, &constants(plan, data))
            .replace("__NAME__", &data.name)
            .replace("__CACHE__", cache);
        (format!("src/data/{}.rs", data.name), text)
    });
    let shapes = plan.data_sets.iter().filter_map(|data| {
        let lines = data.example.template.lines().filter_map(|line| line.strip_prefix(SHAPE));
        let text = lines
            .flat_map(|line| [line.trim(), "\n"])
            .collect::<String>()
            .replace("__NAME__", &data.name);
        (!text.is_empty()).then(|| (format!("tests/shapes/{}.txt", data.name), text))
    });
    fixed.chain(examples).chain(shapes).collect()
}

/// The line of `DataSet::NAME`, and those of the constants that differ from their defaults.
fn constants(plan: &Plan, data: &DataSet) -> String {
    let mut lines = NAME.to_owned();
    if data.route != data.name {
        lines += &format!("    const ROUTE: &str = {:?};\n", data.route);
    }
    if let Some(variable) = plan.server(data) {
        lines += &format!("    const SERVER: Option<&str> = Some({variable:?});\n");
    }
    lines
}

fn refuses_second_write(data: &DataSet) -> bool {
    data.example.template.contains("Error::Conflict")
}

/// The function of `templates/partition.rs` that tests `data`.
pub(crate) fn simulation(plan: &Plan, data: &DataSet) -> Option<&'static str> {
    match plan.partition(data) {
        Partition::Majority => Some("writes_only_with_a_majority"),
        Partition::Merges => Some("merges_the_writes_of_both_sides"),
        Partition::EachSide | Partition::OfStore => Some("works_on_each_side"),
        Partition::Outside { .. } => None,
    }
}

fn simulation_test(plan: &Plan, data: &DataSet) -> String {
    let (name, Some(test)) = (&data.name, simulation(plan, data)) else { return String::new() };
    format!(
        "\n#[test]\nfn {name}_{test}() {{\n    SEEDS.into_iter().for_each({test}::<data::{name}::Store>);\n}}\n"
    )
}

/// The value of the example's `EXAMPLE`.
pub(crate) fn example_value(data: &DataSet) -> &'static str {
    let own = data.example.template.split_once("EXAMPLE: &str = \"");
    own.and_then(|(_, rest)| rest.split('"').next()).unwrap_or("5")
}

fn service_tests(data: &DataSet) -> String {
    let (name, route, value) = (&data.name, &data.route, example_value(data));
    let reads = format!(
        "fn {name}_reads_what_was_written() {{\n    reads_what_was_written({route:?}, {value:?});\n}}\n"
    );
    if refuses_second_write(data) {
        return format!(
            "\n#[test]\n{reads}\n#[test]\nfn {name}_accepts_one_of_concurrent_writes() {{\n    \
             accepts_one_of_concurrent_writes({route:?});\n}}\n"
        );
    }
    let Partition::Outside { variable, scheme } = data.example.partition else {
        return format!("\n#[test]\n{reads}");
    };
    format!(
        "\n#[test]\n#[ignore = \"needs a server: set {variable}, and pass --include-ignored\"]\n{reads}\n#[test]\n\
         fn {name}_fails_while_its_server_is_silent() {{\n    \
         fails_while_its_server_is_silent({route:?}, {variable:?}, {scheme:?});\n}}\n"
    )
}

fn holds(plan: &Plan, condition: &str) -> bool {
    match condition {
        "cluster" => plan.is_cluster(),
        "alone" => !plan.is_cluster(),
        "raft" => plan.has_raft(),
        "database" => plan.has_feature("postgres"),
        "fenced" => plan.has_rule(FENCED_LEADER),
        "leader" => plan.has_rule(FENCED_LEADER) || plan.has_rule(OTHER_LEADER),
        "keys" => plan.data_sets.iter().any(refuses_second_write),
        "outside" => plan.data_sets.iter().any(|it| simulation(plan, it).is_none()),
        test => plan.data_sets.iter().any(|it| simulation(plan, it) == Some(test)),
    }
}

fn fill(plan: &Plan, template: &str) -> String {
    let (mut text, mut is_wanted) = (String::new(), true);
    for line in template.lines() {
        match line.trim().strip_prefix("// if ") {
            Some(condition) => is_wanted = holds(plan, condition),
            None if line.trim() == "// end" => is_wanted = true,
            None if is_wanted && !line.starts_with(SHAPE) => text.extend([line, "\n"]),
            None => {}
        }
    }
    let events = if plan.has_feature("events") { ".events_url(url)" } else { "" };
    text.replace("__PACKAGE__", &plan.package)
        .replace("__CRATE__", &plan.package.replace('-', "_"))
        .replace("__CLUSTER__", &plan.cluster_name())
        .replace(".__VOTERS__()", if plan.has_raft() { ".raft_voters(NODES)" } else { "" })
        .replace(".__DATABASE__()", &format!(".postgres_url(url){events}"))
}
