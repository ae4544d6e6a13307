//! An operator's commands, the alarms and the limits of pipelines, on complete nodes.
//!
//! They run in the simulator because they wait for leases, alarms and minutes.

use std::{fmt::Debug, ops::Deref};

use bytes::Bytes;
use purlin::pipelines::{
    MESSAGE_BYTES_MAX, Numbering, OnFailure, Overrides, Pipeline, PipelineHandle, PipelineStatus,
    RateLimit, State,
};
use purlin_core::Outcome;

use super::*;
use crate::condition::members;

/// The last host of several runs no pipeline, so commands through it reach the others.
struct Cluster {
    world: World,
    broker: Broker,
    operator: String,
}

type Keys = &'static [(&'static str, &'static str)];

impl Cluster {
    fn idle(hosts: usize, parts: usize, keys: Keys) -> Self {
        let (mut world, names) =
            (World::builder(1).latency(ms(5), ms(10)).build(), host_names(hosts));
        for name in &names {
            let voters = names.clone();
            let setup = move |node| {
                keys.iter()
                    .fold(configure(node, &voters), |node, (key, value)| node.set(key, *value))
            };
            world.start_with(name, setup).unwrap();
        }
        world.until(members(&names), secs(20)).unwrap();
        Self { world, broker: Broker::new(parts), operator: names[hosts - 1].clone() }
    }

    fn new(hosts: usize, parts: usize) -> Self {
        Self::idle(hosts, parts, &[]).running(|pipeline| pipeline)
    }

    fn running(mut self, options: fn(Pipeline) -> Pipeline) -> Self {
        let names = self.world.names();
        for name in &names[..(names.len() - 1).max(1)] {
            let broker = self.broker.clone();
            self.world.spawn_on_every_start(name, move |node| {
                node.pipelines().start(options(broker.pipeline())).unwrap();
                async {}
            });
        }
        self.until(|status| status.nodes.iter().any(|it| !it.status.partitions.is_empty()));
        self
    }

    fn ask<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &mut self,
        ask: impl FnOnce(PipelineHandle) -> F,
    ) -> T {
        self.world.on(&self.operator, |node| ask(node.pipelines().get(NAME))).unwrap()
    }

    fn push(&mut self, payloads: &[&'static str]) -> &mut Self {
        self.broker.state().parts[0].messages.extend(payloads.iter().map(|it| Message::new(*it)));
        self
    }

    fn settle(&mut self) -> (Audit, Vec<Letter>) {
        settle(&mut self.world, &self.operator, &self.broker).unwrap()
    }

    fn written(&self) -> Vec<Bytes> {
        self.broker.state().written.iter().map(|it| it.payload().clone()).collect()
    }

    fn poll<T: Debug>(&mut self, read: impl Fn(&mut Self) -> T, holds: impl Fn(&T) -> bool) -> T {
        let until = self.world.now() + secs(60);
        loop {
            let value = read(self);
            if holds(&value) {
                return value;
            }
            assert!(self.world.now() < until, "{value:#?}");
            self.world.run_for(ms(200)).unwrap();
        }
    }

    fn until(&mut self, holds: impl Fn(&PipelineStatus) -> bool) -> PipelineStatus {
        let status = |cluster: &mut Self| cluster.ask(async |it| it.status().await);
        self.poll(status, |status| status.as_ref().is_ok_and(&holds)).unwrap()
    }

    /// Waits until the alarms of pipelines on `n1` have these codes, and returns their texts.
    fn alarms(&mut self, codes: &[&str]) -> String {
        let alarms = |cluster: &mut Self| {
            let all = cluster.world.on("n1", async |node| node.host().alarms().await).unwrap();
            Vec::from_iter(all.into_iter().filter(|it| it.code.starts_with("pipeline")))
        };
        let alarms = self.poll(alarms, |all| all.iter().map(|it| &it.code).eq(codes));
        alarms.into_iter().map(|it| it.text).collect()
    }

    fn lose_power(&mut self) {
        for name in self.world.names() {
            self.world.power_off(&name);
        }
        for name in self.world.names() {
            self.world.restart(&name).unwrap();
        }
    }
}

fn parts(status: &PipelineStatus) -> Vec<usize> {
    status.nodes.iter().map(|it| it.status.partitions.len()).collect()
}

fn is_any(status: &PipelineStatus, state: State) -> bool {
    status.nodes.iter().any(|it| it.status.state == state)
}

#[track_caller]
fn assert_has(text: impl Deref<Target = str>, part: &str) {
    assert!(text.contains(part), "{}", &*text);
}

#[test]
fn listing_the_pipelines_of_an_unused_cluster_creates_no_group() {
    let mut cluster = Cluster::idle(3, 1, &[]);
    let list = |it: &mut Cluster| it.world.on("n1", async |node| node.pipelines().list().await);
    cluster.poll(|it| list(it).unwrap(), |listed| *listed == Ok(Vec::new())).unwrap();
    let audit = cluster.ask(async |it| it.audit(None).await);
    assert!(matches!(audit, Err(PipelineError::NotFound(_))), "{audit:?}");
    let groups = cluster.world.at("n1", |node| node.raft().unwrap().statuses().len());
    assert_eq!(groups, Some(1));
}

#[test]
fn parts_spread_over_the_nodes_and_a_drained_node_hands_them_over_without_repeats() {
    let mut cluster = Cluster::idle(3, 4, &[]);
    for (host, expected) in [("n1", &[4][..]), ("n2", &[2, 2])] {
        let pipeline = cluster.broker.pipeline();
        cluster.world.at(host, |node| node.pipelines().start(pipeline).unwrap());
        cluster.until(|status| parts(status) == expected);
    }
    for part in &mut cluster.broker.state().parts {
        part.messages = vec![Message::new("order"); 10];
    }
    cluster.broker.state().is_sink_down = true;
    cluster.until(|status| status.nodes[0].status.in_flight == 20);
    cluster.broker.state().is_sink_down = false;
    let drained = cluster.world.on("n1", async |node| node.drain(None).await).unwrap();
    assert_eq!(drained.problems, [""; 0]);
    cluster.until(|status| parts(status) == [4] && status.unanswered.is_empty());
    assert_eq!((cluster.settle().0.counts.done, cluster.written().len()), (40, 40));
}

#[test]
fn an_audit_counts_its_interval_and_keeps_a_hole_whose_alarm_has_ended() {
    let mut cluster = Cluster::new(1, 1);
    assert_eq!(cluster.push(&["a", "skip"]).settle().0.verdict, Verdict::NoHole);
    cluster.push(&["b", "c", "d"]).broker.state().parts[0].oldest = 4;
    cluster.settle();
    assert_has(cluster.alarms(&["pipeline_hole"]), "positions 2 to 3 of 0: retention has deleted");
    cluster.lose_power();
    cluster.alarms(&["pipeline_hole"]);
    cluster.world.advance_wall_clocks(secs(3_700));
    cluster.alarms(&[]);
    let (whole, _) = cluster.push(&["e"]).settle();
    assert_eq!((whole.verdict, whole.counts.done, whole.counts.filtered), (Verdict::Holes, 3, 1));
    assert_eq!(whole.partitions[0].holes[0].size, Some(2));
    let recent = cluster.ask(async |it| it.audit(Some(secs(600))).await).unwrap();
    assert_eq!(
        (recent.verdict, recent.counts.done, recent.counts.filtered),
        (Verdict::NoHole, 1, 0)
    );
    let partition = &recent.partitions[0];
    assert_eq!((partition.from.as_deref(), partition.earlier_holes), (Some("5"), 1));
    let too_long = cluster.ask(async |it| it.audit(Some(Duration::MAX)).await);
    assert_has(too_long.unwrap_err().to_string(), "pipelines.audit_retention");
}

#[test]
fn an_audit_counts_every_message_after_the_clock_has_jumped_back() {
    let mut cluster = Cluster::new(1, 1);
    for jump in [600_000, -600_000, 600_000] {
        cluster.push(&["a"]).settle();
        cluster.world.jump_clock("n1", jump);
    }
    cluster.push(&["a"]).settle();
    assert_eq!(cluster.ask(async |it| it.audit(Some(secs(3_600))).await).unwrap().counts.done, 4);
}

#[test]
fn without_a_majority_the_audit_fails_and_the_status_answers() {
    let mut cluster = Cluster::new(3, 1);
    cluster.settle();
    cluster.world.isolate("n1");
    cluster.operator = "n1".to_owned();
    let audit = cluster.ask(async |it| it.audit(None).await);
    assert!(matches!(audit, Err(PipelineError::Unavailable(_))), "{audit:?}");
    let status = cluster.until(|status| is_any(status, State::Blocked));
    assert_eq!((status.unanswered.len(), status.dead_letters), (2, None));
    cluster.alarms(&["pipeline_blocked"]);
}

#[test]
fn an_unnumbered_source_proves_nothing_and_its_equal_messages_become_two_letters() {
    let cluster = Cluster::idle(1, 1, &[]);
    cluster.broker.state().numbering = Numbering::Unnumbered;
    let mut cluster = cluster.running(|pipeline| pipeline);
    cluster.push(&["bad", "bad"]).until(|status| status.dead_letters == Some(2));
    let audit = cluster.ask(async |it| it.audit(None).await).unwrap();
    assert_eq!(audit.verdict, Verdict::Unproven);
    assert_has(audit.doubts.concat(), "does not number its messages");
    let rewound = cluster.ask(async |it| it.rewind("0", "0").await);
    assert_has(rewound.unwrap_err().to_string(), "is not a log");
}

#[test]
fn a_dead_letter_of_the_largest_size_keeps_its_bytes() {
    let mut cluster = Cluster::new(1, 1);
    let noise = (0..=250).collect::<Vec<u8>>().repeat(MESSAGE_BYTES_MAX / 251);
    let sent = Message::new([b"bad", &noise[..]].concat()).with_key(&b"\xFF"[..]).with_id("7");
    let sent = sent.with_header("a", &b"\x00\xC0"[..]).with_header("a", "");
    cluster.broker.state().parts[0].messages.push(sent.clone());
    let id = cluster.settle().1[0].id;
    let stored = cluster.ask(async move |it| it.dead_letter(id).await).unwrap();
    assert!(stored.letter.is_whole && stored.payload == sent.payload());
    assert_eq!((stored.key.as_ref(), stored.message_id.as_deref()), (sent.key(), sent.id()));
    assert_eq!(stored.headers, sent.headers());
}

#[test]
fn a_dead_letter_is_deleted_only_after_its_replay_has_succeeded() {
    let mut cluster = Cluster::new(3, 1);
    let (_, letters) = cluster.push(&["bad 1", "bad 2", "bad 3"]).settle();
    assert_eq!((&*letters[1].step, letters[1].position.as_deref()), ("check", Some("1")));
    let failed = cluster.ask(async |it| it.replay(1).await);
    assert!(matches!(failed, Err(PipelineError::ReplayFailed(_))), "{failed:?}");
    cluster.broker.state().is_repaired = true;
    cluster.broker.state().is_sink_down = true;
    assert_eq!(cluster.ask(async |it| it.replay(1).await).unwrap_err().outcome(), Outcome::Unknown);
    cluster.broker.state().is_sink_down = false;
    cluster.poll(|it| it.written(), |written| *written == ["bad 1"]);
    assert_has(cluster.alarms(&["pipeline_dead_letters"]), "(3)");
    let replayed = cluster.ask(async |it| it.replay_all().await).unwrap();
    assert_eq!((replayed.done, replayed.error), (3, None));
    assert_eq!(cluster.written(), ["bad 1", "bad 1", "bad 2", "bad 3"]);
    let identity = cluster.broker.state().written[3].identity();
    assert_eq!(identity.as_deref(), Some("0:2"));
    cluster.alarms(&[]);
}

#[test]
fn many_dead_letters_are_listed_and_replayed_in_pages() {
    let mut cluster = Cluster::new(1, 1);
    assert_eq!(cluster.push(&["bad"; 230]).settle().1.len(), 230);
    let failed = cluster.ask(async |it| it.replay_all().await).unwrap();
    assert_eq!((failed.done, failed.not_done), (0, 230));
    assert_eq!(cluster.ask(async |it| it.delete_dead_letters().await), Ok(230));
}

#[test]
fn full_dead_letters_block_the_pipeline_and_drop_nothing() {
    let mut cluster = Cluster::idle(1, 1, &[("pipelines.dead_letters_max", "2")]).running(|it| it);
    cluster.push(&["bad"; 3]).until(|status| is_any(status, State::Blocked));
    let alarms = cluster.alarms(&["pipeline_blocked", "pipeline_dead_letters"]);
    assert_has(alarms, "pipelines.dead_letters_max");
    assert!(cluster.broker.state().parts[0].acknowledged < 3);
    cluster.ask(async |it| it.delete_dead_letter(1).await).unwrap();
    let positions = Vec::from_iter(cluster.settle().1.into_iter().filter_map(|it| it.position));
    assert_eq!(positions, ["1", "2"]);
}

#[test]
fn a_partition_above_the_limit_is_an_alarm() {
    let mut cluster = Cluster::idle(1, 1, &[("pipelines.partitions_max", "1")]).running(|it| it);
    let other = Pipeline::read::<Message>("other", Broker::new(1)).routes([]);
    cluster.world.at("n1", |node| node.pipelines().start(other).unwrap());
    assert_has(cluster.alarms(&["pipeline_blocked"]), "pipelines.partitions_max");
}

#[test]
fn a_halted_message_is_resumed_or_skipped_from_another_node() {
    let mut cluster = Cluster::idle(3, 1, &[]).running(|it| it.on_failure(OnFailure::Halt));
    cluster.broker.state().parts[0].messages.push(Message::new("bad").with_id("order-7"));
    cluster.push(&["a"]).until(|status| is_any(status, State::Halted));
    let trace = cluster.ask(async |it| it.trace(b"order-7").await).unwrap();
    assert_eq!(trace.nodes.iter().flat_map(|it| &it.entries).count(), 1);
    assert_eq!(cluster.ask(async |it| it.resume().await).unwrap().messages, 1);
    cluster.until(|status| is_any(status, State::Halted));
    assert_eq!(cluster.ask(async |it| it.skip(Some("0"), Some("1")).await).unwrap().messages, 0);
    assert_eq!(cluster.ask(async |it| it.skip(Some("0"), Some("0")).await).unwrap().messages, 1);
    assert_eq!((cluster.settle().1.len(), cluster.written()), (1, vec!["a".into()]));
}

#[test]
fn a_rewind_delivers_again_and_one_that_skips_leaves_a_hole() {
    let mut cluster = Cluster::new(3, 1);
    cluster.push(&["a", "b"]).settle();
    cluster.ask(async |it| it.rewind("0", "1").await).unwrap();
    cluster.poll(|it| it.written(), |written| *written == ["a", "b", "b"]);
    cluster.ask(async |it| it.pause().await).unwrap();
    cluster.push(&["c", "d"]).world.run_for(secs(3)).unwrap();
    for (position, why) in [("5", "the known end"), ("x", "invalid position")] {
        let refused = cluster.ask(async move |it| it.rewind("0", position).await);
        assert_has(refused.unwrap_err().to_string(), why);
    }
    cluster.ask(async |it| it.rewind("0", "3").await.and(it.resume().await)).unwrap();
    let (audit, _) = cluster.settle();
    assert_has(&*audit.partitions[0].holes[0].cause, "an operator");
    assert_eq!((audit.counts.done, cluster.written().pop()), (3, Some("d".into())));
}

#[test]
fn limits_and_a_pause_reach_every_node_and_survive_a_power_failure() {
    let mut cluster = Cluster::idle(3, 1, &[]).running(|it| it.rate(50));
    let have = |status: &PipelineStatus, expected| {
        let limits = status.nodes.iter().map(|it| it.status.limits);
        limits.map(|it| (it.at_once, it.rate, it.is_paused)).eq([expected; 2])
    };
    let invalid = cluster.ask(async |it| it.set_limits(Overrides::default().at_once(0)).await);
    assert!(matches!(invalid, Err(PipelineError::Invalid(_))), "{invalid:?}");
    for overrides in
        [Overrides::default().at_once(3), Overrides::default().rate(RateLimit::Unlimited)]
    {
        cluster.ask(async move |it| it.set_limits(overrides).await).unwrap();
    }
    assert_eq!(cluster.ask(async |it| it.pause().await).unwrap().nodes, ["n1", "n2"]);
    cluster.push(&["a"]).lose_power();
    cluster.until(|status| have(status, (3, None, true)) && parts(status).contains(&1));
    cluster.world.run_for(secs(1)).unwrap();
    assert_eq!(cluster.written().len(), 0);
    cluster.ask(async |it| it.reset_limits().await.and(it.resume().await)).unwrap();
    cluster.until(|status| have(status, (32, Some(50), false)));
    assert_eq!(cluster.settle().0.counts.done, 1);
}

#[test]
fn a_pipeline_is_removed_only_when_it_runs_nowhere_and_has_no_dead_letter() {
    let mut cluster = Cluster::new(3, 1);
    cluster.push(&["a", "bad"]).settle();
    let remove =
        |it: &mut Cluster| it.ask(async |it| it.remove().await).map_err(|it| it.to_string());
    for host in ["n1", "n2"] {
        assert_has(remove(&mut cluster).unwrap_err(), &format!("runs on {host}"));
        cluster
            .world
            .on(host, async |node| node.pipelines().get(NAME).stop(secs(1)).await)
            .unwrap();
    }
    let (audit, _) = cluster.settle();
    assert_eq!((&*audit.source.kind, &*audit.sinks[0].name), ("simulated", "store"));
    assert_has(remove(&mut cluster).unwrap_err(), "has dead letters");
    cluster.ask(async |it| it.delete_dead_letters().await).unwrap();
    cluster.world.isolate("n1");
    assert_has(remove(&mut cluster).unwrap_err(), "cannot check whether n1");
    cluster.world.heal();
    cluster.poll(remove, Result::is_ok).unwrap();
    assert_eq!(
        cluster.world.on("n3", async |node| node.pipelines().list().await).unwrap(),
        Ok(vec![])
    );
}

#[test]
fn a_silent_partition_is_an_alarm_within_ten_seconds() {
    let mut cluster = Cluster::new(1, 1);
    cluster.broker.state().is_silent = true;
    let began = cluster.world.now();
    cluster.alarms(&["pipeline_silent"]);
    assert!(cluster.world.now() < began + secs(10));
}

#[test]
fn a_halt_a_sink_that_is_down_and_a_source_that_is_down_are_alarms() {
    let mut cluster = Cluster::idle(1, 1, &[]).running(|it| it.on_failure(OnFailure::Halt));
    cluster.broker.state().is_sink_down = true;
    assert_has(cluster.push(&["a"]).alarms(&["pipeline_blocked"]), ": failed (");
    cluster.broker.state().is_sink_down = false;
    assert_has(cluster.push(&["bad"]).alarms(&["pipeline_halted"]), ": failed (");
    cluster.broker.state().is_source_down = true;
    cluster.lose_power();
    assert_has(cluster.alarms(&["pipeline_blocked"]), "the broker is down");
}

#[test]
fn nodes_that_run_a_pipeline_with_their_own_ledgers_raise_an_alarm() {
    let mut cluster = Cluster::idle(3, 1, &[("tables.store", "embedded")]).running(|it| it);
    assert_has(cluster.alarms(&["pipeline_unshared"]), "also runs on n2");
    cluster.operator = "n1".to_owned();
    assert_eq!(cluster.settle().0.verdict, Verdict::Unproven);
}

#[test]
fn a_full_disk_stops_the_acknowledgements_until_space_is_freed() {
    let mut cluster = Cluster::new(1, 1);
    cluster.settle();
    cluster.world.fill_disk("n1").disk("n1").fail_writes(u32::MAX);
    assert_has(cluster.push(&["a"]).alarms(&["pipeline_blocked"]), "cannot store the ledger");
    assert_eq!(cluster.broker.state().parts[0].acknowledged, 0);
    cluster.world.heal().disk("n1").fail_writes(0);
    assert_eq!(cluster.settle().0.counts.done, 1);
}

#[test]
fn a_backup_restores_the_ledger_and_the_dead_letters() {
    fn tables(node: &Node) -> &dyn purlin::host::BackupPart {
        node.host().backup_parts().into_iter().find(|it| it.0 == "tables").unwrap().1
    }
    let (mut old, mut new) = (Cluster::new(1, 1), Cluster::idle(1, 1, &[]));
    let (audit, letters) = old.push(&["a", "bad"]).settle();
    let export = async |node: Node| {
        let (mut stream, mut pages) = (tables(&node).export(node.host()), Vec::new());
        while let Some(page) = std::future::poll_fn(|cx| stream.as_mut().poll_next(cx)).await {
            pages.push(page.unwrap());
        }
        pages
    };
    let pages = old.world.on("n1", export).unwrap();
    let restore = async |node: Node| {
        for page in pages {
            tables(&node).restore(node.host(), page).await.unwrap();
        }
        audit_and_letters(&node).await.unwrap()
    };
    let restored = new.world.on("n1", restore).unwrap();
    assert_eq!((restored.0.partitions, restored.1), (audit.partitions, letters));
}

#[test]
fn rows_of_version_1_are_read() {
    let mut cluster = Cluster::new(1, 1);
    let rows = [
        (
            "pipelines",
            r#"{"name":"old","source":{"kind":"file","target":"in","acknowledgement":""},"notation":"byte",
            "sinks":[],"overrides":{"at_once":2,"rate":{"per_second":5}},"is_paused":true,"letters":1,
            "letter_bytes":6,"last_letter":1}"#,
        ),
        (
            "pipeline-ledgers",
            r#"{"pipeline":"old","partition":"in","marked":0,"ledger":{"numbering":"log","start":0,"floor":9,
            "counts":{"read":4,"done":3,"dead":1},"closed":[0,9],"next":9,"generation":2,"writers":[[1,2]]}}"#,
        ),
        (
            "pipeline-letters",
            r#"{"pipeline":"old","id":1,"fingerprint":"00","stored_at":1,"node":"n1","origin":{"partition":"in",
            "position":6,"is_stable":true},"lane":null,"step":"check","error":"bad","preview":"hi","size":2,
            "is_truncated":false,"bytes":6,"chunks_stored":1}"#,
        ),
        ("pipeline-chunks", r#"{"pipeline":"old","letter":1,"index":0,"base64":"AmhpAAAA"}"#),
    ];
    let read = async move |node: Node| {
        let tables = node.host().get::<purlin::tables::TablesCapability>().unwrap().system();
        for (table, row) in rows {
            let table = tables.table(&format!("purlin.{table}")).await.unwrap();
            table.put(&purlin::tables::Json::parse(row).unwrap()).await.unwrap();
        }
        let old = node.pipelines().get("old");
        (old.audit(None).await.unwrap().counts.done, old.dead_letter(1).await.unwrap().payload)
    };
    assert_eq!(cluster.world.on("n1", read).unwrap(), (3, "hi".into()));
}
