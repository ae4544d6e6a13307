//! `purlin chaos run` on real nodes. The simulator tests the scenarios.

use std::{fs, time::Duration};

use crate::support::{Cluster, Sandbox, get_json, wait_until};

const WITHIN: Duration = Duration::from_secs(120);

#[test]
fn killing_the_chaos_command_heals_the_cluster() {
    let cluster = Cluster::start_with(Sandbox::new(), 3, &["--allow-chaos"]);
    let file = "steady_state = { probes = 'members', tolerate = '9m' }\n\
        [[fault]]\nkind = 'partition'\ntarget = 'n3'\nfor = '9m'";
    fs::write(cluster.sandbox.path("isolate.toml"), file).unwrap();
    let n3_is = |state: &str, is_target: bool| {
        let status = get_json(cluster.http_port, "/v1/chaos")?;
        let matches = status["members"][2]["agent"]["is_target"] == is_target;
        (matches && cluster.latest(1, "n3")?.state == state).then_some(())
    };
    let start = || {
        cluster
            .sandbox
            .purlin(&["chaos", "run", "isolate.toml", "--force"])
            .stdout(std::process::Stdio::null())
            .spawn()
            .unwrap()
    };
    let mut driver = start();
    wait_until("the experiment has isolated n3", WITHIN, || {
        // On a busy machine a run can miss a reply or lose its lease.
        if driver.try_wait().unwrap().is_some() {
            driver = start();
        }
        n3_is("down", true)
    });
    driver.kill().unwrap();
    driver.wait().unwrap();
    wait_until("n3 has healed", WITHIN, || n3_is("alive", false));
}
