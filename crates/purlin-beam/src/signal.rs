//! The signals on a connection, and their framing. Pure.

use std::sync::Arc;

use bytes::{Buf as _, BytesMut};

use crate::{
    Pid, Reference, Term, TermError,
    term::{Decoder, MESSAGE_BYTES_MAX, encode_into},
};

/// A longer frame closes the connection. A shorter one above the limit of a message is skipped.
const SKIPPED_BYTES_MAX: usize = 256 << 20;
/// The part of a skipped frame that is read to find its sender.
const HEAD_BYTES: usize = 4_096;
/// Begins a frame without a cache of atoms.
const PLAIN: u8 = 112;

pub(crate) const LINK: i64 = 1;
const SEND: i64 = 2;
pub(crate) const EXIT: i64 = 3;
const SEND_TO_NAME: i64 = 6;
const TRACED_SEND: i64 = 12;
const TRACED_EXIT: i64 = 13;
const TRACED_SEND_TO_NAME: i64 = 16;
pub(crate) const MONITOR: i64 = 19;
pub(crate) const DEMONITOR: i64 = 20;
pub(crate) const DOWN: i64 = 21;
pub(crate) const SPAWN: i64 = 29;
const TRACED_SPAWN: i64 = 30;
pub(crate) const SPAWNED: i64 = 31;
const TRACED_SPAWNED: i64 = 32;
pub(crate) const SEND_TO_ALIAS: i64 = 33;
const UNLINK: i64 = 35;
pub(crate) const UNLINKED: i64 = 36;

/// A process on a known node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Target {
    Pid(Pid),
    Name(Arc<str>),
}

#[derive(Debug, PartialEq)]
pub(crate) enum Signal {
    Message {
        to: Target,
        message: Term,
    },
    /// A message that exceeds a limit, with the elements of its tuple that could be read.
    Unreadable {
        to: Target,
        start: Vec<Term>,
        why: TermError,
    },
    Link {
        from: Pid,
        to: Pid,
    },
    Unlink {
        id: Term,
        from: Pid,
        to: Pid,
    },
    Exit {
        from: Pid,
        to: Pid,
        reason: Term,
    },
    Monitor {
        from: Pid,
        to: Target,
        reference: Reference,
    },
    Demonitor {
        to: Target,
        reference: Reference,
    },
    Down {
        reference: Reference,
        reason: Term,
    },
    Spawn {
        request: Reference,
        from: Pid,
        function: Term,
        options: Term,
        arguments: Term,
    },
    NotSpawned {
        request: Reference,
    },
    /// A tick, or a signal without effect here, such as `Process.exit/2`.
    Other,
}

impl Target {
    pub(crate) fn to_term(&self) -> Term {
        match self {
            Self::Pid(pid) => Term::Pid(pid.clone()),
            Self::Name(name) => Term::Atom(Arc::clone(name)),
        }
    }

    /// Returns the control term of a message to this process.
    pub(crate) fn envelope(&self, from: &Pid) -> Term {
        match self {
            Self::Pid(_) => control(SEND, [Term::atom(""), self.to_term()]),
            Self::Name(_) => {
                control(SEND_TO_NAME, [Term::Pid(from.clone()), Term::atom(""), self.to_term()])
            }
        }
    }

    fn of(term: &Term) -> Option<Self> {
        match term {
            Term::Pid(pid) => Some(Self::Pid(pid.clone())),
            Term::Atom(name) => Some(Self::Name(Arc::clone(name))),
            _ => None,
        }
    }
}

pub(crate) fn control<const N: usize>(operation: i64, fields: [Term; N]) -> Term {
    Term::Tuple(std::iter::once(Term::Integer(operation)).chain(fields).collect())
}

/// Appends a frame. Leaves `out` unchanged after an error.
pub(crate) fn encode(
    control: &Term,
    message: Option<&Term>,
    out: &mut Vec<u8>,
) -> Result<(), TermError> {
    let start = out.len();
    out.extend([0, 0, 0, 0, PLAIN]);
    let encoded =
        [Some(control), message].into_iter().flatten().try_for_each(|it| encode_into(it, out));
    let length = out.len() - start - 4;
    let length = encoded.and_then(|()| {
        u32::try_from(length)
            .ok()
            .filter(|_| length <= MESSAGE_BYTES_MAX)
            .ok_or_else(|| too_large(length))
    });
    let length = length.inspect_err(|_| out.truncate(start))?;
    out[start..start + 4].copy_from_slice(&length.to_be_bytes());
    Ok(())
}

fn too_large(length: usize) -> TermError {
    TermError(format!("message of {length} bytes exceeds limit {MESSAGE_BYTES_MAX}"))
}

/// Cuts the received bytes into signals. It holds only bytes that have arrived, whatever a frame states.
#[derive(Debug, Default)]
pub(crate) struct Frames {
    pub(crate) received: BytesMut,
    to_skip: usize,
}

impl Frames {
    /// Returns the next complete signal. After an error, the connection must be closed.
    pub(crate) fn next(&mut self) -> Result<Option<Signal>, TermError> {
        let skipped = self.to_skip.min(self.received.len());
        self.received.advance(skipped);
        self.to_skip -= skipped;
        let Some((length, rest)) = self.received.split_first_chunk() else { return Ok(None) };
        let length = u32::from_be_bytes(*length) as usize;
        if length > SKIPPED_BYTES_MAX {
            return Err(too_large(length));
        }
        let is_cut = length > MESSAGE_BYTES_MAX;
        let Some(frame) = rest.get(..if is_cut { HEAD_BYTES } else { length }) else {
            return Ok(None);
        };
        self.to_skip = 4 + length;
        match frame.split_first() {
            None => Ok(Some(Signal::Other)),
            Some((&PLAIN, terms)) => decode(terms, is_cut.then(|| too_large(length))).map(Some),
            Some((other, _)) => Err(TermError(format!("a frame has the unsupported type {other}"))),
        }
    }
}

fn decode(terms: &[u8], cut: Option<TermError>) -> Result<Signal, TermError> {
    let mut decoder = Decoder::new(terms);
    let fields = match decoder.versioned() {
        Ok(Term::Tuple(fields)) => fields,
        Ok(other) => return Err(TermError(format!("invalid signal {}", other.brief()))),
        // The reason of an exit is its last field. It carries the result of an `:erpc` call.
        Err(why) => match Decoder::new(terms).readable_elements() {
            mut fields if matches!(fields.first(), Some(Term::Integer(EXIT | DOWN))) => {
                fields.push(unreadable(&cut.clone().unwrap_or(why)));
                fields
            }
            _ => return Err(why),
        },
    };
    Ok(interpret(fields, decoder.rest(), cut).unwrap_or(Signal::Other))
}

/// Returns the reason that replaces a term that exceeds a limit.
pub(crate) fn unreadable(why: &TermError) -> Term {
    Term::tuple([Term::atom("purlin_unreadable"), Term::text(&why.0)])
}

fn interpret(mut fields: Vec<Term>, rest: &[u8], cut: Option<TermError>) -> Option<Signal> {
    use Term::{Integer, Pid, Reference};
    let taken = |term: &mut Term| std::mem::replace(term, Integer(0));
    Some(match &mut fields[..] {
        [Integer(SEND | TRACED_SEND), _, to, ..]
        | [Integer(SEND_TO_NAME | TRACED_SEND_TO_NAME), _, _, to, ..] => {
            let to = Target::of(to)?;
            match cut.map_or_else(|| Decoder::new(rest).versioned(), Err) {
                Ok(message) => Signal::Message { to, message },
                Err(why) => {
                    Signal::Unreadable { to, start: Decoder::new(rest).readable_elements(), why }
                }
            }
        }
        [Integer(LINK), Pid(from), Pid(to)] => Signal::Link { from: from.clone(), to: to.clone() },
        [Integer(UNLINK), id, Pid(from), Pid(to)] => {
            Signal::Unlink { id: taken(id), from: from.clone(), to: to.clone() }
        }
        [Integer(EXIT | TRACED_EXIT), Pid(from), Pid(to), .., reason] => {
            Signal::Exit { from: from.clone(), to: to.clone(), reason: taken(reason) }
        }
        [Integer(MONITOR), Pid(from), to, Reference(it)] => {
            Signal::Monitor { from: from.clone(), to: Target::of(to)?, reference: it.clone() }
        }
        [Integer(DEMONITOR), _, to, Reference(it)] => {
            Signal::Demonitor { to: Target::of(to)?, reference: it.clone() }
        }
        [Integer(DOWN), _, _, Reference(it), reason] => {
            Signal::Down { reference: it.clone(), reason: taken(reason) }
        }
        [Integer(SPAWN | TRACED_SPAWN), Reference(it), Pid(from), _, function, options, ..] => {
            Signal::Spawn {
                request: it.clone(),
                from: from.clone(),
                function: taken(function),
                options: taken(options),
                arguments: Decoder::new(rest).versioned().unwrap_or(Term::List(Vec::new())),
            }
        }
        [Integer(SPAWNED | TRACED_SPAWNED), Reference(it), _, _, Term::Atom(_), ..] => {
            Signal::NotSpawned { request: it.clone() }
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests;
