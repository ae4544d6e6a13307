//! Tests the console's pages in a headless browser, against a real cluster.
//!
//! With `PURLIN_PICTURES=DIR`, tests save light, dark and narrow screenshots to that directory.

#![expect(clippy::print_stdout, reason = "a skipped test prints the reason")]

use std::path::PathBuf;

use crate::cluster::{
    TestCluster,
    carts::{Cart, Carts},
    eventually,
};
use purlin::{
    consensus::Role,
    coordination::client::LockOptions,
    names::PresenceGuard,
    net::{Direction, FaultRule},
    process::{Intensity, Metadata, SpawnOptions},
    supervisor::ChildOptions,
};
use purlin_browser::{Browser, Page};
use tokio::task::block_in_place;

pub(crate) fn browser() -> Option<Browser> {
    match block_in_place(Browser::start) {
        Ok(browser) => Some(browser),
        Err(why) => {
            println!("skipped: {why}");
            None
        }
    }
}

/// Starts a browser and a cluster of `nodes` nodes. Returns `None` if there is no browser.
async fn start_with_browser(nodes: usize) -> Option<(Browser, TestCluster)> {
    let browser = browser()?;
    let cluster = TestCluster::start(nodes).await;
    cluster.all_alive().await;
    Some((browser, cluster))
}

/// Checks that the page does not overflow, in both colour schemes and at several widths.
pub(crate) fn check_layout(page: &Page, name: &str) {
    let folder = std::env::var_os("PURLIN_PICTURES").map(PathBuf::from);
    for (width, height, dark, how) in [
        (1_600, 1_000, false, "light"),
        (1_600, 1_000, true, "dark"),
        (1_024, 800, false, "tablet"),
        (400, 860, false, "narrow"),
        (400, 860, true, "narrow-dark"),
    ] {
        page.set_viewport(width, height, dark);
        page.until(&format!("{name} fits into {width} px"), "document.readyState === 'complete'");
        assert!(page.fits(), "{name} overflows at {width} px");
        if let Some(folder) = &folder {
            std::fs::create_dir_all(folder).unwrap();
            page.screenshot(&folder.join(format!("{name}-{how}.png")));
        }
    }
    page.set_viewport(1_600, 1_000, false);
}

fn track(
    cluster: &TestCluster,
    at: usize,
    topic: &str,
    key: &str,
    metadata: &[(&str, &str)],
) -> PresenceGuard {
    let metadata = metadata.iter().copied().collect::<Metadata>();
    cluster.node(at).presence().track_while_held(topic, key, metadata).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_overview_shows_the_voters_of_a_group() {
    let Some(browser) = browser() else { return };
    let dir = tempfile::tempdir().unwrap();
    let cluster = TestCluster::start_with_voters(3, 3, dir.path()).await;
    block_in_place(|| {
        let page = browser.open(cluster.url(0));
        page.wait_for_text("#summary", "n1, n2, n3");
        page.wait_for_no_text("#summary", "no leader");
        check_layout(&page, "overview-groups");
        assert_eq!(page.errors(), Vec::<String>::new());
    });
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_consensus_page_shows_the_state_of_a_group() {
    let Some(browser) = browser() else { return };
    let dir = tempfile::tempdir().unwrap();
    let cluster = TestCluster::start_with_voters(4, 3, dir.path()).await;
    cluster.all_alive().await;
    // Use the node outside the group, which has no local copy of the data.
    let on = cluster.node(3).coordinator().unwrap().clone();
    let options = |owner: &str| LockOptions {
        ttl: std::time::Duration::from_secs(600),
        owner: owner.to_owned(),
        ..LockOptions::default()
    };
    let held = on.locks().lock("nightly/backup", options("ada@db1")).await.unwrap();
    let mut waiting = Vec::new();
    for owner in ["bob@db2", "cleo@db3"] {
        let (locks, options) = (on.locks(), options(owner));
        waiting.push(tokio::spawn(async move { locks.lock("nightly/backup", options).await }));
        eventually("the request is queued", async || {
            let claimants = on.locks().held("nightly/backup").await.ok()??;
            (claimants.waiting == waiting.len() as u64).then_some(())
        })
        .await;
    }
    let candidate = LockOptions { value: "http://10.0.0.7:80".into(), ..options("scheduler-7") };
    let led = on.elections().campaign("scheduler", candidate).await.unwrap();

    // Open the page by its former name, which must keep working.
    let page = block_in_place(|| browser.open(&format!("{}/#agreement", cluster.url(3))));
    block_in_place(|| {
        page.wait_for_text("#groups", "leader n");
        page.wait_for_text("#groups", "3 voters; coordination, version ");
        page.wait_for_text("#voters", "follower");
        page.wait_for_text("#locks", "ada@db1");
        page.wait_for_text("#locks", "2 waiting: bob@db2, cleo@db3");
        page.wait_for_text("#elections", "value http://10.0.0.7:80");
        check_layout(&page, "consensus");
    });

    // An idle group sends no heartbeats, so nothing would notice the partition without writes.
    let writer = tokio::spawn(async move {
        loop {
            on.kv().put("tick", "").await.ok();
            tokio::time::sleep(std::time::Duration::from_millis(200)).await;
        }
    });
    // A voter that can send but not receive must not depose the leader. The page explains the
    // one-way partition.
    let raft = |at: usize| cluster.node(at).raft().unwrap();
    let leads = |at: &usize| raft(*at).statuses()[0].role == Role::Leader;
    let leader = eventually("a leader is elected", async || (0..3).find(leads)).await;
    let partitioned = (leader + 1) % 3;
    let name = cluster.node(partitioned).id().name.clone();
    for at in (0..3).filter(|at| *at != partitioned) {
        let rule = FaultRule::one_way_partition(name.clone(), Direction::Outgoing);
        cluster.node(at).transport().faults().add(rule).unwrap();
    }
    block_in_place(|| {
        let what = format!("{name} and the leader n{} cannot reach each other", leader + 1);
        page.wait_for_text("#groups-problems", &what);
        page.wait_for_text("#voters", "partitioned");
        check_layout(&page, "consensus-partitioned");
    });
    for at in 0..3 {
        cluster.node(at).transport().faults().clear();
    }
    block_in_place(|| page.wait_for_no_text("#groups-problems", "cannot reach"));
    writer.abort();
    // The page also explains frequent leader changes while all voters are alive.
    for round in 0..4 {
        let to = cluster.node(round % 3).id().name.clone();
        eventually("leadership is transferred", async || {
            raft(0).transfer("main", &to, std::time::Duration::from_secs(5)).await.ok()
        })
        .await;
    }
    block_in_place(|| {
        page.wait_for_text("#groups-problems", "times in a minute, and no voter is down");
        assert_eq!(page.errors(), Vec::<String>::new());
    });
    led.resign(std::time::Duration::from_secs(5)).await;
    drop(held);
    waiting.iter().for_each(tokio::task::JoinHandle::abort);
    drop(page);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_presence_page_follows_changes() {
    let Some((browser, cluster)) = start_with_browser(3).await else { return };
    let names = ["bob", "cleo", "dev", "eve", "fred", "grace", "heidi", "ivan", "judy", "kim"];
    let crowd: Vec<PresenceGuard> = names
        .iter()
        .enumerate()
        .map(|(n, name)| {
            let device = ["phone", "desk", "tablet"][n % 3];
            track(&cluster, n % 3, "room/7", name, &[("device", device), ("status", "online")])
        })
        .collect();
    let phone = [("device", "phone"), ("status", "online")];
    let ada = track(&cluster, 0, "room/7", "ada", &phone);
    let _desk = track(&cluster, 1, "room/7", "ada", &[("device", "desk")]);
    let _street = track(&cluster, 2, "street", "zoe", &[]);
    let _docs = [0, 1].map(|at| track(&cluster, at, "docs/plan", "max", &[("cursor", "12:3")]));
    // Wait for replication first. A presence that arrived later would be shown as a join.
    eventually("n1 knows of all", async || {
        let counts = ["room/7", "street", "docs/plan"];
        let counts = counts.map(|topic| cluster.node(0).presence().count(topic));
        (counts == [12, 1, 2]).then_some(())
    })
    .await;
    let page = block_in_place(|| browser.open(&format!("{}/#presence", cluster.url(0))));
    block_in_place(|| {
        // The largest topic is selected by default.
        page.wait_for_text("#presence-topics", "room/7");
        page.wait_for_text("#presence-topics", "n1 5 · n2 4 · n3 3");
        page.wait_for_text("#h-presences", "room/7");
        page.wait_for_text("#presences-note", "11 keys, 12 presences, live");
        page.wait_for_text("#presences", "device=desk");
        page.wait_for_text("#presence-events-empty", "No joins or leaves yet.");
    });
    // An update, a join and a leave.
    ada.update(Metadata::from_iter([("device", "phone"), ("status", "away")])).unwrap();
    block_in_place(|| page.wait_for_text("#presence-events", "status online → away"));
    let lou = track(&cluster, 1, "room/7", "lou", &[("device", "watch")]);
    block_in_place(|| {
        page.wait_for_text("#presence-events", "lou joined");
        page.wait_for_text("#presences", "device=watch");
        page.wait_for_text("#presence-topics", "n1 5 · n2 5 · n3 3");
        check_layout(&page, "presence");
        page.type_text("#presences-search", "watch");
        page.wait_for_no_text("#presences", "grace");
        page.wait_for_text("#presences", "lou");
        page.type_text("#presences-search", "no such key");
        page.wait_for_text("#presences-empty", "No presence matches the search.");
        page.type_text("#presences-search", " ");
        page.wait_for_text("#presences", "grace");
    });
    drop(lou);
    block_in_place(|| page.wait_for_text("#presence-events", "untracked, on n2"));
    // A stopped node's presences disappear after their clients have had time to reconnect.
    cluster.stop_node(2).await;
    block_in_place(|| {
        page.wait_for_no_text("#presences-nodes", "n3");
        page.wait_for_no_text("#presence-topics", "street");
        page.wait_for_text("#presence-events", "on n3");
    });
    // Select another topic, first from the list and then by URL.
    block_in_place(|| {
        page.click("#presence-topics li:nth-child(2) button");
        page.wait_for_text("#h-presences", "docs/plan");
        page.wait_for_text("#presences", "cursor=12:3");
        page.navigate(&format!("{}/#presence/room%2F7", cluster.url(1)));
        page.wait_for_text("#h-presences", "room/7");
        page.wait_for_text("#presences", "heidi");
        assert_eq!(page.errors(), Vec::<String>::new());
    });
    drop(crowd);
    block_in_place(|| page.wait_for_no_text("#presences", "heidi"));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_processes_page_covers_all_nodes() {
    let Some((browser, cluster)) = start_with_browser(2).await else { return };
    let spawn = async |at: usize| {
        let processes = cluster.node(at).processes();
        processes.spawn_remote::<Cart>((), SpawnOptions::default()).await.unwrap()
    };
    let (here, there) = (spawn(0).await, spawn(1).await);
    let metadata = || Metadata::from_iter([("shop", "oslo")]);
    cluster.node(0).registry().register("cart/ada", &here, metadata()).unwrap();
    cluster.node(1).registry().register("cart/bob", &there, metadata()).unwrap();
    for (at, process) in [(0, &here), (1, &there)] {
        let pool = Metadata::from_iter([("pool of", format!("n{}", at + 1))]);
        cluster.node(at).registry().register_shared("cart/pool", process, pool).unwrap();
    }
    let page = block_in_place(|| browser.open(&format!("{}/#processes", cluster.url(0))));
    block_in_place(|| {
        page.wait_for_text("#processes-nodes", "n2");
        page.wait_for_text("#processes", "three apples");
        page.wait_for_text("#names", "cart/ada");
        page.wait_for_text("#names", "cart/bob");
        page.wait_for_text("#names", "shop=oslo");
        page.wait_for_text("#names", "pool of=n1");
        page.wait_for_text("#names", "pool of=n2");
        page.wait_for_text("#changes", "cart/bob is n2#");
        check_layout(&page, "processes");
        page.type_text("#processes-search", &there.pid().to_string());
        page.wait_for_text("#processes-note", "1, live");
        page.type_text("#processes-search", "nothing of the kind");
        page.wait_for_text("#processes-empty", "No process matches the search.");
    });
    there.kill();
    block_in_place(|| {
        page.wait_for_text("#changes", "cart/bob was removed from n2#");
        page.wait_for_no_text("#names", "cart/bob");
        page.type_text("#names-prefix", "cart/z");
        page.wait_for_text("#names-empty", "No name matches.");
        assert_eq!(page.errors(), Vec::<String>::new());
    });
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_supervisors_page_manages_children() {
    let Some((browser, cluster)) = start_with_browser(2).await else { return };
    for at in 0..2 {
        cluster.node(at).supervisor("carts").unwrap().register_kind(Carts).unwrap();
    }
    let carts = cluster.node(0).supervisor("carts").unwrap();
    for name in ["ada", "bob", "cleo"] {
        carts.start_child::<Carts>(name, &(), ChildOptions::default()).await.unwrap();
    }
    let page = block_in_place(|| {
        browser.open(&format!("{}/#token={}", cluster.url(0), crate::cluster::TOKEN))
    });
    block_in_place(|| {
        page.navigate(&format!("{}/#supervisors", cluster.url(0)));
        page.wait_for_text("#supervisors", "3 children");
        page.wait_for_text("#children", "cleo");
        page.wait_for_text("#child-events", "cleo runs on n");
        check_layout(&page, "supervisors");
        page.click("#plan-show");
        page.wait_for_text("#plan-note", "ould move");
        page.click("#plan-pause");
        page.wait_for_text("#supervisors", "rebalancing paused");
        page.click("#plan-pause");
        page.wait_for_no_text("#supervisors", "rebalancing paused");
        page.type_text("#children-prefix", "b");
        page.wait_for_no_text("#children", "ada");
    });
    // Releasing a quarantined child needs a click and a confirmation.
    let quarantine = Intensity { restarts_max: 0, within: std::time::Duration::from_secs(600) };
    let options = ChildOptions { quarantine, ..ChildOptions::default() };
    carts.start_child::<Carts>("b/sick", &(), options).await.unwrap();
    for at in 0..2 {
        let carts = cluster.node(at).supervisor("carts").unwrap();
        if let Some(sick) = carts.local::<Cart>("b/sick").unwrap() {
            sick.kill();
        }
    }
    block_in_place(|| {
        page.wait_for_text("#children", "quarantined");
        page.click("#children button:not([hidden])");
        page.wait_for_text("#release-note", "b/sick failed too often");
        check_layout(&page, "supervisors-release");
        page.click("#release-go");
        page.wait_for_text("#release-note", "b/sick is being started again");
        page.wait_for_no_text("#children", "quarantined");
    });
    carts.stop_child("b/sick").await.unwrap();
    carts.stop_child("bob").await.unwrap();
    block_in_place(|| {
        page.wait_for_text("#child-events", "bob was stopped");
        page.wait_for_text("#children-empty", "No child matches.");
        assert_eq!(page.errors(), Vec::<String>::new());
    });
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tab_uses_one_connection_only_while_visible() {
    let Some(browser) = browser() else { return };
    // Each presence page uses three streams, and a browser opens at most six connections per host.
    let cluster = TestCluster::start_with(1, |config| config.streams_max = 12).await;
    let _ada = track(&cluster, 0, "room/7", "ada", &[("device", "phone")]);
    let url = format!("{}/#presence/room%2F7", cluster.url(0));
    let pages: Vec<Page> = (0..4)
        .map(|_| {
            block_in_place(|| {
                let page = browser.open(&url);
                page.wait_for_text("#presences-note", "1 key, 1 presence, live");
                page.wait_for_text("#connection-text", "live");
                page
            })
        })
        .collect();
    let hide = |page: &Page, is_hidden: bool| {
        let _done = page.eval(&format!(
            "Object.defineProperty(document, 'hidden', {{ configurable: true, get: () => {is_hidden} }}), \
             document.dispatchEvent(new Event('visibilitychange'))"
        ));
    };
    block_in_place(|| pages.iter().for_each(|page| hide(page, true)));
    // The hidden pages have closed all their streams if `streams_max` new ones can be opened.
    eventually("the hidden pages have closed their streams", async || {
        let mut streams = Vec::new();
        for _ in 0..12 {
            streams.push(cluster.try_open(0, "/v1/events", None).await.ok()?);
        }
        Some(())
    })
    .await;
    let _bob = track(&cluster, 0, "room/7", "bob", &[]);
    block_in_place(|| {
        hide(&pages[0], false);
        pages[0].wait_for_text("#presences", "bob");
        pages[0].wait_for_text("#connection-text", "live");
        assert_eq!(pages[0].errors(), Vec::<String>::new());
    });
    cluster.stop().await;
}
