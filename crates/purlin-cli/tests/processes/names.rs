//! Tests of the presence, registry and group commands on real nodes, one of which is killed.

use std::{
    process::{Child, Stdio},
    sync::{Arc, Mutex},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use crate::support::{Cluster, TIMEOUT, collect, wait_until, wait_until_or};

/// A background command with its captured standard output and standard error.
struct Running {
    child: Child,
    printed: Arc<Mutex<Vec<String>>>,
    noted: Arc<Mutex<Vec<String>>>,
}

impl Running {
    fn start(cluster: &Cluster, node: u16, args: &[&str]) -> Self {
        let mut command = cluster.at(node, args);
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let (printed, noted) = (Arc::default(), Arc::default());
        collect(child.stdout.take().unwrap(), Arc::clone(&printed));
        collect(child.stderr.take().unwrap(), Arc::clone(&noted));
        Self { child, printed, noted }
    }

    fn wait_for_stdout(&self, text: &str) {
        self.wait_until_in(&self.printed, text);
    }

    fn wait_for_stderr(&self, text: &str) {
        self.wait_until_in(&self.noted, text);
    }

    fn wait_until_in(&self, lines: &Mutex<Vec<String>>, text: &str) {
        let all = |lines: &Mutex<Vec<String>>| lines.lock().unwrap().join("\n");
        wait_until_or(
            &format!("the command prints {text:?}"),
            TIMEOUT,
            || all(lines).contains(text).then_some(()),
            || format!("{}\n{}", all(&self.printed), all(&self.noted)),
        );
    }

    fn end(mut self) -> Option<i32> {
        let pid = Pid::from_raw(i32::try_from(self.child.id()).unwrap());
        kill(pid, Signal::SIGINT).unwrap();
        self.child.wait().unwrap().code()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

#[test]
fn presences_of_a_killed_node_are_removed_when_it_is_down() {
    let cluster = Cluster::start(3);
    let watch = Running::start(&cluster, 1, &["presence", "watch", "room/7"]);
    watch.wait_for_stderr("watching presences");
    let eve = Running::start(&cluster, 2, &["presence", "track", "room/7", "eve"]);
    watch.wait_for_stdout("eve");
    let args = ["presence", "track", "room/7", "ada", "--meta", "device=phone", "--lease", "10m"];
    let ada = Running::start(&cluster, 3, &args);
    let listed = |node: u16| {
        let (code, out, err) = cluster.run_on(node, &["presence", "ls", "room/7"]);
        assert_eq!(code, Some(0), "{err}");
        out
    };
    wait_until("all list both", TIMEOUT, || {
        (1..=3)
            .all(|node| listed(node).contains("eve") && listed(node).contains("device=phone"))
            .then_some(())
    });
    let counts = Running::start(&cluster, 1, &["presence", "counts", "--prefix", "room/"]);
    counts.wait_for_stdout("room/7  n2 1, n3 1");
    // Ctrl-C removes the presence.
    assert_eq!(eve.end(), Some(0));
    counts.wait_for_stdout("room/7  n3 1");
    watch.wait_for_stdout("unregistered");
    // A killed node's presence must be removed before its lease expires. The lease is longer than
    // the test timeout.
    drop(ada);
    cluster.signal(3, Signal::SIGKILL);
    watch.wait_for_stdout("node_down");
    wait_until("n2 lists no presences", TIMEOUT, || {
        let (code, out, err) = cluster.run_on(2, &["presence", "ls", "--output", "json"]);
        assert_eq!((code, err.as_str()), (Some(0), ""));
        (out.contains("\"topics\":[]") || out.contains("\"topics\": []")).then_some(())
    });
}

#[test]
fn a_new_cluster_has_no_names_or_groups() {
    let cluster = Cluster::start(1);
    for args in [&["registry", "ls"][..], &["registry", "ls", "--local"], &["groups", "ls"]] {
        let (code, _, err) = cluster.run_on(1, args);
        assert_eq!(code, Some(0), "{args:?}: {err}");
    }
    let (code, _, err) = cluster.run_on(1, &["registry", "whereis", "cart/42"]);
    assert_eq!(code, Some(1));
    assert!(err.contains("is not registered"), "{err}");
}
