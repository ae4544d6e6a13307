use std::{net::SocketAddr, path::PathBuf, time::Duration};

use purlin_supervisor::split::Policy;

use super::{Config, ConfigError, Key, LogFormat, Loopback, Origin, Profile, Sources};

const NAMED: &str = "[node]\nname = \"n1\"\n";

fn read(text: &str) -> Result<Config, ConfigError> {
    Sources::new().text(text).load()
}

fn refusal(text: &str) -> String {
    read(text).unwrap_err().to_string()
}

fn env(name: &str, value: &str) -> (String, String) {
    (name.to_owned(), value.to_owned())
}

#[test]
fn defaults_fill_everything_but_the_name() {
    let config = read(NAMED).unwrap();
    assert_eq!(config.cluster.name.as_str(), "purlin");
    assert_eq!(config.cluster.bind, SocketAddr::from(([127, 0, 0, 1], 7400)));
    assert_eq!(config.cluster.profile, Profile::Lan);
    assert_eq!(config.node.drain_deadline, Duration::from_secs(20));
    assert_eq!(config.limits.message_bytes_max, 1 << 20);
    assert_eq!(config.log.format, LogFormat::Text);
    assert!(refusal("").contains("node.name is required"));
}

#[test]
fn every_default_obeys_its_own_bounds() {
    let config = read(NAMED).unwrap();
    for setting in config.effective_settings() {
        assert_eq!(
            setting.value.is_some(),
            setting.key.default.is_some() || setting.key.path() == "node.name",
            "{setting:?}"
        );
    }
}

#[test]
fn an_unknown_key_is_reported_with_its_nearest_match() {
    let text = format!("{NAMED}\n[cluster]\nnmae = \"x\"\n");
    assert_eq!(
        refusal(&text),
        "purlin.toml:5: cluster.nmae is unknown; did you mean cluster.name?"
    );
}

#[test]
fn an_unknown_section_names_the_nearest() {
    assert_eq!(
        refusal(&format!("{NAMED}[clustr]\nname = \"x\"\n")),
        "purlin.toml:3: clustr is unknown; did you mean [cluster]?"
    );
}

#[test]
fn a_key_in_the_wrong_section_names_the_right_one() {
    assert!(
        refusal(&format!("{NAMED}[log]\nseeds = []\n")).ends_with("did you mean cluster.seeds?")
    );
    assert!(refusal(&format!("zone = \"a\"\n{NAMED}")).ends_with("did you mean node.zone?"));
}

#[test]
fn the_lease_split_policy_requires_voters() {
    let text = refusal(&format!("{NAMED}[exec]\nsplit = \"lease\"\n"));
    assert!(text.contains("exec.split") && text.contains("raft.voters"), "{text}");
    let voters = "[raft]\nvoters = [\"n1\"]\n";
    let config = read(&format!("{NAMED}[exec]\nsplit = \"lease\"\n{voters}")).unwrap();
    assert_eq!(config.exec.split.policy, Policy::Lease);
}

#[test]
fn all_problems_are_reported_together() {
    let error = read("[node]\nname = \"bad name\"\nworker_threads = 0\n[log]\nformat = \"xml\"\n")
        .unwrap_err();
    assert_eq!(error.problems().len(), 3, "{error}");
}

#[test]
fn an_invalid_value_is_reported_with_its_bound() {
    assert_eq!(
        refusal("[node]\nname = \"n1\"\nworker_threads = 1000\n"),
        "purlin.toml:3: node.worker_threads is 1000, but must be a whole number from 1 to 256"
    );
    assert!(
        refusal("[node]\nname = \"n1\"\ndrain_deadline = 5\n")
            .contains("drain_deadline is 5, but must be a duration")
    );
    assert!(
        refusal(&format!("{NAMED}[cluster]\nseeds = [\"nohost\"]\n"))
            .contains("contains \"nohost\"")
    );
    assert!(
        refusal(&format!("{NAMED}[cluster]\nbind = \"nowhere\"\n"))
            .contains("is \"nowhere\", but must be an address")
    );
}

#[test]
fn broken_toml_names_the_line() {
    assert!(refusal("[node]\nname = \n").starts_with("purlin.toml:2: not TOML"));
}

#[test]
fn sources_override_in_the_order_file_environment_flags() {
    let sources = Sources::new()
        .text("[node]\nname = \"file\"\nzone = \"file\"\nregion = \"file\"\n")
        .env([
            env("PURLIN_NODE__ZONE", "env"),
            env("PURLIN_NODE__REGION", "env"),
            env("PURLIN_NODE", "http://x"),
        ])
        .set("node.region", "flag", "--region");
    let config = sources.load().unwrap();
    assert_eq!(config.node.name.as_str(), "file");
    assert_eq!(config.node.zone.as_deref(), Some("env"));
    assert_eq!(config.node.region.as_deref(), Some("flag"));
    let origins: Vec<_> =
        config.effective_settings().into_iter().map(|setting| setting.origin).collect();
    assert!(origins.contains(&Origin::Env("PURLIN_NODE__ZONE".into())));
    assert!(origins.contains(&Origin::Flag("--region".into())));
}

#[test]
fn an_unknown_variable_is_refused_with_the_nearest() {
    let error =
        Sources::new().text(NAMED).env([env("PURLIN_CLUSTER__SEED", "x:1")]).load().unwrap_err();
    assert_eq!(
        error.to_string(),
        "PURLIN_CLUSTER__SEED: cluster.seed is unknown; did you mean cluster.seeds?"
    );
}

#[test]
fn every_key_can_come_from_its_variable() {
    for key in Key::all() {
        let value = match key.path().as_str() {
            "node.name" => "other",
            "http.url" => "https://n1.example",
            // These are valid only together: see the tests of `https`, of cells and of BEAM.
            "http.tls_cert" | "http.tls_key" => continue,
            "cells.name" | "cells.gateways" | "cells.bind" | "cells.voters" => continue,
            "beam.name" | "beam.cookie_file" | "beam.nodes" | "beam.dns" | "beam.scopes" => {
                continue;
            }
            "beam.pubsub" | "beam.token_file" => continue,
            "cells.advertise" => "10.0.0.1:7500",
            "cells.seeds" => "a:1,b:2",
            "cluster.advertise" => "10.0.0.1:7400",
            "cluster.seeds" => "a:1,b:2",
            "discovery.multicast" => "239.255.74.0:7399",
            path if path.ends_with("postgres_url_file") && !cfg!(feature = "postgres") => continue,
            "discovery.redis_url_file" if !cfg!(feature = "redis") => continue,
            path if path.starts_with("discovery.etcd_") && !cfg!(feature = "etcd") => continue,
            "node.labels" => "disk=ssd,rack=7",
            "oidc.issuer" | "oidc.keys_url" => "https://id.example",
            "work.retention" => "7d",
            "work.jobs_max" | "work.bytes_max" => "5000000",
            "work.outbox_url_file" if !cfg!(feature = "postgres") => continue,
            path => match path {
                "node.zone" | "node.region" | "node.roles" | "cluster.dns" => "x",
                _ => key.default.unwrap_or("file"),
            },
        };
        let oidc = "[oidc]\nissuer = \"https://a.example\"\naudience = \"a\"\nread = [\"a\"]\n";
        let text = format!("{NAMED}{}", if key.section == "oidc" { oidc } else { "" });
        let config = Sources::new().text(text).env([(key.env(), value.to_owned())]).load().unwrap();
        let setting =
            config.effective_settings().into_iter().find(|setting| setting.key == key).unwrap();
        assert_eq!(setting.origin, Origin::Env(key.env()), "{}", key.path());
    }
}

#[test]
fn the_effective_configuration_can_be_read_back() {
    let config = read("[node]\nname = \"n1\"\nlabels = { rack = \"7\", \"a b\" = \"q\\\"q\" }\nroles = [\"web\"]\n").unwrap();
    let mut text = String::new();
    for setting in config.effective_settings() {
        if let Some(value) = setting.value {
            text.push_str(&format!("{} = {value}\n", setting.key.path()));
        }
    }
    let again = read(&text).unwrap();
    assert_eq!(again.node, config.node);
    assert_eq!(again.cluster, config.cluster);
    assert_eq!(again.limits, config.limits);
}

#[test]
fn paths_start_at_the_file_but_flags_at_the_working_directory() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("purlin.toml");
    std::fs::write(&file, "[node]\nname = \"n1\"\n[tls]\nca = \"ca.crt\"\n").unwrap();
    let config = Sources::new().file(&file).set("tls.key", "my.key", "--tls-key").load().unwrap();
    assert_eq!(config.tls.ca, Some(dir.path().join("ca.crt")));
    assert_eq!(config.tls.key, Some(PathBuf::from("my.key")));
    assert_eq!(config.node.data_dir, dir.path().join("data"));
}

#[test]
fn a_message_must_fit_the_backlog_several_times() {
    let text = refusal(&format!("{NAMED}[limits]\nmessage_bytes_max = \"8MiB\"\n"));
    assert_eq!(
        text,
        "purlin.toml:4: limits.message_bytes_max of 8388608 exceeds a quarter of limits.backlog_bytes_max, 16777216: raise that too"
    );
    read(&format!(
        "{NAMED}[limits]\nmessage_bytes_max = \"8MiB\"\nbacklog_bytes_max = \"32MiB\"\n"
    ))
    .unwrap();
}

#[test]
fn a_wildcard_bind_needs_an_address_others_can_dial() {
    assert!(
        refusal(&format!("{NAMED}[cluster]\nbind = \"0.0.0.0:7400\"\n"))
            .contains("set cluster.advertise")
    );
}

#[test]
fn http_loopback_accepts_exactly_three_modes() {
    for (word, meant) in
        [("auto", Loopback::Auto), ("open", Loopback::Open), ("token", Loopback::Token)]
    {
        let config = read(&format!("{NAMED}[http]\nloopback = \"{word}\"\n")).unwrap();
        assert_eq!(config.http.loopback, meant);
    }
    assert_eq!(read(NAMED).unwrap().http.loopback, Loopback::Auto);
    assert!(refusal(&format!("{NAMED}[http]\nloopback = \"closed\"\n")).contains("http.loopback"));
}

#[test]
fn an_open_http_port_needs_a_token() {
    assert!(
        refusal(&format!("{NAMED}[http]\nbind = \"0.0.0.0:4900\"\n"))
            .contains("set http.token_file")
    );
}

#[test]
fn check_opens_the_files_it_names() {
    let error = read(&format!("{NAMED}[tls]\nca = \"/nonexistent/ca\"\n")).unwrap().check();
    let error = error.unwrap_err().to_string();
    assert!(error.contains("tls.cert is not set"), "{error}");
    assert!(read(NAMED).unwrap().check().unwrap_err().to_string().contains("purlin cert new-ca"));
}

#[test]
fn check_requires_a_certificate_for_this_node() {
    let dir = tempfile::tempdir().unwrap();
    crate::DevAuthority::in_dir(dir.path()).unwrap().store_for("n1", dir.path()).unwrap();
    let text = |name: &str| {
        format!(
            "[node]\nname = \"{name}\"\n[tls]\nca = \"ca.pem\"\ncert = \"node.pem\"\nkey = \"node.key\"\n\
             [gossip]\nkey_file = \"gossip.key\"\n"
        )
    };
    let file = dir.path().join("purlin.toml");
    std::fs::write(&file, text("n1")).unwrap();
    Sources::new().file(&file).load().unwrap().check().unwrap();
    std::fs::write(&file, text("n2")).unwrap();
    let error = Sources::new().file(&file).load().unwrap().check().unwrap_err().to_string();
    assert!(error.contains("tls.cert is a certificate for n1, but this node is n2"), "{error}");
    std::fs::write(dir.path().join("node.pem"), "junk").unwrap();
    let error = Sources::new().file(&file).load().unwrap().check().unwrap_err().to_string();
    assert!(error.contains("tls.cert ") && error.contains("node.pem"), "{error}");
}

/// Returns a directory with credentials for node `n1`, and the TOML that references them.
fn valid_credentials() -> (tempfile::TempDir, String) {
    let dir = tempfile::tempdir().unwrap();
    crate::DevAuthority::in_dir(dir.path()).unwrap().store_for("n1", dir.path()).unwrap();
    let text = "[tls]\nca = \"ca.pem\"\ncert = \"node.pem\"\nkey = \"node.key\"\n\
                [gossip]\nkey_file = \"gossip.key\"\n";
    (dir, text.to_owned())
}

#[test]
fn check_reports_all_startup_problems_together() {
    let (dir, files) = valid_credentials();
    std::fs::write(dir.path().join("file"), "").unwrap();
    let check = |more: &str| {
        let text = format!("{files}{more}");
        Sources::new().base(dir.path()).text(text).check(|_| Vec::new())
    };
    check(NAMED).unwrap();
    let error = check(
        "[node]\ndata_dir = \"file/data\"\nroles = [\"\"]\n\
         [cluster]\nbind = \"127.0.0.1:4900\"\nadvertise = \"0.0.0.0:4900\"\ndns = [\"purlin.internal\"]\n\
         [log]\nlevel = \"loud\"\n[limits]\nframe_bytes_max = \"1KiB\"\n[http]\ntoken_file = \"file\"\n",
    )
    .unwrap_err();
    let mut keys: Vec<_> = error.problems().iter().map(|problem| problem.key.as_str()).collect();
    keys.sort_unstable();
    let expected = [
        "cluster.advertise",
        "cluster.dns",
        "http.bind",
        "http.token_file",
        "limits.frame_bytes_max",
        "log.level",
        "node.data_dir",
        "node.name",
        "node.roles",
    ];
    assert_eq!(keys, expected, "{error}");
    let long = "x".repeat(5000);
    let error = check(&format!("{NAMED}zone = \"{long}\"\n")).unwrap_err().to_string();
    assert!(error.contains("node.zone") && error.contains("exceeds limit"), "{error}");
}

#[test]
fn check_refuses_an_untrusted_or_out_of_date_certificate() {
    use purlin_core::{Clock as _, ClusterName, NodeName, SystemClock, WallTime};
    use purlin_net::Authority;

    let (dir, files) = valid_credentials();
    let check = || {
        let text = format!("{files}{NAMED}");
        Sources::new().base(dir.path()).text(text).load().unwrap().check()
    };
    let (now, day) = (SystemClock::new().wall().as_millis(), 24 * 3600 * 1000);
    let ours = Authority::load(dir.path()).unwrap();
    let other =
        Authority::generate(&ClusterName::parse("purlin").unwrap(), WallTime::from_millis(now));
    let other = other.unwrap();
    let (cert, key) = (dir.path().join("node.pem"), dir.path().join("node.key"));
    let refusal = |authority: &Authority, from: u64| {
        std::fs::remove_file(&key).unwrap();
        let name = NodeName::parse("n1").unwrap();
        let valid_for = Duration::from_secs(24 * 3600);
        let issued = authority.issue(&name, WallTime::from_millis(from), valid_for).unwrap();
        issued.store(&cert, &key).unwrap();
        check().map_err(|error| error.to_string())
    };
    assert_eq!(refusal(&ours, now), Ok(()));
    let expired = refusal(&ours, now - 2 * day).unwrap_err();
    assert!(
        expired.starts_with("purlin.toml") && expired.contains("tls.cert has expired"),
        "{expired}"
    );
    assert!(!expired.contains("authority"), "{expired}");
    assert!(refusal(&ours, now + 2 * day).unwrap_err().contains("not valid yet"));
    assert!(refusal(&other, now).unwrap_err().contains("another authority"));
    let both = refusal(&other, now - 2 * day).unwrap_err();
    assert!(both.contains("another authority") && both.contains("has expired"), "{both}");
}

#[test]
fn a_name_of_digits_is_refused_where_a_certificate_must_carry_it() {
    let config = read("[node]\nname = \"17\"\n").unwrap();
    let error = config.check().unwrap_err().to_string();
    assert!(error.contains("node.name") && error.contains("\"n17\""), "{error}");
}

#[test]
fn lists_of_voters_may_hold_names_of_digits_as_in_earlier_releases() {
    let lists = "[raft]\nvoters = [\"n1\", \"2\"]\n[exec]\nvoters = [\"2\"]\n";
    let config = read(&format!("{NAMED}{lists}")).unwrap();
    assert!(config.raft.voters.iter().any(|voter| voter.is_digits()));
}

#[test]
fn files_saved_as_utf_8_on_windows_are_accepted() {
    let (dir, files) = valid_credentials();
    std::fs::write(dir.path().join("token"), "0123456789abcdef0123456789\n").unwrap();
    let text = format!("{files}{NAMED}[http]\ntoken_file = \"token\"\n");
    std::fs::write(dir.path().join("purlin.toml"), text).unwrap();
    let names = ["ca.pem", "node.pem", "node.key", "gossip.key", "token", "purlin.toml"];
    let check = || {
        let sources = Sources::new().file(dir.path().join("purlin.toml"));
        sources.check(|_| Vec::new()).map(drop).map_err(|error| error.to_string())
    };
    for name in names {
        let path = dir.path().join(name);
        let saved = std::fs::read_to_string(&path).unwrap();
        std::fs::write(&path, format!("\u{feff}{}\r\n\r\n", saved.replace('\n', "\r\n"))).unwrap();
        assert_eq!(check(), Ok(()), "{name}");
        let wide: Vec<u8> = saved.encode_utf16().flat_map(u16::to_le_bytes).collect();
        std::fs::write(&path, wide).unwrap();
        let refused = check().unwrap_err();
        assert!(refused.contains(name) && refused.contains("UTF-16"), "{name}: {refused}");
        std::fs::write(&path, saved).unwrap();
    }
}

#[test]
fn log_levels_are_normalized() {
    for (text, level) in [("WARNING", "warn"), ("info,purlin_net=Verbose", "info,purlin_net=debug")]
    {
        let config = read(&format!("{NAMED}[log]\nlevel = \"{text}\"\n")).unwrap();
        assert_eq!(config.log.level, level);
    }
    assert!(
        refusal(&format!("{NAMED}[log]\nlevel = \"loud\"\n"))
            .starts_with("purlin.toml:4: log.level")
    );
}

#[test]
fn the_dist_section_has_the_library_defaults() {
    let config = Sources::new().text("[node]\nname = \"n1\"\n").load().unwrap();
    assert_eq!(config.dist, purlin_names::DistConfig::default());
    let text = "[node]\nname = \"n1\"\n[dist]\nentries_max = 0\nmetadata_bytes_max = \"65KiB\"\n";
    let problems = Sources::new().text(text).load().unwrap_err().to_string();
    for bound in ["dist.entries_max", "from 1 to", "dist.metadata_bytes_max", "0 to 65536"] {
        assert!(problems.contains(bound), "{bound} is not in {problems}");
    }
}

fn discovery_refusal(keys: &str) -> String {
    let text = format!("[node]\nname = \"n1\"\n[discovery]\n{keys}");
    match Sources::new().text(&text).load() {
        Ok(config) => config.check().unwrap_err().to_string(),
        Err(error) => error.to_string(),
    }
}

#[test]
fn a_wrong_discovery_setting_is_refused_with_its_key_and_cause() {
    for (keys, expected) in [
        ("consul_service = 'a'", "consul_service has no effect without discovery.consul_url"),
        ("consul_url = 'consul:8500'", "consul_url cannot be used: the URL must be http://"),
        ("consul_url = 'http://c'\ncert_file = 'a'", "without discovery.key_file"),
        ("consul_url = 'http://c'\nconsul_token_file = 'none'", "must name a readable file"),
        ("consul_url = 'http://c'\nca_file = 'a'", "has no effect without an https:// URL"),
        ("kubernetes_service = 'a/b'", "service \"a/b\" may have only letters"),
        ("multicast = '10.0.0.1:7399'", "is not an IPv4 multicast group"),
    ] {
        assert!(discovery_refusal(keys).contains(expected), "{}", discovery_refusal(keys));
    }
}

#[test]
fn a_key_of_a_source_that_is_not_compiled_names_its_feature() {
    let expected = match cfg!(feature = "redis") {
        true => "redis_url_file must name a readable file",
        false => "redis_url_file needs the feature \"redis\"",
    };
    assert!(discovery_refusal("redis_url_file = 'none'").contains(expected));
}
