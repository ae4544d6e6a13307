//! Prints and parses terms in Elixir's syntax.

use std::{
    fmt::{self, Write},
    str::FromStr,
};

use num_bigint::BigInt;

use super::{DEPTH_MAX, Term, TermError, invalid, too_deep};

/// Printing a number takes quadratic time.
const PRINTED_BITS_MAX: u64 = 1 << 14;

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Integer(number) => write!(f, "{number}"),
            Self::Big(big) if big.0.bits() <= PRINTED_BITS_MAX => write!(f, "{}", big.0),
            Self::Big(big) => write!(f, "#Integer<{} bits>", big.0.bits()),
            Self::Float(number) => match format!("{number:?}") {
                text if text.contains('.') => f.write_str(&text),
                text => f.write_str(&text.replace('e', ".0e")),
            },
            Self::Atom(name) => atom(name, f),
            Self::Binary(bytes) => match self.as_text() {
                Some(text) => quoted(text, f),
                None => joined(("<<", ">>"), bytes.iter(), f),
            },
            Self::List(elements) => joined(("[", "]"), elements, f),
            Self::Improper(head, tail) => {
                joined(("[", " | "), head, f).and_then(|()| write!(f, "{tail}]"))
            }
            Self::Tuple(elements) => joined(("{", "}"), elements, f),
            Self::Map(pairs) => {
                let pairs = pairs.iter().map(|(key, value)| {
                    fmt::from_fn(move |f| match key.as_atom().filter(|it| is_plain(it)) {
                        // Elixir accepts the short form only in the last pairs of a map.
                        Some(name) if pairs_are_keywords(self) => write!(f, "{name}: {value}"),
                        _ => write!(f, "{key} => {value}"),
                    })
                });
                joined(("%{", "}"), pairs, f)
            }
            Self::Pid(pid) => write!(f, "#PID<{}.{}>", pid.node.escape_debug(), pid.number),
            Self::Reference(it) => {
                write!(f, "#Reference<{}.{:?}>", it.node.escape_debug(), it.words)
            }
            Self::Opaque(it) => write!(f, "#Opaque<{} bytes>", it.0.len()),
        }
    }
}

/// Whether the map is small and all of its keys are plain atoms.
fn pairs_are_keywords(map: &Term) -> bool {
    matches!(map, Term::Map(pairs)
        if pairs.len() <= 32 && pairs.iter().all(|(key, _)| key.as_atom().is_some_and(is_plain)))
}

/// Prints at most about `bytes_max` of the term.
pub(super) fn brief(term: &Term, bytes_max: usize) -> String {
    struct Bounded(String, usize);
    impl Write for Bounded {
        fn write_str(&mut self, text: &str) -> fmt::Result {
            let free = self.1 - self.0.len();
            self.0.push_str(&text[..text.floor_char_boundary(free)]);
            if text.len() > free { Err(fmt::Error) } else { Ok(()) }
        }
    }
    let mut text = Bounded(String::new(), bytes_max);
    if write!(text, "{term}").is_err() { text.0 + "…" } else { text.0 }
}

fn is_name_part(character: char) -> bool {
    character.is_ascii_alphanumeric() || "_@?!".contains(character)
}

fn is_plain(name: &str) -> bool {
    let body = name.strip_suffix(['?', '!']).unwrap_or(name);
    body.starts_with(|it: char| it.is_ascii_lowercase() || it == '_')
        && body.chars().all(|it| it.is_ascii_alphanumeric() || it == '_')
}

fn is_module(name: &str) -> bool {
    name.split('.').all(|part| {
        part.starts_with(|it: char| it.is_ascii_uppercase())
            && part.chars().all(|it| it.is_ascii_alphanumeric() || it == '_')
    })
}

fn atom(name: &str, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    match name.strip_prefix("Elixir.") {
        Some(module) if is_module(module) && !module.starts_with("Elixir") => f.write_str(module),
        _ if matches!(name, "true" | "false" | "nil") => f.write_str(name),
        _ if is_plain(name) => write!(f, ":{name}"),
        _ => f.write_char(':').and_then(|()| quoted(name, f)),
    }
}

/// Escapes control characters, so that a peer's text cannot drive a terminal.
fn quoted(text: &str, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    f.write_char('"')?;
    for (at, character) in text.char_indices() {
        match character {
            '\'' => f.write_char(character),
            '#' if text[at..].starts_with("#{") => f.write_str("\\#"),
            _ => write!(f, "{}", character.escape_debug()),
        }?;
    }
    f.write_char('"')
}

fn joined(
    (open, close): (&str, &str),
    elements: impl IntoIterator<Item: fmt::Display>,
    f: &mut fmt::Formatter<'_>,
) -> fmt::Result {
    f.write_str(open)?;
    for (index, element) in elements.into_iter().enumerate() {
        write!(f, "{}{element}", if index == 0 { "" } else { ", " })?;
    }
    f.write_str(close)
}

impl FromStr for Term {
    type Err = TermError;

    fn from_str(text: &str) -> Result<Self, TermError> {
        let mut parser = Parser(text);
        let term = parser.term(0)?;
        if parser.0.trim().is_empty() { Ok(term) } else { parser.expected("the end") }
    }
}

/// The unread text.
struct Parser<'a>(&'a str);

impl<'a> Parser<'a> {
    fn term(&mut self, depth: usize) -> Result<Term, TermError> {
        if depth > DEPTH_MAX {
            return too_deep();
        }
        let element = |it: &mut Self| it.term(depth + 1);
        Ok(if self.eat("{") {
            Term::Tuple(self.elements("}", element)?)
        } else if self.eat("[") {
            Term::List(self.elements("]", |it| match it.keyword() {
                Some(key) => Ok(Term::tuple([key, element(it)?])),
                None => element(it),
            })?)
        } else if self.eat("%") {
            self.map(depth + 1)?
        } else if self.eat("<<") {
            let byte = |it: &mut Self| it.word().parse::<u8>().or_else(|_| it.expected("a byte"));
            Term::Binary(self.elements(">>", byte)?.into())
        } else {
            self.scalar()?
        })
    }

    fn scalar(&mut self) -> Result<Term, TermError> {
        let charlist = |text: String| {
            Term::List(text.chars().map(|it| Term::Integer(u32::from(it).into())).collect())
        };
        if self.eat("\"") {
            return self.until('"').map(|text| Term::text(&text));
        } else if self.eat("~c\"") {
            return self.until('"').map(charlist);
        } else if self.eat("'") {
            return self.until('\'').map(charlist);
        } else if self.eat(":\"") {
            return self.until('"').map(|name| Term::atom(&name));
        }
        let (start, is_atom, word) = (self.0, self.eat(":"), self.word());
        let number = word.replace('_', "");
        let is_number = word.trim_start_matches('-').starts_with(|it: char| it.is_ascii_digit());
        match (number.parse::<BigInt>(), number.parse::<f64>()) {
            _ if is_atom && !word.is_empty() => Ok(Term::atom(word)),
            (Ok(integer), _) if is_number => Ok(Term::integer(integer)),
            (_, Ok(float)) if is_number && float.is_finite() => Ok(Term::Float(float)),
            _ if matches!(word, "true" | "false" | "nil") => Ok(Term::atom(word)),
            _ if is_module(word) => Ok(module(word)),
            _ => Self(start)
                .expected("a term in Elixir's syntax, such as :name, \"text\" or {:add, 1}"),
        }
    }

    fn map(&mut self, depth: usize) -> Result<Term, TermError> {
        let name = self.word();
        let name = is_module(name).then(|| (Term::atom("__struct__"), module(name)));
        if !self.eat("{") {
            return self.expected("{");
        }
        let pairs = self.elements("}", |it| {
            if let Some(key) = it.keyword() {
                return Ok((key, it.term(depth)?));
            }
            let key = it.term(depth)?;
            if it.eat("=>") { Ok((key, it.term(depth)?)) } else { it.expected("=>") }
        })?;
        Ok(Term::Map(name.into_iter().chain(pairs).collect()))
    }

    fn elements<T>(
        &mut self,
        close: &str,
        mut element: impl FnMut(&mut Self) -> Result<T, TermError>,
    ) -> Result<Vec<T>, TermError> {
        let mut all = Vec::new();
        while !self.eat(close) {
            all.push(element(self)?);
            if !self.eat(",") && !self.0.starts_with(close) {
                return self.expected(&format!("a comma or {close}"));
            }
        }
        Ok(all)
    }

    /// Reads `name:`, if it follows.
    fn keyword(&mut self) -> Option<Term> {
        let mut ahead = Self(self.0);
        let name = ahead.word();
        self.0 = ahead.0.strip_prefix(':').filter(|_| is_plain(name))?;
        Some(Term::atom(name))
    }

    fn until(&mut self, quote: char) -> Result<String, TermError> {
        let (mut text, mut rest) = (String::new(), self.0.chars());
        loop {
            text.push(match rest.next() {
                None => return Self("").expected(&format!("a closing {quote}")),
                Some(end) if end == quote => break,
                Some('\\') => match escaped(&mut rest) {
                    Some(character) => character,
                    None => {
                        return Self(rest.as_str()).expected("an escape such as \\n or \\u{e9}");
                    }
                },
                Some(other) => other,
            });
        }
        self.0 = rest.as_str();
        Ok(text)
    }

    fn word(&mut self) -> &'a str {
        let text = self.0.trim_start();
        let end = text.find(|it| !is_name_part(it) && !".-+".contains(it)).unwrap_or(text.len());
        self.0 = &text[end..];
        &text[..end]
    }

    fn eat(&mut self, token: &str) -> bool {
        self.0 = self.0.trim_start();
        self.0.strip_prefix(token).map(|rest| self.0 = rest).is_some()
    }

    fn expected<T>(&self, what: &str) -> Result<T, TermError> {
        match self.0.trim() {
            "" => invalid(format!("expected {what} at the end")),
            rest => invalid(format!("expected {what} at {:?}", format!("{rest:.20}"))),
        }
    }
}

fn module(name: &str) -> Term {
    Term::atom(&format!("Elixir.{}", name.strip_prefix("Elixir.").unwrap_or(name)))
}

fn escaped(rest: &mut std::str::Chars<'_>) -> Option<char> {
    Some(match rest.next()? {
        'n' => '\n',
        'r' => '\r',
        't' => '\t',
        '0' => '\0',
        'u' => {
            let text = rest.as_str();
            let braced = text.strip_prefix('{').and_then(|it| it.split_once('}'));
            let (digits, after) = braced.or_else(|| text.split_at_checked(4))?;
            *rest = after.chars();
            char::from_u32(u32::from_str_radix(digits, 16).ok()?)?
        }
        other => Some(other).filter(char::is_ascii_punctuation)?,
    })
}
