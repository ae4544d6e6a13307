//! The external term format. The decoder checks every stated length before it allocates.

use std::{io::Read as _, sync::Arc};

use bytes::{BufMut as _, Bytes};
use flate2::read::ZlibDecoder;
use num_bigint::{BigInt, Sign};

use super::{
    ATOM_CHARACTERS_MAX, DEPTH_MAX, Opaque, Pid, Reference, Term, TermError, invalid, too_deep,
};

pub(crate) const MESSAGE_BYTES_MAX: usize = 16 << 20;
const ELEMENTS_MAX: usize = 1 << 21;
const REFERENCE_WORDS_MAX: usize = 5;

const VERSION: u8 = 131;
const FLOAT: u8 = 70;
const BIT_BINARY: u8 = 77;
const COMPRESSED: u8 = 80;
const PID: u8 = 88;
const PORT: u8 = 89;
const REFERENCE: u8 = 90;
const SMALL_INTEGER: u8 = 97;
const INTEGER: u8 = 98;
const LATIN1_ATOM: u8 = 100;
const SMALL_TUPLE: u8 = 104;
const LARGE_TUPLE: u8 = 105;
const NIL: u8 = 106;
const STRING: u8 = 107;
const LIST: u8 = 108;
const BINARY: u8 = 109;
const SMALL_BIG: u8 = 110;
const LARGE_BIG: u8 = 111;
const FUN: u8 = 112;
const EXPORT: u8 = 113;
const SMALL_LATIN1_ATOM: u8 = 115;
const MAP: u8 = 116;
const ATOM: u8 = 118;
const SMALL_ATOM: u8 = 119;
const LARGE_PORT: u8 = 120;

impl Term {
    /// Decodes the result of `:erlang.term_to_binary`, which may be compressed.
    ///
    /// # Errors
    /// The bytes are no term, or exceed a limit.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, TermError> {
        let mut decoder = Decoder::new(bytes);
        let term = decoder.versioned()?;
        match decoder.rest.len() {
            0 => Ok(term),
            left => invalid(format!("{left} bytes follow the term")),
        }
    }

    /// Encodes the term for `:erlang.binary_to_term`.
    ///
    /// # Errors
    /// Erlang would reject the term, or it is nested too deeply.
    pub fn to_bytes(&self) -> Result<Vec<u8>, TermError> {
        let mut out = Vec::new();
        encode_into(self, &mut out).map(|()| out)
    }
}

pub(crate) struct Decoder<'a> {
    rest: &'a [u8],
    elements_left: usize,
}

impl<'a> Decoder<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes, elements_left: ELEMENTS_MAX }
    }

    pub(crate) fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// Decodes the version byte and one term.
    pub(crate) fn versioned(&mut self) -> Result<Term, TermError> {
        if self.array()? != [VERSION] {
            return invalid("the bytes are not in Erlang's term format");
        }
        if self.rest.first() != Some(&COMPRESSED) {
            return self.term(0);
        }
        self.take(1)?;
        let size = self.count::<4>()?;
        if size > MESSAGE_BYTES_MAX {
            return invalid(format!("term of {size} bytes exceeds limit {MESSAGE_BYTES_MAX}"));
        }
        let mut plain = Vec::new();
        let read = ZlibDecoder::new(self.rest).take(size as u64 + 1).read_to_end(&mut plain);
        self.rest = &[];
        match read {
            Ok(length) if length == size => Decoder::new(&plain).term(0),
            _ => invalid(format!("the compressed term does not expand to its {size} bytes")),
        }
    }

    /// Decodes the first elements of a tuple that is cut off or exceeds a limit.
    pub(crate) fn readable_elements(&mut self) -> Vec<Term> {
        let Ok([VERSION, SMALL_TUPLE, count]) = self.array() else { return Vec::new() };
        (0..count).map_while(|_| self.term(1).ok()).collect()
    }

    fn term(&mut self, depth: usize) -> Result<Term, TermError> {
        if depth > DEPTH_MAX {
            return too_deep();
        }
        match self.rest.first() {
            Some(&(SMALL_TUPLE | LARGE_TUPLE | LIST | MAP)) => self.collection(depth + 1),
            _ => self.leaf(),
        }
    }

    fn collection(&mut self, depth: usize) -> Result<Term, TermError> {
        let [tag] = self.array()?;
        let count = if tag == SMALL_TUPLE { self.count::<1>()? } else { self.count::<4>()? };
        let count = if tag == MAP { count.saturating_mul(2) } else { count };
        self.reserve(count)?;
        let mut elements = Vec::with_capacity(count);
        for _ in 0..count {
            elements.push(self.term(depth)?);
        }
        Ok(match tag {
            MAP => {
                let mut all = elements.into_iter();
                Term::Map(std::iter::from_fn(|| all.next().zip(all.next())).collect())
            }
            LIST => match self.term(depth)? {
                Term::List(tail) => Term::List(appended(elements, tail)),
                Term::Improper(more, tail) => Term::Improper(appended(elements, more), tail),
                tail if elements.is_empty() => tail,
                tail => Term::Improper(elements, Box::new(tail)),
            },
            _ => Term::Tuple(elements),
        })
    }

    fn leaf(&mut self) -> Result<Term, TermError> {
        let start = self.rest;
        let [tag] = self.array()?;
        Ok(match tag {
            SMALL_INTEGER => Term::Integer(self.array::<1>()?[0].into()),
            INTEGER => Term::Integer(i32::from_be_bytes(self.array()?).into()),
            FLOAT => Term::Float(finite(f64::from_be_bytes(self.array()?))?),
            SMALL_BIG | LARGE_BIG => {
                let count = if tag == SMALL_BIG { self.count::<1>()? } else { self.count::<4>()? };
                let sign = if self.array()? == [0] { Sign::Plus } else { Sign::Minus };
                Term::integer(BigInt::from_bytes_le(sign, self.take(count)?))
            }
            ATOM | SMALL_ATOM | LATIN1_ATOM | SMALL_LATIN1_ATOM => Term::Atom(self.name(tag)?),
            NIL => Term::List(Vec::new()),
            STRING => {
                let count = self.count::<2>()?;
                self.reserve(count)?;
                Term::List(self.take(count)?.iter().map(|it| Term::Integer((*it).into())).collect())
            }
            BINARY => {
                let count = self.count::<4>()?;
                // A slice would keep the connection's whole buffer in memory.
                Term::Binary(Bytes::copy_from_slice(self.take(count)?))
            }
            PID => {
                let (node, low, high) = (self.atom()?, self.word()?, self.word()?);
                let number = u64::from(high) << 32 | u64::from(low);
                Term::Pid(Pid { node, number, creation: self.word()? })
            }
            REFERENCE => Term::Reference(self.reference()?),
            _ => {
                self.skip_opaque(tag)?;
                let bytes = &start[..start.len() - self.rest.len()];
                Term::Opaque(Opaque(Bytes::copy_from_slice(bytes)))
            }
        })
    }

    fn reference(&mut self) -> Result<Reference, TermError> {
        let (count, node, creation) = (self.count::<2>()?, self.atom()?, self.word()?);
        if count > REFERENCE_WORDS_MAX {
            return invalid(format!(
                "reference of {count} words exceeds limit {REFERENCE_WORDS_MAX}"
            ));
        }
        let words = (0..count).map(|_| self.word()).collect::<Result<_, _>>()?;
        Ok(Reference { words, creation, node })
    }

    fn skip_opaque(&mut self, tag: u8) -> Result<(), TermError> {
        let left = match tag {
            // The size of a function includes the field itself.
            FUN => self.count::<4>()?.saturating_sub(4),
            BIT_BINARY => self.count::<4>()?.saturating_add(1),
            PORT => self.atom().map(|_| 8)?,
            LARGE_PORT => self.atom().map(|_| 12)?,
            EXPORT => self.atom().and_then(|_| self.atom()).map(|_| 2)?,
            _ => return invalid(format!("the term has the unsupported tag {tag}")),
        };
        self.take(left).map(drop)
    }

    fn atom(&mut self) -> Result<Arc<str>, TermError> {
        let [tag] = self.array()?;
        self.name(tag)
    }

    fn name(&mut self, tag: u8) -> Result<Arc<str>, TermError> {
        let count = match tag {
            SMALL_ATOM | SMALL_LATIN1_ATOM => self.count::<1>()?,
            ATOM | LATIN1_ATOM => self.count::<2>()?,
            _ => return invalid(format!("expected an atom, found the tag {tag}")),
        };
        let bytes = self.take(count)?;
        let name: Arc<str> = match (tag, str::from_utf8(bytes)) {
            (ATOM | SMALL_ATOM, Ok(name)) => name.into(),
            (ATOM | SMALL_ATOM, Err(_)) => return invalid("an atom is not valid UTF-8"),
            _ => bytes.iter().copied().map(char::from).collect::<String>().into(),
        };
        check_atom(&name).map(|()| name)
    }

    /// Accounts for `count` elements. Each needs at least one byte.
    fn reserve(&mut self, count: usize) -> Result<(), TermError> {
        match self.elements_left.checked_sub(count) {
            None => return invalid(format!("the term has more than {ELEMENTS_MAX} elements")),
            Some(_) if count > self.rest.len() => return cut_off(),
            Some(left) => self.elements_left = left,
        }
        Ok(())
    }

    fn take(&mut self, count: usize) -> Result<&'a [u8], TermError> {
        self.rest.split_off(..count).map_or_else(cut_off, Ok)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], TermError> {
        Ok(self.take(N)?.try_into().expect("N bytes were taken"))
    }

    fn word(&mut self) -> Result<u32, TermError> {
        self.array().map(u32::from_be_bytes)
    }

    fn count<const N: usize>(&mut self) -> Result<usize, TermError> {
        Ok(self.array::<N>()?.into_iter().fold(0, |sum, byte| sum << 8 | usize::from(byte)))
    }
}

fn appended(mut head: Vec<Term>, tail: Vec<Term>) -> Vec<Term> {
    head.extend(tail);
    head
}

fn cut_off<T>() -> Result<T, TermError> {
    invalid("the term ends before its stated length")
}

fn finite(number: f64) -> Result<f64, TermError> {
    if number.is_finite() { Ok(number) } else { invalid(format!("Erlang has no float {number}")) }
}

fn check_atom(name: &str) -> Result<(), TermError> {
    if name.len() > ATOM_CHARACTERS_MAX && name.chars().count() > ATOM_CHARACTERS_MAX {
        return invalid(format!("an atom has more than {ATOM_CHARACTERS_MAX} characters"));
    }
    Ok(())
}

/// Appends the version byte and the term. A BEAM node closes the connection on an invalid term, so
/// this refuses what it would reject.
pub(crate) fn encode_into(term: &Term, out: &mut Vec<u8>) -> Result<(), TermError> {
    out.push(VERSION);
    encode(term, 0, out)
}

fn encode(term: &Term, depth: usize, out: &mut Vec<u8>) -> Result<(), TermError> {
    if depth > DEPTH_MAX {
        return too_deep();
    }
    let all = |elements: &[Term], out: &mut Vec<u8>| {
        elements.iter().try_for_each(|it| encode(it, depth + 1, out))
    };
    match term {
        Term::List(elements) if elements.is_empty() => out.push(NIL),
        Term::List(elements) => {
            header(None, LIST, elements.len(), out)?;
            all(elements, out)?;
            out.push(NIL);
        }
        Term::Improper(elements, tail) => {
            header(None, LIST, elements.len(), out)?;
            all(elements, out)?;
            encode(tail, depth + 1, out)?;
        }
        Term::Tuple(elements) => {
            header(Some(SMALL_TUPLE), LARGE_TUPLE, elements.len(), out)?;
            all(elements, out)?;
        }
        Term::Map(pairs) => encode_map(pairs, depth + 1, out)?,
        leaf => encode_leaf(leaf, out)?,
    }
    Ok(())
}

fn encode_map(pairs: &[(Term, Term)], depth: usize, out: &mut Vec<u8>) -> Result<(), TermError> {
    header(None, MAP, pairs.len(), out)?;
    let mut keys = Vec::with_capacity(pairs.len());
    for (key, value) in pairs {
        let start = out.len();
        encode(key, depth, out)?;
        keys.push((start..out.len(), key));
        encode(value, depth, out)?;
    }
    keys.sort_unstable_by_key(|(bytes, _)| &out[bytes.clone()]);
    match keys.windows(2).find(|pair| out[pair[0].0.clone()] == out[pair[1].0.clone()]) {
        Some(pair) => invalid(format!("a map has the key {} twice", pair[0].1.brief())),
        None => Ok(()),
    }
}

fn encode_leaf(term: &Term, out: &mut Vec<u8>) -> Result<(), TermError> {
    match term {
        Term::Integer(number) => match (u8::try_from(*number), i32::try_from(*number)) {
            (Ok(small), _) => out.extend([SMALL_INTEGER, small]),
            (_, Ok(medium)) => {
                out.push(INTEGER);
                out.put_i32(medium);
            }
            _ => encode_big(&BigInt::from(*number), out)?,
        },
        Term::Big(number) => encode_big(&number.0, out)?,
        Term::Float(number) => {
            out.push(FLOAT);
            out.put_f64(finite(*number)?);
        }
        Term::Atom(name) => encode_atom(name, out)?,
        Term::Binary(bytes) => {
            header(None, BINARY, bytes.len(), out)?;
            out.extend_from_slice(bytes);
        }
        Term::Pid(Pid { number, creation, node }) => {
            out.push(PID);
            encode_atom(node, out)?;
            out.put_u64(number.rotate_left(32));
            out.put_u32(*creation);
        }
        Term::Reference(Reference { words, creation, node }) => {
            out.push(REFERENCE);
            out.put_uint(words.len() as u64, 2);
            encode_atom(node, out)?;
            std::iter::once(creation).chain(words).for_each(|word| out.put_u32(*word));
        }
        Term::Opaque(Opaque(bytes)) => out.extend_from_slice(bytes),
        Term::List(_) | Term::Improper(..) | Term::Tuple(_) | Term::Map(_) => {
            unreachable!("`encode` handles collections")
        }
    }
    Ok(())
}

fn encode_big(number: &BigInt, out: &mut Vec<u8>) -> Result<(), TermError> {
    let (sign, digits) = number.to_bytes_le();
    header(Some(SMALL_BIG), LARGE_BIG, digits.len(), out)?;
    out.push((sign == Sign::Minus).into());
    out.extend(digits);
    Ok(())
}

fn encode_atom(name: &str, out: &mut Vec<u8>) -> Result<(), TermError> {
    check_atom(name)?;
    match u8::try_from(name.len()) {
        Ok(length) => out.extend([SMALL_ATOM, length]),
        Err(_) => {
            out.push(ATOM);
            out.put_uint(name.len() as u64, 2);
        }
    }
    out.extend_from_slice(name.as_bytes());
    Ok(())
}

/// Writes a tag and a count, in the short form if there is one and the count fits it.
fn header(small: Option<u8>, large: u8, count: usize, out: &mut Vec<u8>) -> Result<(), TermError> {
    match (small.zip(u8::try_from(count).ok()), u32::try_from(count)) {
        (Some(short), _) => out.extend(<[u8; 2]>::from(short)),
        (None, Ok(count)) => {
            out.push(large);
            out.put_u32(count);
        }
        (None, Err(_)) => return invalid(format!("a length of {count} does not fit a term")),
    }
    Ok(())
}
