//! Turns the `[discovery]` section into sources.

use purlin_host::config::{ConfigError, Problem, Settings};

use super::keys::KEYS;
use crate::{ConsulConfig, KubernetesConfig, Source, Tls};

const KUBERNETES: &str = "discovery.kubernetes_service";
const CONSUL: &str = "discovery.consul_url";
const ETCD: &str = "discovery.etcd_endpoints";
#[cfg(feature = "postgres")]
const POSTGRES: &str = "discovery.postgres_url_file";
#[cfg(feature = "redis")]
const REDIS: &str = "discovery.redis_url_file";
const MULTICAST: &str = "discovery.multicast";

const CA: &str = "discovery.ca_file";
const CERT: &str = "discovery.cert_file";
const KEY: &str = "discovery.key_file";

/// Pairs of a key prefix and its enabling keys. Keys with that prefix need one enabling key.
const REQUIREMENTS: [(&str, &[&str]); 5] = [
    ("discovery.kubernetes_", &[KUBERNETES]),
    ("discovery.consul_", &[CONSUL]),
    ("discovery.etcd_", &[ETCD]),
    (CERT, &[KEY]),
    (KEY, &[CERT]),
];

/// Finds the keys that would have no effect.
fn ignored_keys(settings: &Settings) -> Vec<Problem> {
    let is_set = |key: &&str| is_set(settings, key);
    // A printed configuration sets every key that has a default.
    let keys = KEYS
        .iter()
        .filter(|key| key.default.is_none())
        .map(|key| format!("discovery.{}", key.name));
    let ignored = keys.filter(|key| is_set(&key.as_str())).filter_map(|key| {
        let mut requirements = REQUIREMENTS.iter().filter(|(prefix, _)| key.starts_with(prefix));
        let (_, missing) = requirements.find(|(_, any)| !any.iter().any(is_set))?;
        Some(settings.problem(&key, format!("has no effect without {}", missing.join(" or "))))
    });
    let mut urls = settings.list(ETCD).into_iter().chain(settings.text(CONSUL));
    let has_tls = urls.any(|url| url.to_ascii_lowercase().starts_with("https:"));
    let text = format!("has no effect without an https:// URL in {CONSUL} or {ETCD}");
    let unused = [CA, CERT].into_iter().filter(|key| !has_tls && is_set(key));
    ignored.chain(unused.map(|key| settings.problem(key, &text))).collect()
}

fn is_set(settings: &Settings, key: &str) -> bool {
    settings.is_set(key) && (key != ETCD || !settings.list(ETCD).is_empty())
}

type Build = fn(&Settings) -> Result<Source, String>;

/// The key that enables each source.
const SOURCES: &[(&str, Build)] = &[
    (KUBERNETES, kubernetes),
    (CONSUL, consul),
    #[cfg(feature = "etcd")]
    (ETCD, etcd),
    #[cfg(feature = "postgres")]
    (POSTGRES, postgres),
    #[cfg(feature = "redis")]
    (REDIS, redis),
    (MULTICAST, multicast),
];

/// Prepares the configured sources and reads their files. Sends nothing.
pub(super) fn sources(settings: &Settings) -> Result<Vec<Source>, ConfigError> {
    let (mut sources, mut problems) = (Vec::new(), ignored_keys(settings));
    for (key, build) in SOURCES.iter().filter(|(key, _)| is_set(settings, key)) {
        match build(settings).map(|source| source.ttl(settings.duration("discovery.ttl"))) {
            Ok(source) if settings.switch("discovery.register") => sources.push(source),
            Ok(source) => sources.push(source.without_registration()),
            Err(why) => problems.push(settings.problem(key, format!("cannot be used: {why}"))),
        }
    }
    ConfigError::unless_empty(problems).map(|()| sources)
}

fn kubernetes(settings: &Settings) -> Result<Source, String> {
    let mut config = KubernetesConfig::new(settings.text(KUBERNETES).unwrap_or_default());
    config.namespace = settings.text("discovery.kubernetes_namespace");
    config.port = settings.text("discovery.kubernetes_port").expect("the key has a default");
    config.ready_only = settings.switch("discovery.kubernetes_ready_only");
    config.url = settings.text("discovery.kubernetes_url");
    if let Some(dir) = settings.path("discovery.kubernetes_credentials_dir") {
        config.credentials_dir = dir;
    }
    Source::kubernetes(config).map_err(|error| error.to_string())
}

fn consul(settings: &Settings) -> Result<Source, String> {
    let mut config = ConsulConfig::new(settings.text(CONSUL).unwrap_or_default());
    config.service = settings.text("discovery.consul_service");
    config.token_file = settings.path("discovery.consul_token_file");
    read(settings, "discovery.consul_token_file")?;
    read(settings, KEY)?;
    let ca = settings.path(CA);
    config.tls = ca.map_or_else(Tls::default, |ca| Tls::default().ca_file(ca));
    if let Some((cert, key)) = settings.path(CERT).zip(settings.path(KEY)) {
        config.tls = config.tls.identity_files(cert, key);
    }
    Source::consul(config).map_err(|error| error.to_string())
}

#[cfg(feature = "etcd")]
fn etcd(settings: &Settings) -> Result<Source, String> {
    use purlin_etcd::{EtcdConfig, EtcdTls, EtcdUser};
    let mut config = EtcdConfig::at(settings.list(ETCD));
    // With plain endpoints, the certificates may be meant for Consul.
    if config.endpoints.iter().any(|url| url.to_ascii_lowercase().starts_with("https:")) {
        let identity = read(settings, CERT)?.zip(read(settings, KEY)?);
        let tls = |authorities| EtcdTls { authorities, identity, server_name: None };
        config.tls = read(settings, CA)?.map(tls);
    }
    if let Some(user) = read(settings, "discovery.etcd_user_file")? {
        let user = user.split_once(':');
        let (name, password) = user.ok_or("discovery.etcd_user_file must contain USER:PASSWORD")?;
        config.user = Some(EtcdUser { name: name.to_owned(), password: password.to_owned() });
    }
    Source::etcd(config).map_err(|error| error.to_string())
}

#[cfg(feature = "postgres")]
fn postgres(settings: &Settings) -> Result<Source, String> {
    let url = read(settings, POSTGRES)?.unwrap_or_default();
    let options = purlin_backend::postgres_options(&url).map_err(|error| error.to_string())?;
    let reread = rereader(settings, POSTGRES);
    Ok(Source::postgres_reloading(options, move || {
        purlin_backend::postgres_options(&reread()?).ok()
    }))
}

#[cfg(feature = "redis")]
fn redis(settings: &Settings) -> Result<Source, String> {
    let url = read(settings, REDIS)?.unwrap_or_default();
    Source::redis_reloading(&url, rereader(settings, REDIS)).map_err(|error| error.to_string())
}

/// Returns a function that reads the file of `key` again, unless it is a pipe, which could block.
#[cfg(any(feature = "postgres", feature = "redis"))]
fn rereader(settings: &Settings, key: &str) -> impl Fn() -> Option<String> + use<> {
    let path = settings.path(key);
    move || {
        let bytes = std::fs::read(path.as_ref().filter(|path| path.is_file())?).ok()?;
        purlin_core::text::decode(&bytes).ok()
    }
}

fn multicast(settings: &Settings) -> Result<Source, String> {
    let group = settings.address(MULTICAST).expect("the key enables this source");
    Source::multicast(group).map_err(|error| error.to_string())
}

/// Reads the file of `key`. Errors omit the path, because it may be the secret itself.
fn read(settings: &Settings, key: &str) -> Result<Option<String>, String> {
    settings.secret(key).map_err(|problem| format!("{key} {}", problem.text))
}
