//! Tests how a node starts and stops the capabilities of an application.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use purlin::{
    LocalNode, Sources, StartError,
    host::{
        Alarm, Backup, BoxError, Capability, Facts, Grant, Host, Metric, Objection, Service,
        StopPhase,
        config::{KeySpec, Kind, Problem, Settings},
    },
    net::policy::Action,
};
use purlin_testkit::node_builder;

/// Records its start and stop. `CASE` selects its declarations.
#[derive(Clone, Default)]
struct Probe<const CASE: u8>(Arc<Mutex<Vec<String>>>);

const PLAIN: u8 = 0;
const AFTER_PLAIN: u8 = 1;
const AFTER_ITSELF: u8 = 2;
const TAKEN_NAME: u8 = 3;
const TAKEN_KEY: u8 = 4;
const RESERVED_METHOD: u8 = 5;
const HANGING: u8 = 6;

impl<const CASE: u8> Capability for Probe<CASE> {
    const NAME: &'static str = match CASE {
        PLAIN => "plain",
        TAKEN_NAME => "pubsub",
        _ => "other",
    };
    const KEYS: &'static [KeySpec] = match CASE {
        TAKEN_KEY => &[KeySpec::per_node("node", "zone", Kind::Text, "")],
        _ => &[],
    };
    const METRICS: &'static [Metric] = &[];
    const METHODS: &'static [(&'static str, Grant)] = match CASE {
        RESERVED_METHOD => &[("raft.vote", Grant::Member)],
        _ => &[("probe.read", Grant::Data), ("probe.write", Grant::Operations)],
    };
    const AFTER: &'static [&'static str] = match CASE {
        AFTER_PLAIN => &["plain", "absent"],
        AFTER_ITSELF => &["other"],
        _ => &[],
    };

    type Config = ();
    type Service = Self;

    fn configure(_: &Settings, _: &mut Vec<Problem>) {}

    fn check(settings: &Settings, (): &()) -> Vec<Problem> {
        vec![settings.problem("node.region", "was checked by the probe")]
    }

    async fn start(self, _: &Host, (): ()) -> Result<Self, BoxError> {
        self.0.lock().push(format!("start {}", Self::NAME));
        Ok(self)
    }
}

impl<const CASE: u8> Probe<CASE> {
    async fn answer(&self) {
        if CASE == HANGING {
            std::future::pending::<()>().await;
        }
    }
}

impl<const CASE: u8> Service for Probe<CASE> {
    async fn stop(&self, _: &Host, phase: StopPhase) {
        if phase == StopPhase::Services {
            self.0.lock().push(format!("stop {}", Self::NAME));
        }
    }

    async fn may_drain(&self, _: &Host) -> Result<(), Objection> {
        self.answer().await;
        Ok(())
    }

    fn backup(&self) -> Backup<'_> {
        Backup::Nothing("a probe stores nothing")
    }

    async fn alarms(&self, _: &Host) -> Vec<Alarm> {
        self.answer().await;
        Vec::new()
    }

    async fn facts(&self, _: &Host, _: &mut Facts) {}

    async fn refresh_metrics(&self, _: &Host) {}
}

async fn refusal<const CASE: u8>() -> String {
    let builder = node_builder("n1").capability(Probe::<CASE>::default());
    builder.start().await.err().map(|error| error.to_string()).unwrap_or_default()
}

#[tokio::test]
async fn capabilities_start_in_their_declared_order_and_stop_in_reverse() {
    let plain = Probe::<PLAIN>::default();
    let builder = node_builder("n1").capability(Probe::<AFTER_PLAIN>(Arc::clone(&plain.0)));
    builder.capability(plain.clone()).start().await.unwrap().drain(None).await;
    assert_eq!(*plain.0.lock(), ["start plain", "start other", "stop other", "stop plain"]);
}

#[tokio::test]
async fn conflicting_declarations_prevent_the_start() {
    assert_eq!(
        refusal::<AFTER_ITSELF>().await,
        "other: the lists AFTER of [other] contain a cycle"
    );
    assert_eq!(refusal::<TAKEN_NAME>().await, "pubsub: two capabilities have this name");
    assert_eq!(refusal::<TAKEN_KEY>().await, "node.zone is declared twice");
    assert_eq!(
        refusal::<RESERVED_METHOD>().await,
        "other: the method raft.vote already has another grant"
    );
}

#[tokio::test]
async fn a_configured_capability_must_be_registered() {
    let sources = Sources::new().text("[node]\nname = 'n1'").capability::<Probe<PLAIN>>();
    let error = LocalNode::builder().config(&sources.load().unwrap()).start().await.unwrap_err();
    assert!(matches!(error, StartError::Capability { name: "plain", .. }), "{error}");
}

#[test]
fn the_configuration_check_includes_that_of_a_capability() {
    let error = Sources::new().capability::<Probe<PLAIN>>().check(|_| Vec::new()).unwrap_err();
    assert!(error.to_string().contains("node.region was checked by the probe"), "{error}");
}

#[tokio::test]
async fn a_dropped_node_drops_its_services() {
    let probe = Probe::<PLAIN>::default();
    drop(node_builder("n1").capability(probe.clone()).start().await.unwrap());
    purlin_testkit::until("the service is dropped", || Arc::strong_count(&probe.0) == 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_service_that_does_not_answer_objects_and_raises_an_alarm() {
    let builder = LocalNode::builder().name("n1").capability(Probe::<HANGING>::default());
    let node = builder.start().await.unwrap();
    assert_eq!(node.host().objections().await[0].code, "unresponsive");
    assert_eq!(node.host().alarms().await[0].code, "unresponsive");
    node.shutdown(Duration::ZERO).await;
}

#[tokio::test]
async fn the_member_policy_applies_the_declared_grants() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("policy.toml");
    std::fs::write(&file, "[[grant]]\nmembers = ['n*']\nservices = ['data']\n").unwrap();
    let builder = node_builder("n1").set("cluster.policy_file", file.to_string_lossy());
    let node = builder.capability(Probe::<PLAIN>::default()).start().await.unwrap();
    let (authorizer, n2) = (node.transport().authorizer(), "n2".parse().unwrap());
    assert!(authorizer.check(&n2, Action::Method("probe.read")).is_ok());
    assert!(authorizer.check(&n2, Action::Method("probe.write")).is_err());
}
