//! The names of BEAM nodes.

use std::sync::Arc;

const NAME_BYTES_MAX: usize = 255;

/// A node to dial: `app@host`, or `app@host:port` for one that is not registered with EPMD.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Destination {
    pub(crate) name: Arc<str>,
    pub(crate) port: Option<u16>,
}

impl Destination {
    /// Also accepts the name as Elixir or Erlang prints it, with a colon or quotes.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let text = text.trim().trim_start_matches(':').trim_matches(['"', '\'']);
        // An IPv6 host has several colons, and takes no port.
        let (name, port) = match text.split_once(':').filter(|(_, port)| !port.contains(':')) {
            Some((name, port)) => match port.parse() {
                Ok(port @ 1..) => (name, Some(port)),
                _ => return Err(format!("invalid port in the node {text:.80?}")),
            },
            None => (text, None),
        };
        check(name).map(|()| Self { name: name.into(), port })
    }
}

/// Returns the parts before and after the `@`.
pub(crate) fn split(name: &str) -> (&str, &str) {
    name.split_once('@').unwrap_or((name, ""))
}

/// Returns the atom of a name as Elixir writes it: `MyApp.Stock`, `stock` or `:stock`.
pub(crate) fn atom(name: &str) -> Arc<str> {
    match name.trim() {
        name if name.starts_with(':') => name[1..].trim_matches('"').into(),
        name if name.starts_with(char::is_uppercase) && !name.starts_with("Elixir.") => {
            format!("Elixir.{name}").into()
        }
        name => name.into(),
    }
}

pub(crate) fn check(name: &str) -> Result<(), String> {
    let (alive, host) = split(name);
    let is_made_of = |part: &str, signs: &str| {
        !part.is_empty() && part.chars().all(|it| it.is_alphanumeric() || signs.contains(it))
    };
    if name.len() <= NAME_BYTES_MAX && is_made_of(alive, "_-.") && is_made_of(host, "_-.:") {
        return Ok(());
    }
    Err(format!("invalid BEAM node name {name:.80?}: write NAME@HOST, as in app@10.0.0.5"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_read_as_people_write_it() {
        for text in ["app@h", " :app@h ", ":\"app@h\"", "'app@h'"] {
            assert_eq!(
                Destination::parse(text),
                Ok(Destination { name: "app@h".into(), port: None })
            );
        }
        assert_eq!(Destination::parse("a@h:9").unwrap().port, Some(9));
        assert_eq!(&*Destination::parse("a@::1").unwrap().name, "a@::1");
        for text in ["", "app", "@h", "a@", "a@b@c", "a@h:0", "a@h:x", "a b@h", "a@h\u{1b}"] {
            assert!(Destination::parse(text).is_err(), "{text}");
        }
    }
}
