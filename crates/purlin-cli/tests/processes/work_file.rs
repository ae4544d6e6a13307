//! Tests work files with commands, which need the binary as their guard.

use std::fs;

use nix::sys::signal::Signal;

use crate::support::{Cluster, Sandbox, TIMEOUT, free_ports, has_exited, wait_until};

const SAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../purlin-work-external/work.toml");

#[test]
fn the_sample_saga_moves_to_another_cluster_in_a_backup_and_is_undone_there() {
    // Without cron, which would enqueue a job if the test ran at its time.
    let text = fs::read_to_string(SAMPLE).unwrap();
    let tables: Vec<_> = text.split("\n\n").filter(|it| !it.starts_with("[cron")).collect();
    purlin::work_external::WorkFile::load(SAMPLE.as_ref()).unwrap();
    let (old, new) = (start(&tables.join("\n")), start(&tables.join("\n")));
    let user = &old.sandbox;
    user.wait_for_output(
        r#"workflows start order {"item":"lamp","card":"declined"} --unique 7"#,
        "",
    );
    user.wait_for_output("workflows ls --state suspended", "order");
    assert!(user.expect_exit(1, "drain n1").contains("--force"));
    user.wait_for_output("backup file", "1 job");

    fs::copy(user.path("file"), new.sandbox.path("file")).unwrap();
    let user = &new.sandbox;
    user.wait_for_output("restore file --overwrite", "1 job");
    user.wait_for_output("workflows signal order:7 approved --idempotency-key k", "");
    user.wait_for_output("--output json workflows show order:7", "released reservation 1 for lamp");
}

#[test]
fn a_process_that_a_job_forked_dies_with_its_node() {
    let cluster = start("jobs.fork.command = ['sh', '-c', 'sleep 1000 & echo $! > pid; wait']");
    cluster.sandbox.wait_for_output("jobs enqueue fork", "");
    let read_pid = || fs::read_to_string(cluster.sandbox.path("pid")).ok()?.trim().parse().ok();
    let pid = wait_until("the job forks", TIMEOUT, read_pid);
    cluster.signal(1, Signal::SIGKILL);
    wait_until("the forked process exits", TIMEOUT, || has_exited(pid).then_some(()));
}

#[test]
fn a_descendant_flushes_its_output_after_the_command_has_exited() {
    let cluster = start("jobs.late.command = ['sh', '-c', '(sleep 0.05; echo flushed) &']");
    cluster.sandbox.wait_for_output("jobs enqueue late --wait", "flushed");
}

#[test]
fn jobs_and_steps_that_time_out_are_terminated_and_keep_their_output() {
    let keys = |then: &str| {
        let script = format!(r#"trap "echo stopping >&2; {then}" TERM; sleep 1000 & wait"#);
        format!("tries = 1, timeout = '3s', command = ['sh', '-c', '{script}']")
    };
    // Only SIGKILL ends the step.
    let (job, step) = (keys("exit 1"), keys("sleep 1000"));
    let cluster =
        start(&format!("jobs.j = {{{job}}}\nworkflows.w.steps = [{{name = 's', {step}}}]"));
    for (kind, id, end) in [("j", 1, "exit status 1"), ("w", 2, "killed by SIGKILL")] {
        cluster.sandbox.wait_for_output(&format!("jobs enqueue {kind}"), "");
        let show = format!("--output json jobs show {id}");
        cluster.sandbox.wait_for_output(&show, &format!("timed out after 3s: {end}: stopping"));
        cluster.sandbox.wait_for_output(&format!("jobs logs {id}"), "stopping");
    }
}

#[test]
fn the_undo_of_a_cancelled_workflow_is_terminated_by_a_drain() {
    let script = r#"trap "touch terminated; exit" TERM; touch undoing; sleep 1000 & wait"#;
    let step = format!("name = 's', command = ['true'], undo.command = ['sh', '-c', '{script}']");
    let cluster = start(&format!("workflows.w.steps = [{{{step}}}, {{signal = 'go'}}]"));
    let user = &cluster.sandbox;
    let wait_for = |file| wait_until(file, TIMEOUT, || user.path(file).exists().then_some(()));
    user.wait_for_output("workflows start w", "");
    user.wait_for_output("jobs why 1", "signal");
    user.wait_for_output("jobs cancel 1", "");
    wait_for("undoing");
    user.wait_for_output("drain n1 --force --deadline 5s", "");
    wait_for("terminated");
}

#[test]
fn a_trigger_enqueues_each_stored_event_once_and_in_order() {
    let cluster = start(
        "queues.default.at_once = 1
        jobs.note.command = ['sh', '-c', 'echo $0 >> notes', '{args.order}']
        [[triggers]]
        subscription = 'notes'
        types = ['Placed']
        from = 'START'
        job = 'note'",
    );
    let user = &cluster.sandbox;
    for (kind, order) in [("Placed", 1), ("Paid", 2), ("Placed", 3)] {
        let event = format!(r#"eventstore append orders {kind} {{"order":{order}}} --id {order}"#);
        user.wait_for_output(&event, "");
    }
    let notes = || fs::read_to_string(user.path("notes")).ok().filter(|it| it.ends_with("3\n"));
    assert_eq!(wait_until("both jobs run", TIMEOUT, notes), "1\n3\n");
}

#[test]
fn a_step_that_crashes_is_undone_unless_its_status_says_not_done() {
    let workflow = |name: &str, status: u8, keys: &str| {
        let undo = format!("undo = {{by_key = true, command = ['touch', '{name}']}}");
        format!(
            "workflows.{name}.steps = [{{name = 's', tries = 1, command = ['sh', '-c', 'exit {status}'], {undo}{keys}}}]\n"
        )
    };
    let all = [
        ("crashed", 1, "", true),
        ("busy", 75, "", false),
        ("declared", 1, ", not_done = [1]", false),
    ];
    let cluster = start(&all.map(|(name, status, keys, _)| workflow(name, status, keys)).concat());
    for (name, _, _, is_undone) in all {
        cluster.sandbox.wait_for_output(&format!("workflows start {name}"), "");
        cluster.sandbox.wait_for_output("workflows ls --state discarded", name);
        assert_eq!(cluster.sandbox.path(name).exists(), is_undone, "{name}");
    }
}

#[test]
fn an_unreachable_server_uses_no_try_until_the_deadline_of_its_step() {
    let step = format!("name = 's', tries = 1, url = 'http://127.0.0.1:{}/'", free_ports(1).0);
    let cluster = start(&format!(
        "workflows.patient.steps = [{{{step}}}]\nworkflows.hasty.steps = [{{{step}, unreachable_within = '2s'}}]"
    ));
    let user = &cluster.sandbox;
    ["patient", "hasty"]
        .into_iter()
        .for_each(|it| user.wait_for_output(&format!("workflows start {it}"), ""));
    user.wait_for_output("workflows ls --state discarded", "hasty");
    assert!(!user.expect_exit(0, "workflows ls --state discarded").contains("patient"));
}

#[test]
fn a_tick_that_is_a_duplicate_of_a_unique_job_is_shown() {
    let cluster = start(
        "jobs.j = {command = ['true'], unique = []}\ncron.c = {schedule = '* * * * * *', job = 'j'}",
    );
    cluster.sandbox.wait_for_output("cron ls", "1 (unique: the last tick was its duplicate)");
}

/// Starts one node with `text` as its work file, saved as Windows editors do.
fn start(text: &str) -> Cluster {
    let sandbox = Sandbox::new();
    fs::write(sandbox.path("work.toml"), format!("\u{feff}{}", text.replace('\n', "\r\n")))
        .unwrap();
    Cluster::start_with(sandbox, 1, &["--work", "work.toml"])
}
