//! `purlin config check|show`, and how the flags of `node` become configuration.

use std::path::PathBuf;

use purlin::{Config, ConfigError, Sources, config::Problem};
use purlin_command::{CommandResult, Failure, Output, Tone};
use serde_json::{Map, Value, json};

use crate::{
    args::{ConfigArgs, ConfigCommand, LogArgs},
    logging, node,
};

/// Adds the file, the environment and the flags in `args` and `log` to `base`.
pub(crate) fn sources(base: &Sources, args: &ConfigArgs, log: Option<&LogArgs>) -> Sources {
    let mut sources = base.clone().process_env();
    if let Some(file) = file(args) {
        sources = sources.file(file);
    }
    if let Some(dir) = &args.data {
        // --data sets the data directory even if --config names a file elsewhere.
        let data = std::path::absolute(dir.join("data")).unwrap_or_else(|_| dir.join("data"));
        sources = sources.set("node.data_dir", data.display().to_string(), "--data");
    }
    let flags = [
        ("node.name", "--name", &args.name),
        ("cluster.bind", "--cluster-bind", &args.cluster_bind),
        ("cluster.seeds", "--join", &args.join),
        ("http.bind", "--http-bind", &args.http_bind),
        ("http.loopback", "--http-loopback", &args.http_loopback),
        ("node.zone", "--zone", &args.zone),
        ("node.region", "--region", &args.region),
        ("node.roles", "--roles", &args.roles),
    ];
    for (key, flag, value) in flags {
        if let Some(value) = value {
            sources = sources.set(key, value, flag);
        }
    }
    for (key, value) in &args.set {
        sources = sources.set(key, value, "--set");
    }
    if let Some(level) = log.and_then(|log| log.log_level.as_ref()) {
        sources = sources.set("log.level", level, "--log-level");
    }
    if let Some(format) = log.and_then(|log| log.log_format) {
        sources = sources.set("log.format", format.as_str(), "--log-format");
    }
    sources
}

/// Runs the checks that the binary adds to the library's: the token and log filter must be valid.
///
/// `config check` and `node` both pass this to [`Sources::check`], so they reject the same
/// configurations.
pub(crate) fn extra_checks(config: &Config) -> Vec<Problem> {
    let token = node::token(config).err().map(|why| config.problem("http.token_file", why));
    let filter = logging::filter(&config.log).err().map(|why| config.problem("log.level", why));
    token.into_iter().chain(filter).collect()
}

fn file(args: &ConfigArgs) -> Option<PathBuf> {
    args.config.clone().or_else(|| {
        args.data.as_ref().map(|dir| dir.join("purlin.toml")).filter(|file| file.exists())
    })
}

pub(crate) fn run(base: &Sources, command: &ConfigCommand, output: &mut Output) -> CommandResult {
    match command {
        ConfigCommand::Check(args) => {
            let config = match sources(base, args, None).check(extra_checks) {
                Ok(config) => config,
                Err(error) => {
                    if output.is_json() {
                        output.json(&json!({ "ok": false, "problems": problems(&error) }))?;
                    }
                    return Err(Failure::not_done(error));
                }
            };
            if output.is_json() {
                output.json(&json!({ "ok": true, "node": config.node.name.as_str() }))
            } else {
                output.line(&format!("the configuration of {} is usable", config.node.name))
            }
        }
        ConfigCommand::Show(args) => {
            show(&sources(base, args, None).load().map_err(Failure::not_done)?, output)
        }
    }
}

fn problems(error: &ConfigError) -> Vec<Value> {
    let problem =
        |it: &Problem| json!({ "key": it.key, "origin": it.origin.to_string(), "text": it.text });
    error.problems().iter().map(problem).collect()
}

fn show(config: &Config, output: &mut Output) -> CommandResult {
    if output.is_json() {
        let keys: Map<_, _> = config
            .effective_settings()
            .into_iter()
            .map(|shown| {
                let entry = json!({ "value": shown.value, "origin": shown.origin.to_string(), "env": shown.key.env(), "doc": shown.key.doc });
                (shown.key.path(), entry)
            })
            .collect();
        return output.json(&keys);
    }
    let mut section = "";
    for shown in config.effective_settings() {
        if shown.key.section != section {
            if !section.is_empty() {
                output.line("")?;
            }
            section = shown.key.section;
            let head = output.styled(Tone::Strong, &format!("[{section}]"));
            output.line(&head)?;
        }
        let setting = match &shown.value {
            Some(value) => format!("{} = {value}", shown.key.name),
            // Print an unset key as a comment, so that the output is a valid configuration file.
            None => format!("# {} =", shown.key.name),
        };
        let remark = output.styled(Tone::Quiet, &format!("# {}: {}", shown.origin, shown.key.doc));
        output.line(&format!("{setting:<40} {remark}"))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::{fmt::Debug, fs, os::unix::fs::PermissionsExt as _, path::Path};

    use purlin::{
        DevAuthority,
        net::{Authority, GossipKeys, TlsIdentity},
    };

    use purlin_command::{client::Endpoint, files};

    use super::*;

    /// Whether `message` repeats a part of `secret`, as text or as a list of byte values.
    fn repeats(message: &str, secret: &str) -> bool {
        let numbers = message.split(|c: char| !c.is_ascii_digit());
        let bytes: Vec<u8> = numbers.filter_map(|number| number.parse().ok()).collect();
        secret.as_bytes().windows(8).any(|part| {
            let is_there = |text: &[u8]| text.windows(part.len()).any(|found| found == part);
            is_there(message.as_bytes()) || is_there(&bytes)
        })
    }

    /// Formats a result as it would appear in an error message or a log.
    fn formatted<T: Debug, E: Debug + ToString>(read: Result<T, E>) -> String {
        match read {
            Ok(value) => format!("{value:?}"),
            Err(error) => format!("{}\n{error:?}", error.to_string()),
        }
    }

    type Reader = fn(&Path) -> String;

    #[test]
    fn no_message_leaks_a_secret_from_a_damaged_file() {
        let dir = tempfile::tempdir().unwrap();
        DevAuthority::in_dir(dir.path()).unwrap().store_for("n1", dir.path()).unwrap();
        let token = dir.path().join("token");
        files::write(&token, b"0123456789abcdefghijklmnop\n", files::Access::Private).unwrap();
        let readers: [(&str, Reader); 4] = [
            ("node.key", |dir| {
                let [ca, cert, key] = ["ca.pem", "node.pem", "node.key"].map(|name| dir.join(name));
                // Users commonly pass a key where a certificate is expected.
                formatted(TlsIdentity::from_pem_files(&ca, &cert, &key))
                    + &formatted(TlsIdentity::from_pem_files(&key, &key, &key))
                    + &formatted(TlsIdentity::from_pem_files(&ca, &key, &key))
            }),
            ("ca.key", |dir| formatted(Authority::load(dir))),
            ("gossip.key", |dir| {
                formatted(GossipKeys::from_file(&dir.join("gossip.key")))
                    + &formatted(DevAuthority::in_dir(dir))
            }),
            ("token", |dir| {
                let text = format!(
                    "[node]\nname = \"n1\"\n[http]\ntoken_file = \"{}\"\n",
                    dir.join("token").display()
                );
                let config = Sources::new().text(text).load().unwrap();
                let token = files::read_token(&dir.join("token")).ok();
                let endpoint = Endpoint::new("http://127.0.0.1:1".to_owned(), token);
                formatted(node::token(&config)) + &format!("{endpoint:?}")
            }),
        ];
        let damages: [fn(&str) -> Vec<u8>; 9] = [
            |text| text.into(),
            |text| text.replace('\n', "").into(),
            |text| text.replace('\n', " ").into(),
            |text| text.replace('\n', "\\n").into(),
            |text| text[..text.len() / 2].into(),
            |text| text[text.len() / 3..].into(),
            |text| text.replace("-----BEGIN", "----BEGIN").replace('0', "ü").into(),
            |text| [text.as_bytes(), b"\xff"].concat(),
            |text| text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        ];
        for (name, read) in readers {
            let path = dir.path().join(name);
            let whole = fs::read_to_string(&path).unwrap();
            let text: String = whole.lines().filter(|line| !line.contains("-----")).collect();
            // In PKCS #8 the secret bytes lie between the algorithm identifier and the public key.
            let secret = if whole.contains("PRIVATE KEY") { &text[48..88] } else { &text[..] };
            for (number, damage) in damages.iter().enumerate() {
                fs::write(&path, damage(&whole)).unwrap();
                assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o77, 0);
                let message = read(dir.path());
                assert!(!message.is_empty());
                assert!(!repeats(&message, secret), "{name}, damage {number}: {message}");
            }
            fs::write(&path, &whole).unwrap();
        }
        assert!(
            repeats("a: [48, 49, 50, 51, 52, 53, 54, 55]", "x01234567"),
            "the test sees numbers"
        );
    }

    #[test]
    fn check_refuses_the_settings_that_a_start_would_refuse() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("token"), "short\n").unwrap();
        let text = "[node]\nname = \"n1\"\n[http]\ntoken_file = \"token\"\n[log]\nlevel = \"a[{b=c}]=x=info\"\n";
        let found = Sources::new().base(dir.path()).text(text).check(extra_checks).unwrap_err();
        let keys: Vec<_> = found.problems().iter().map(|problem| problem.key.as_str()).collect();
        for key in ["http.token_file", "log.level", "tls.ca", "gossip.key_file"] {
            assert!(keys.contains(&key), "{key} is not in {found}");
        }
        assert!(found.to_string().contains("5 characters"), "{found}");
    }
}
