//! Runs the commands of `docs/tour.md` on a real cluster.

use std::process::Stdio;

use crate::support::{Background, Cluster, TIMEOUT, code_and_output, wait_until_or};

const TOUR: &str = include_str!("../../../../docs/tour.md");

/// Returns the commands after `purlin up`, without `purlin chaos`, which needs root.
fn commands() -> impl Iterator<Item = &'static str> {
    let blocks = TOUR.split("```sh\n").skip(2).filter_map(|rest| rest.split("```").next());
    blocks.flat_map(str::lines).filter(|line| !line.starts_with("sudo "))
}

#[test]
fn every_command_of_the_tour_succeeds() {
    let cluster = Cluster::start(3);
    let user = &cluster.sandbox;
    std::os::unix::fs::symlink(cluster.dir(), user.path("demo")).unwrap();
    let mut background = Vec::new();
    for line in commands() {
        let line = line.replace(":4900", &format!(":{}", cluster.http_port));
        if let Some(line) = line.strip_suffix(" &") {
            let mut shell = user.shell(&format!("exec {line}"));
            background.push(Background(shell.stdout(Stdio::null()).spawn().unwrap()));
            continue;
        }
        // A reader types more slowly than the cluster converges, so a command may be repeated.
        let run = || code_and_output(&user.shell(&line).output().unwrap());
        let succeeds = || (run().0 == Some(0)).then_some(());
        wait_until_or(&line, TIMEOUT, succeeds, || format!("{:?}", run()));
    }
    assert_eq!(background.len(), 2);
}
