//! The keys of `[beam]`.

use std::{net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use purlin_cluster::discovery::DnsName;
use purlin_host::config::{KeySpec, Kind, Problem, Settings};
use purlin_pubsub::Pattern;

use crate::{
    name::{self, Destination},
    tls::Tls,
};

const TLS_FILES: [&str; 3] = ["beam.ca", "beam.cert", "beam.key"];
const TICK_TIMES: Kind =
    Kind::Duration { min: Duration::from_secs(2), max: Duration::from_secs(3_600) };

pub(crate) const KEYS: &[KeySpec] = &[
    KeySpec::per_node("beam", "name", Kind::Text, "makes this node part of an Erlang cluster, with a name such as purlin@10.0.0.7"),
    KeySpec::per_node("beam", "cookie_file", Kind::Path, "the file with the cookie of the Erlang cluster"),
    KeySpec::per_node("beam", "nodes", Kind::List, "some BEAM nodes, each as NAME@HOST or NAME@HOST:PORT; the others are found through them"),
    KeySpec::per_node("beam", "dns", Kind::List, "each NAME@DOMAIN stands for the node NAME at every address of the domain"),
    KeySpec::per_node("beam", "bind", Kind::Address, "where BEAM nodes connect").default("127.0.0.1:0"),
    KeySpec::per_node("beam", "epmd", Kind::Switch, "registers with this host's EPMD, or acts as it; if false, all nodes use the port of beam.bind")
        .default("true"),
    KeySpec::per_node("beam", "epmd_port", Kind::Count { min: 1, max: 65_535 }, "the port of EPMD on all hosts").default("4369"),
    KeySpec::per_node("beam", "visible", Kind::Switch, "appears in Node.list(), where libraries such as Horde count it as one of theirs")
        .default("false"),
    KeySpec::per_node("beam", "tick_time", TICK_TIMES, "a BEAM node that sends nothing for this long is down; use its net_ticktime")
        .default("60s"),
    KeySpec::per_node("beam", "ca", Kind::Path, "the authority of TLS distribution"),
    KeySpec::per_node("beam", "cert", Kind::Path, "this node's certificate from that authority"),
    KeySpec::per_node("beam", "key", Kind::Path, "the private key of beam.cert"),
    KeySpec::per_node("beam", "plain_text", Kind::Switch, "allows distribution without TLS to other hosts").default("false"),
    KeySpec::per_node("beam", "scopes", Kind::List, "the :pg scopes that are mapped to groups; pg maps to the default scope"),
    KeySpec::per_node("beam", "pubsub", Kind::Text, "the name of a Phoenix.PubSub, such as MyApp.PubSub"),
    KeySpec::per_node("beam", "topics", Kind::List, "the patterns of the topics that cross to and from beam.pubsub, such as room/**"),
    KeySpec::per_node("beam", "payload", Kind::Choice(&["json", "term"]), "the encoding of a Phoenix message in a topic").default("json"),
    KeySpec::per_node("beam", "token_file", Kind::Path, "a token for the Elixir client; BEAM nodes use the HTTP API with its role and grants"),
];

/// The checked keys of `[beam]`.
#[derive(Debug, Clone)]
pub struct BeamSection {
    pub(crate) name: Arc<str>,
    pub(crate) nodes: Vec<Destination>,
    pub(crate) dns: Vec<(String, DnsName)>,
    pub(crate) bind: SocketAddr,
    pub(crate) ports: Ports,
    pub(crate) is_visible: bool,
    pub(crate) tick_time: Duration,
    pub(crate) tls_files: Option<[PathBuf; 3]>,
    pub(crate) allows_plain_text: bool,
    pub(crate) scopes: Vec<String>,
    pub(crate) pubsub: Option<String>,
    pub(crate) topics: Vec<Pattern>,
    pub(crate) has_term_payloads: bool,
}

/// How the port of a node is found, unless its name has one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ports {
    Epmd(u16),
    Fixed(u16),
}

/// What a node proves itself with.
pub(crate) struct Credentials {
    pub(crate) cookie: Vec<u8>,
    pub(crate) tls: Option<Tls>,
}

impl BeamSection {
    /// Returns the settings of a hidden node that only dials.
    pub(crate) fn dialling(name: Arc<str>, epmd_port: u16) -> Self {
        Self {
            name,
            nodes: Vec::new(),
            dns: Vec::new(),
            bind: ([127, 0, 0, 1], 0).into(),
            ports: Ports::Epmd(epmd_port),
            is_visible: false,
            tick_time: Duration::from_secs(60),
            tls_files: None,
            allows_plain_text: true,
            scopes: Vec::new(),
            pubsub: None,
            topics: Vec::new(),
            has_term_payloads: false,
        }
    }

    pub(crate) fn read(settings: &Settings, problems: &mut Vec<Problem>) -> Option<Self> {
        let Some(name) = settings.text("beam.name") else {
            let needs_name = ["cookie_file", "nodes", "dns", "scopes", "pubsub", "token_file"];
            if needs_name.iter().any(|key| settings.is_set(&format!("beam.{key}"))) {
                problems.push(
                    settings.problem("beam.name", "is not set, but other keys of [beam] are"),
                );
            }
            return None;
        };
        let name =
            parsed(settings, "beam.name", [name], problems, |text| {
                match Destination::parse(text)? {
                    Destination { name, port: None } => Ok(name),
                    _ => Err("takes no port: set it in beam.bind".to_owned()),
                }
            });
        let bind = settings.address("beam.bind").expect("it has a default");
        let epmd_port =
            u16::try_from(settings.count("beam.epmd_port")).expect("the key has a range");
        let ports = if settings.switch("beam.epmd") {
            Ports::Epmd(epmd_port)
        } else {
            Ports::Fixed(bind.port())
        };
        let (Ports::Epmd(port) | Ports::Fixed(port)) = ports;
        let dns = parsed(settings, "beam.dns", settings.list("beam.dns"), problems, |text| {
            name::check(text)?;
            let (alive, domain) = name::split(text);
            let domain =
                format!("{domain}:{port}").parse::<DnsName>().map_err(|it| it.to_string())?;
            Ok((alive.to_owned(), domain))
        });
        let topics =
            parsed(settings, "beam.topics", settings.list("beam.topics"), problems, |text| {
                Pattern::parse(&text.replace(':', "/")).map_err(|it| it.to_string())
            });
        let files: Vec<_> = TLS_FILES.iter().filter_map(|key| settings.path(key)).collect();
        let section = Self {
            nodes: parsed(
                settings,
                "beam.nodes",
                settings.list("beam.nodes"),
                problems,
                Destination::parse,
            ),
            name: name.into_iter().next()?,
            is_visible: settings.switch("beam.visible"),
            tick_time: settings.duration("beam.tick_time"),
            tls_files: files.try_into().ok(),
            allows_plain_text: settings.switch("beam.plain_text"),
            scopes: settings.list("beam.scopes"),
            pubsub: settings.text("beam.pubsub"),
            has_term_payloads: settings.text("beam.payload").is_some_and(|it| it == "term"),
            dns,
            bind,
            ports,
            topics,
        };
        problems.extend(section.conflicts(settings).map(|(key, text)| settings.problem(key, text)));
        Some(section)
    }

    /// Reads the cookie and the certificates.
    pub(crate) fn credentials(&self, settings: &Settings) -> Result<Credentials, Problem> {
        let cookie = settings.secret("beam.cookie_file")?.filter(|it| !it.is_empty());
        let cookie =
            cookie.ok_or_else(|| settings.problem("beam.cookie_file", "names an empty file"))?;
        let tls = self.tls_files.as_ref().map(|files| Tls::load(files.each_ref().map(|it| &**it)));
        let tls = tls.transpose().map_err(|why| settings.problem("beam.cert", why))?;
        Ok(Credentials { cookie: cookie.into_bytes(), tls })
    }

    fn conflicts(&self, settings: &Settings) -> impl Iterator<Item = (&'static str, &'static str)> {
        let is_open = self.tls_files.is_none() && !self.bind.ip().is_loopback();
        let mut scopes: Vec<_> = self.scopes.iter().map(|it| name::atom(it)).collect();
        scopes.push(crate::phoenix::SCOPE.into());
        scopes.sort();
        let all = [
            (
                !settings.is_set("beam.cookie_file"),
                "beam.cookie_file",
                "is not set, but beam.name is",
            ),
            (
                self.tls_files.is_none() && TLS_FILES.iter().any(|it| settings.is_set(it)),
                "beam.cert",
                "needs all of beam.ca, beam.cert and beam.key",
            ),
            (
                is_open && !self.allows_plain_text,
                "beam.bind",
                "is open to other hosts without TLS: set beam.ca, beam.cert and beam.key, or \
                 beam.plain_text = true on a private network",
            ),
            (
                self.ports == Ports::Fixed(0),
                "beam.bind",
                "needs a port, because beam.epmd is false",
            ),
            (
                self.pubsub.is_some() && settings.list("beam.topics").is_empty(),
                "beam.topics",
                "is empty: list the topics that cross, or ** for all",
            ),
            (
                self.pubsub.is_none() && !self.topics.is_empty(),
                "beam.pubsub",
                "is not set, but beam.topics is",
            ),
            (
                scopes.windows(2).any(|pair| pair[0] == pair[1]),
                "beam.scopes",
                "lists a scope twice, or Phoenix.PubSub, which beam.pubsub joins",
            ),
        ];
        all.into_iter().filter_map(|(applies, key, text)| applies.then_some((key, text)))
    }
}

fn parsed<T>(
    settings: &Settings,
    key: &str,
    texts: impl IntoIterator<Item = String>,
    problems: &mut Vec<Problem>,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Vec<T> {
    let all = texts.into_iter().map(|text| parse(&text));
    all.filter_map(|it| it.map_err(|why| problems.push(settings.problem(key, why))).ok()).collect()
}
