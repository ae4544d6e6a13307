//! The `[discovery]` section, compiled with the feature `discovery`.

use purlin_discovery::{ConsulConfig, KubernetesConfig, Source, Tls};

use super::{Config, ConfigError, Key, Problem, source::Settings};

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
fn ignored_keys(config: &Config) -> Vec<Problem> {
    let is_set = |key: &&str| is_set(&config.settings, key);
    // A printed configuration sets every key that has a default.
    let keys = Key::all().iter().filter(|key| key.default.is_none()).map(Key::path);
    let ignored = keys.filter(|key| is_set(&key.as_str())).filter_map(|key| {
        let mut requirements = REQUIREMENTS.iter().filter(|(prefix, _)| key.starts_with(prefix));
        let (_, missing) = requirements.find(|(_, any)| !any.iter().any(is_set))?;
        Some(config.problem(&key, format!("has no effect without {}", missing.join(" or "))))
    });
    let mut urls = config.settings.list(ETCD).into_iter().chain(config.settings.text(CONSUL));
    let has_tls = urls.any(|url| url.to_ascii_lowercase().starts_with("https:"));
    let text = format!("has no effect without an https:// URL in {CONSUL} or {ETCD}");
    let unused = [CA, CERT].into_iter().filter(|key| !has_tls && is_set(key));
    ignored.chain(unused.map(|key| config.problem(key, &text))).collect()
}

fn is_set(settings: &Settings, key: &str) -> bool {
    settings.get(key).is_some() && (key != ETCD || !settings.list(ETCD).is_empty())
}

type Build = fn(&Config) -> Result<Source, String>;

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

impl Config {
    #[cfg(feature = "work")]
    pub(crate) fn has_discovery_source(&self) -> bool {
        SOURCES.iter().any(|(key, _)| is_set(&self.settings, key))
    }

    /// Prepares the configured sources and reads their files. Sends nothing.
    pub(crate) fn discovery_sources(&self) -> Result<Vec<Source>, ConfigError> {
        let (settings, mut sources, mut problems) =
            (&self.settings, Vec::new(), ignored_keys(self));
        for (key, build) in SOURCES.iter().filter(|(key, _)| is_set(settings, key)) {
            match build(self).map(|source| source.ttl(settings.duration("discovery.ttl"))) {
                Ok(source) if settings.switch("discovery.register") => sources.push(source),
                Ok(source) => sources.push(source.without_registration()),
                Err(why) => problems.push(self.problem(key, format!("cannot be used: {why}"))),
            }
        }
        ConfigError::unless_empty(problems).map(|()| sources)
    }
}

fn kubernetes(Config { settings, .. }: &Config) -> Result<Source, String> {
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

fn consul(Config { settings, .. }: &Config) -> Result<Source, String> {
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
fn etcd(Config { settings, .. }: &Config) -> Result<Source, String> {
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
fn postgres(Config { settings, .. }: &Config) -> Result<Source, String> {
    let url = read(settings, POSTGRES)?.unwrap_or_default();
    let options = purlin_work::store::postgres_options(&url).map_err(|error| error.to_string())?;
    let reread = rereader(settings, POSTGRES);
    Ok(Source::postgres_reloading(options, move || {
        purlin_work::store::postgres_options(&reread()?).ok()
    }))
}

#[cfg(feature = "redis")]
fn redis(Config { settings, .. }: &Config) -> Result<Source, String> {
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

fn multicast(Config { settings, .. }: &Config) -> Result<Source, String> {
    let group = settings.address(MULTICAST).expect("the key enables this source");
    Source::multicast(group).map_err(|error| error.to_string())
}

/// Reads the file of `key`. Errors omit the path, because it may be the secret itself.
fn read(settings: &Settings, key: &str) -> Result<Option<String>, String> {
    let Some(path) = settings.path(key) else { return Ok(None) };
    let bytes = std::fs::read(path);
    let bytes = bytes.map_err(|why| format!("{key} must name a readable file: {why}"))?;
    let text = purlin_core::text::decode(&bytes).map_err(|why| format!("{key}: {why}"))?;
    Ok(Some(text.trim().to_owned()))
}

#[cfg(test)]
mod tests {
    use crate::Sources;

    fn refusal(keys: &str) -> String {
        let text = format!("[node]\nname = \"n1\"\n[discovery]\n{keys}");
        match Sources::new().text(&text).load() {
            Ok(config) => config.discovery_sources().unwrap_err().to_string(),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn a_wrong_setting_is_refused_with_its_key_and_cause() {
        for (keys, expected) in [
            ("consul_service = 'a'", "consul_service has no effect without discovery.consul_url"),
            ("consul_url = 'consul:8500'", "consul_url cannot be used: the URL must be http://"),
            ("consul_url = 'http://c'\ncert_file = 'a'", "without discovery.key_file"),
            ("consul_url = 'http://c'\nconsul_token_file = 'none'", "must name a readable file"),
            ("consul_url = 'http://c'\nca_file = 'a'", "has no effect without an https:// URL"),
            ("kubernetes_service = 'a/b'", "service \"a/b\" may have only letters"),
            ("multicast = '10.0.0.1:7399'", "is not an IPv4 multicast group"),
        ] {
            assert!(refusal(keys).contains(expected), "{}", refusal(keys));
        }
    }

    #[test]
    fn a_key_of_a_source_that_is_not_compiled_names_its_feature() {
        let expected = match cfg!(feature = "redis") {
            true => "redis_url_file must name a readable file",
            false => "redis_url_file needs the feature \"redis\"",
        };
        assert!(refusal("redis_url_file = 'none'").contains(expected));
    }
}
