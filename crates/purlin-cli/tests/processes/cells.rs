//! Tests of `purlin up --cells` and `purlin cells`. The simulator covers faults and exports.

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use crate::support::{Background, Sandbox, TIMEOUT, free_ports, wait_until};

/// Starts `cells` cells of `nodes` nodes each. The nodes drain when the result is dropped.
fn start(user: &Sandbox, cells: u16, nodes: u16) -> Background {
    let ((http, cluster), dir) = (free_ports(2 * cells * nodes), user.path("up"));
    let options = format!("--http-port {http} --cluster-port {cluster} --data {}", dir.display());
    let up = user.spawn(&format!("up --cells {cells} --nodes {nodes} --wan 20ms {options}"));
    for cell in &["eu", "us", "ap"][..cells.into()] {
        user.wait_for_output(&format!("--cluster {cell} cells ls"), "led by");
    }
    up
}

#[test]
fn a_tenant_is_handed_over_and_then_failed_over_when_its_region_is_killed() {
    let user = Sandbox::new();
    let _up = start(&user, 3, 1);
    user.expect_exit(0, "cells home acme eu");
    user.expect_exit(0, "--cluster ap cells put acme/plan gold");
    assert_eq!(user.json("cells home acme us")["epoch"], 2);
    assert!(user.expect_exit(1, "cells put acme/plan x --if-version 0").contains("has version"));
    assert!(user.expect_exit(1, "cells get acme/absent").contains("does not exist"));
    user.wait_for_output("cells get acme/plan --copy", "gold");

    let pid = std::fs::read_to_string(user.path("up/us/n2/pid")).unwrap();
    kill(Pid::from_raw(pid.trim().parse().unwrap()), Signal::SIGKILL).unwrap();
    user.wait_for_output("cells put owner acme --global", "");
    assert!(user.expect_exit(1, "cells failover acme").contains("--yes-lose"));
    user.expect_exit(0, "cells failover --cell us --to eu --yes-lose");
    assert_eq!(user.expect_exit(0, "--cluster ap cells get acme/plan"), "gold");
    assert!(user.expect_exit(3, "cells lost acme").contains("no report yet from us"));
}

#[test]
fn recover_and_status_report_a_global_group_without_a_majority() {
    let user = Sandbox::new();
    let _up = start(&user, 3, 1);
    user.expect_exit(0, "cells home acme eu");
    user.expect_exit(0, "recover");
    for node in ["us/n2", "ap/n3"] {
        let pid = std::fs::read_to_string(user.path(&format!("up/{node}/pid"))).unwrap();
        kill(Pid::from_raw(pid.trim().parse().unwrap()), Signal::SIGKILL).unwrap();
    }
    user.wait_for_output("autopilot status", "group global has no caught-up majority");
    assert!(user.expect_exit(3, "recover --yes-lose").contains("1 of 1 group"));
}

#[test]
fn a_backup_brings_tenants_global_keys_and_counters_into_a_new_federation() {
    let (old, new) = (Sandbox::new(), Sandbox::new());
    let (up, file) = (start(&old, 3, 1), old.path("eu.purlin"));
    for line in ["cells home acme eu", "cells put acme/plan gold", "cells put owner acme --global"]
    {
        old.expect_exit(0, line);
    }
    old.expect_exit(0, "cells export crdt:cells/");
    old.expect_exit(0, "counter add cells/visits 3");
    old.expect_exit(0, &format!("backup {}", file.display()));
    drop(up);

    let _up = start(&new, 3, 1);
    let refusal = new.expect_exit(1, &format!("--cluster us restore {}", file.display()));
    assert!(refusal.contains("of the cell eu, and this is the cell us"), "{refusal}");
    new.expect_exit(0, &format!("restore {}", file.display()));
    assert_eq!(new.expect_exit(0, "--cluster us cells get acme/plan"), "gold");
    assert_eq!(new.expect_exit(0, "--cluster us cells get owner --global"), "acme");
    new.expect_exit(0, "--cluster us cells export crdt:cells/");
    new.wait_for_output("--cluster us counter get cells/visits", "3");
}

#[test]
fn a_revoked_gateway_is_refused_until_it_has_a_new_certificate() {
    let user = Sandbox::new();
    let _up = start(&user, 3, 1);
    user.expect_exit(0, "cells home acme eu --standby none");
    user.expect_exit(0, "--cluster ap cells put acme/plan gold");
    user.expect_exit(0, &format!("cert revoke ap--n3 --ca {}", user.path("up/cells-ca").display()));
    let put = ["--cluster", "ap", "cells", "put", "acme/plan", "iron"];
    wait_until("ap is refused", TIMEOUT, || (!user.run(&put).status.success()).then_some(()));

    let (dir, ca) = (user.path("up/ap/n3"), user.path("up/cells-ca"));
    let pid =
        Pid::from_raw(std::fs::read_to_string(dir.join("pid")).unwrap().trim().parse().unwrap());
    kill(pid, Signal::SIGKILL).unwrap();
    wait_until("n3 has ended", TIMEOUT, || kill(pid, None).err());
    let _node = user.spawn(&format!("node --data {}", dir.display()));
    wait_until("the gateway does not start", TIMEOUT, || {
        let status = user.run(&["--cluster", "ap", "status"]).stdout;
        String::from_utf8_lossy(&status).contains("cannot join the federation").then_some(())
    });
    let files = dir.join("gateway");
    std::fs::remove_dir_all(&files).unwrap();
    user.expect_exit(
        0,
        &format!("cert issue ap--n3 --ca {} --out {}", ca.display(), files.display()),
    );
    user.wait_for_output("--cluster ap cells put acme/plan iron", "");
}

#[test]
fn a_hold_in_one_cell_keeps_the_global_voters_of_the_others_running() {
    let user = Sandbox::new();
    let _up = start(&user, 3, 3);
    // The first node of each cell votes in the global group.
    user.wait_for_output("--cluster us safe-to-stop n4", "safe to stop");
    user.wait_for_output("--cluster eu safe-to-stop n1 --hold 10m", "reserved");
    for line in ["safe-to-stop n4", "safe-to-stop n4 --hold 1m", "drain n4"] {
        assert!(user.expect_exit(1, &format!("--cluster us {line}")).contains("eu--n1"), "{line}");
    }
    user.wait_for_output("--cluster us safe-to-stop n5", "safe to stop");
}

#[test]
fn a_removed_gateway_that_returns_with_a_new_disk_gets_the_tenants_of_its_cell_again() {
    let user = Sandbox::new();
    let (_up, dir) = (start(&user, 2, 3), user.path("up"));
    user.wait_for_output("--cluster eu safe-to-stop n3", "safe to stop");
    user.expect_exit(0, "--cluster eu drain n3 --remove");
    std::fs::remove_dir_all(dir.join("eu/n3/data")).unwrap();
    let _node = user.spawn(&format!("node --data {}", dir.join("eu/n3").display()));
    user.wait_for_output("--cluster eu --node n3 raft members purlin.cells", "n3");
}

#[test]
fn a_restore_undoes_no_later_change_of_an_exported_flag() {
    let (old, new) = (Sandbox::new(), Sandbox::new());
    let (up, files) =
        (start(&old, 3, 1), ["eu", "us"].map(|it| old.path(it).display().to_string()));
    let is_on = |user: &Sandbox, cell: &str, flag: &str| {
        let output = user.run(&["--output", "json", "--cluster", cell, "flag", "eval", flag]);
        String::from_utf8_lossy(&output.stdout).replace(' ', "").contains("\"on\":true")
    };
    let until = |user: &Sandbox, cell: &str, flag: &str, on: bool| {
        wait_until(flag, TIMEOUT, || (is_on(user, cell, flag) == on).then_some(()));
    };
    for line in ["cells export flags:web", "--cluster us cells export flags:web"] {
        old.expect_exit(0, line);
    }
    for flag in ["local", "web-off", "web-killed"] {
        old.expect_exit(0, &format!("flag on {flag}"));
    }
    old.expect_exit(0, &format!("backup {}", files[0]));
    until(&old, "us", "web-killed", true);
    for line in
        ["flag off local", "--cluster us flag off web-off", "--cluster us flag kill web-killed"]
    {
        old.expect_exit(0, line);
    }
    old.expect_exit(0, &format!("--cluster us backup {}", files[1]));
    let check = |user: &Sandbox| {
        user.expect_exit(0, &format!("restore {} --overwrite", files[0]));
        // This flag follows the restored ones to the other cell.
        user.expect_exit(0, "flag on web-z");
        until(user, "us", "web-z", true);
        for flag in ["web-off", "web-killed"] {
            until(user, "eu", flag, false);
            assert!(!is_on(user, "us", flag), "{flag}");
        }
        assert!(is_on(user, "eu", "local"));
    };
    check(&old);
    drop(up);
    let _up = start(&new, 3, 1);
    new.expect_exit(0, &format!("--cluster us restore {}", files[1]));
    check(&new);
}

/// Runs a restore that must succeed, and returns its notes.
fn restore_notes(user: &Sandbox, line: &str) -> String {
    let output = user.run(&Vec::from_iter(line.split(' ')));
    let notes = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{line}: {notes}");
    notes
}

#[test]
fn a_restore_widens_no_export_and_pauses_those_that_it_adds() {
    let user = Sandbox::new();
    let _up = start(&user, 3, 1);
    for line in [
        "cells export crdt:cells/",
        "cells export flags",
        "cells export topics:p/**",
        "backup eu.purlin",
        "cells export crdt:cells/ --cells us",
        "cells unexport flags",
        "cells export flags:web",
        "cells unexport topics:p/**",
    ] {
        user.expect_exit(0, line);
    }
    let notes = restore_notes(&user, "restore eu.purlin --overwrite");
    assert!(
        notes.contains("declared the export topics:p/** for all cells; it is paused"),
        "{notes}"
    );
    assert!(notes.contains("cells/_exports has kept its state from before this restore: 2 of"));
    let status = user.json("cells ls");
    let exports = status["exports"].as_array().unwrap().iter();
    let exports = Vec::from_iter(
        exports.map(|it| format!("{} {} {}", it["name"], it["cells"], it["paused"])),
    );
    assert_eq!(
        exports.join(", ").replace('"', ""),
        "crdt:cells/ [us] false, flags:web [] false, tenants [] false, topics:p/** [] true"
    );
}

#[test]
fn a_restore_names_the_tenants_without_a_home_and_takes_a_standby_copy_on_request() {
    let user = Sandbox::new();
    let _up = start(&user, 3, 1);
    for (tenant, standby) in [("copied", "eu"), ("gone", "none"), ("kept", "none")] {
        user.expect_exit(0, &format!("cells home {tenant} us --standby {standby}"));
        user.expect_exit(0, &format!("cells put {tenant}/plan gold"));
    }
    user.wait_for_output("cells get copied/plan --copy", "gold");
    user.expect_exit(0, "backup eu.purlin");
    for tenant in ["copied", "gone"] {
        user.expect_exit(0, &format!("cells remove {tenant} --yes-lose"));
    }
    wait_until("the tenants are removed", TIMEOUT, || {
        (user.json("cells home")["tenants"].as_array()?.len() == 1).then_some(())
    });
    let notes = restore_notes(&user, "restore eu.purlin --overwrite");
    assert!(notes.contains("at this backup: gone of us;"), "{notes}");
    assert!(notes.contains("--only cells/copied") && !notes.contains("has kept"), "{notes}");
    user.expect_exit(1, "cells get copied/plan");
    user.expect_exit(0, "restore eu.purlin --only cells/copied");
    assert_eq!(user.expect_exit(0, "cells get copied/plan"), "gold");
}

#[test]
fn a_backup_is_partial_if_it_would_leave_a_tenant_in_none() {
    let user = Sandbox::new();
    let _up = start(&user, 3, 1);
    for line in [
        "cells home acme eu --standby none",
        "cells put acme/plan gold",
        "backup eu.purlin",
        "--cluster us backup us.purlin",
        "cells home acme us --standby none",
    ] {
        user.expect_exit(0, line);
    }
    wait_until("eu has dropped its copy", TIMEOUT, || {
        (!user.run(&["cells", "get", "acme/plan", "--copy"]).status.success()).then_some(())
    });
    let refusal = user.expect_exit(3, "backup eu.purlin");
    assert!(refusal.contains("without cells/acme, and eu.purlin is unchanged"), "{refusal}");
    for line in
        ["--cluster ap backup ap.purlin", "--cluster us backup us.purlin", "backup eu.purlin"]
    {
        user.expect_exit(0, line);
    }
}
