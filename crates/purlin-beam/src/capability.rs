//! The Erlang cluster as a capability of a node. Without `beam.name` it does nothing.

use std::sync::Arc;

use purlin_cluster::discovery::{DnsConfig, DnsSeeds};
use purlin_host::{
    Alarm, Backup, BoxError, Capability, Facts, Grant, Host, Metric, Objection, Reserved, Service,
    StopPhase,
    config::{KeySpec, Problem, Settings},
};
use purlin_names::NamesCapability;
use purlin_process::{AnyProcess, ExitReason};
use purlin_pubsub::PubSubCapability;
use tokio::net::TcpListener;

use crate::{
    Beam, BeamSection,
    config::{self, Ports},
    connection, dialler,
    epmd::Registration,
    groups, name,
    node::Node,
    pg::Scope,
    phoenix, relay,
};

/// The capability whose service is [`BeamService`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct BeamCapability;

/// One node's part in an Erlang cluster.
#[derive(Debug)]
pub struct BeamService {
    beam: Beam,
    /// Keeps this node among the candidates for the relay.
    candidate: Option<AnyProcess>,
}

impl Capability for BeamCapability {
    const NAME: &str = "beam";
    const KEYS: &[KeySpec] = config::KEYS;
    const METRICS: &[Metric] = &[
        Metric::gauge("purlin_beam_nodes", "state", "BEAM nodes that are connected or unreachable"),
        Metric::gauge(
            "purlin_beam_relay",
            "",
            "1 if this node carries the topics and groups of BEAM nodes",
        ),
        Metric::counter(
            "purlin_beam_dropped_total",
            "reason",
            "Refused connections and lost messages of BEAM nodes",
        ),
    ];
    const METHODS: &[(&str, Grant)] = &[];
    const AFTER: &[&str] = &[PubSubCapability::NAME, NamesCapability::NAME];
    const RESERVED: &[Reserved] = &[];

    type Config = Option<BeamSection>;
    type Service = BeamService;

    fn configure(settings: &Settings, problems: &mut Vec<Problem>) -> Self::Config {
        BeamSection::read(settings, problems)
    }

    fn check(settings: &Settings, config: &Self::Config) -> Vec<Problem> {
        let is_invalid = |it: &String| it.len() < 16 || !it.bytes().all(|it| it.is_ascii_graphic());
        let token = settings.secret("beam.token_file").map_or_else(Some, |token| {
            token
                .filter(is_invalid)
                .map(|_| settings.problem("beam.token_file", "must name a file with one token"))
        });
        config.iter().filter_map(|it| it.credentials(settings).err()).chain(token).collect()
    }

    async fn start(self, host: &Host, config: Self::Config) -> Result<BeamService, BoxError> {
        let Some(config) = config else {
            return Ok(BeamService { beam: Beam::new(None), candidate: None });
        };
        let credentials = config.credentials(&host.settings()).map_err(|it| it.to_string())?;
        let node = Node::new(config, credentials, host.processes().clone());
        // After an error, the drop of the service stops the tasks.
        let mut service = BeamService { beam: Beam::new(Some(Arc::clone(&node))), candidate: None };
        map_groups_and_topics(&node, host)?;
        Box::pin(listen(&node)).await?;
        node.config.nodes.iter().for_each(|it| node.know(it, 1));
        for (alive, domain) in node.config.dns.clone() {
            let source = DnsSeeds::new(
                domain,
                &DnsConfig::default(),
                Arc::clone(host.clock()),
                host.fork_rng(),
            )?;
            service.beam.discover(&alive, Box::new(source))?;
        }
        let groups = host.get::<NamesCapability>()?.groups().scope(relay::SCOPE)?;
        let candidate = service.candidate.insert(node.spawn_proxy(None).await?).clone();
        node.spawn(relay::choose(Arc::clone(&node), groups.clone(), candidate));
        node.spawn(dialler::maintain(Arc::clone(&node), move || relay::purlin_nodes(&groups)));
        Ok(service)
    }
}

fn map_groups_and_topics(node: &Arc<Node>, host: &Host) -> Result<(), BoxError> {
    let all = host.get::<NamesCapability>()?.groups();
    for text in &node.config.scopes {
        let atom = name::atom(text);
        let groups = if &*atom == "pg" {
            all.clone()
        } else {
            all.scope(atom.trim_start_matches("Elixir."))?
        };
        let scope = Scope::start(node, atom)?;
        node.spawn(groups::announce(Arc::clone(node), Arc::clone(&scope), groups.clone()));
        node.spawn(groups::mirror(Arc::clone(node), scope, groups));
    }
    if let Some(name) = &node.config.pubsub {
        phoenix::start(node, name, host.get::<PubSubCapability>()?.clone())?;
    }
    Ok(())
}

async fn listen(node: &Arc<Node>) -> Result<(), BoxError> {
    let bind = node.config.bind;
    let listener = TcpListener::bind(bind).await;
    let listener = listener
        .map_err(|why| format!("cannot listen on {bind}: {why}; choose another beam.bind"))?;
    let at = listener.local_addr()?;
    node.address.get_or_init(|| at);
    if let Ports::Epmd(port) = node.config.ports {
        let (alive, _) = name::split(&node.identity.name);
        let registration = Registration::new(alive, at, node.config.is_visible, port);
        let first = registration.register().await;
        let first = first.map_err(|why| {
            format!("cannot register {alive} with the EPMD on port {port}: {why}")
        })?;
        node.spawn(registration.keep(first));
    }
    node.spawn(connection::listen(Arc::clone(node), listener));
    Ok(())
}

impl BeamService {
    /// Returns the handle.
    #[must_use]
    pub fn beam(&self) -> &Beam {
        &self.beam
    }
}

impl Service for BeamService {
    async fn stop(&self, _: &Host, phase: StopPhase) {
        // The next relay takes over as soon as this node has left.
        self.candidate.iter().for_each(|it| it.stop(ExitReason::Shutdown));
        self.beam.node.iter().for_each(|it| _ = it.is_relay.send_replace(false));
        if phase == StopPhase::Services {
            self.beam.close().await;
        }
    }

    async fn may_drain(&self, _: &Host) -> Result<(), Objection> {
        Ok(())
    }

    fn backup(&self) -> Backup<'_> {
        Backup::Nothing("connections to BEAM nodes store nothing")
    }

    async fn alarms(&self, _: &Host) -> Vec<Alarm> {
        let Some(node) = &self.beam.node else { return Vec::new() };
        let is_wanted = |name: &str| node.known.lock().get(name).is_some_and(|it| it.sources > 0);
        let failed = self.beam.nodes().into_iter().filter(|it| is_wanted(&it.name));
        let texts =
            failed.filter_map(|it| Some(format!("cannot connect to {}: {}", it.name, it.error?)));
        let token = node.is_token_refused.load(std::sync::atomic::Ordering::Relaxed).then(|| {
            Alarm::warning(
                "beam_token",
                "the token in beam.token_file is refused, so the Elixir client fails",
            )
        });
        texts.take(10).map(|text| Alarm::warning("beam_unreachable", text)).chain(token).collect()
    }

    async fn facts(&self, _: &Host, facts: &mut Facts) {
        if self.beam.node.is_some() {
            facts.used(BeamCapability::NAME);
        }
    }

    async fn refresh_metrics(&self, _: &Host) {
        if self.beam.node.is_none() {
            return;
        }
        let (connected, unreachable): (Vec<_>, _) =
            self.beam.nodes().into_iter().partition(|it| it.is_connected);
        metrics::gauge!("purlin_beam_nodes", "state" => "connected").set(connected.len() as f64);
        metrics::gauge!("purlin_beam_nodes", "state" => "unreachable")
            .set(unreachable.len() as f64);
        metrics::gauge!("purlin_beam_relay").set(u8::from(self.beam.is_relay()));
    }
}

impl Drop for BeamService {
    fn drop(&mut self) {
        self.beam.node.iter().for_each(|node| node.stop());
    }
}
